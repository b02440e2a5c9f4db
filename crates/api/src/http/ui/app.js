// The web console. It talks only to the node that served it, and renders all data from the node as text, never as HTML.
//
// The token is kept until the tab is closed. It is sent in a header rather than a cookie, so other sites cannot use it.

const POLL_INTERVAL_MS = 1000;
const MINUTES = 5;
const TOKEN = "lograft-token";

const byId = (id) => document.getElementById(id);

// Creates an element whose children are text or other elements.
function element(name, attributes = {}, ...inside) {
  const made = document.createElement(name);
  for (const [key, value] of Object.entries(attributes)) {
    if (key === "onclick") made.addEventListener("click", value);
    else if (value !== undefined) made.setAttribute(key, value);
  }
  made.append(...inside);
  return made;
}

class ApiError extends Error {
  constructor(status, message) {
    super(message);
    this.status = status;
  }
}

async function apiFetch(path, options = {}) {
  const headers = new Headers(options.headers);
  const token = sessionStorage.getItem(TOKEN);
  if (token) headers.set("authorization", `Bearer ${token}`);
  const response = await fetch(path, { ...options, headers, credentials: "same-origin" });
  if (response.ok) return response;
  const document = await response.json().catch(() => ({}));
  if (response.status === 401) {
    // Offer the login form only in a secure context; otherwise the token could be intercepted.
    if (isSecureContext) byId("login").hidden = false;
    else document.message = "to sign in with a token, open the console over https:// or on localhost";
  }
  throw new ApiError(response.status, document.message ?? `the node returned HTTP ${response.status}`);
}

const json = async (path, options) => (await apiFetch(path, options)).json();

const setText = (id, text) => {
  const target = byId(id);
  target.textContent = text;
  if (id === "problem") target.hidden = !text;
};

const sizes = ["B", "KiB", "MiB", "GiB", "TiB"];
function size(bytes) {
  let unit = 0;
  while (bytes >= 1024 && unit < sizes.length - 1) {
    bytes /= 1024;
    unit += 1;
  }
  return `${unit && bytes < 10 ? bytes.toFixed(1) : Math.round(bytes)} ${sizes[unit]}`;
}

// Formats a key or value for display: as text, or as base64 if it is binary.
const shown = (document, field) => document[field] ?? (document[`${field}64`] ? `base64:${document[`${field}64`]}` : "");

// --- The cluster -----------------------------------------------------------------------------------------------------

const history = new Map();
let before = new Map();

function logEvent(label) {
  const time = new Date().toLocaleTimeString();
  byId("events").prepend(element("li", {}, element("span", { class: "soft" }, time), ` ${label}`));
  while (byId("events").children.length > 100) byId("events").lastChild.remove();
}

// Logs an event for each difference from the previous poll.
function compare(nodes, leader) {
  const now = new Map();
  for (const { name, status, error } of nodes) {
    now.set(name, { up: !error, full: status?.disk_full ?? false });
    const was = before.get(name);
    if (was && was.up !== !error) logEvent(error ? `${name} is unreachable` : `${name} is reachable again`);
    if (was && status && was.full !== status.disk_full) {
      logEvent(status.disk_full ? `the disk of ${name} is full: writes are rejected` : `${name} has free disk space again`);
    }
  }
  if (before.size) {
    for (const name of now.keys()) if (name !== "" && !before.has(name)) logEvent(`${name} joined the cluster`);
    for (const name of before.keys()) if (name !== "" && !now.has(name)) logEvent(`${name} was removed from the cluster`);
  }
  now.set("", { leader });
  if (before.get("")?.leader !== leader) logEvent(leader ? `${leader} is the leader` : "no leader");
  before = now;
}

function chart(name, value, unit) {
  const points = history.get(name) ?? [];
  points.push(value);
  if (points.length > (MINUTES * 60_000) / POLL_INTERVAL_MS) points.shift();
  history.set(name, points);
  const max = Math.max(...points, 1);
  const line = points.map((point, at) => `${at},${40 - (38 * point) / max}`).join(" ");
  let figure = byId(`chart-${name}`);
  if (!figure) {
    figure = element("figure", { id: `chart-${name}` }, element("figcaption"));
    const svg = document.createElementNS("http://www.w3.org/2000/svg", "svg");
    svg.setAttribute("preserveAspectRatio", "none");
    svg.setAttribute("role", "img");
    svg.append(document.createElementNS("http://www.w3.org/2000/svg", "polyline"));
    figure.append(svg);
    byId("charts").append(figure);
  }
  const label = `${name}: ${value.toLocaleString()} ${unit} (max ${max.toLocaleString()})`;
  figure.firstChild.textContent = label;
  figure.lastChild.setAttribute("aria-label", label);
  figure.lastChild.setAttribute("viewBox", `0 0 ${Math.max(points.length - 1, 1)} 40`);
  figure.lastChild.firstChild.setAttribute("points", line);
}

function drawCluster({ leader, findings, nodes }) {
  const up = nodes.filter((node) => node.status);
  const leading = up.find((node) => node.name === leader);
  const last = Math.max(...up.map((node) => node.status.last_index));
  byId("nodes").replaceChildren(
    ...nodes.map(({ name, status, error }) => {
      const row = element("tr", {}, element("th", { scope: "row" }, name));
      if (!status) {
        row.append(element("td", { class: "bad", colspan: 8 }, `unreachable: ${error}`));
        return row;
      }
      const cells = [
        status.role, status.header.term, status.applied_index, last - status.applied_index, status.keys,
        size(status.log_size_bytes),
      ];
      row.append(...cells.map((cell) => element("td", {}, cell.toLocaleString())));
      row.append(element("td", { class: status.disk_full ? "bad" : "good" }, status.disk_full ? "full" : "ok"));
      row.append(element("td", {}, status.version));
      return row;
    }),
  );
  byId("warnings").replaceChildren(...findings.map(({ text }) => element("li", { class: "bad" }, text)));
  compare(nodes, leader);
  setText(
    "summary",
    `${leader ? `${leader} is the leader` : "No leader"}; ${up.length} of ${nodes.length} nodes reachable`,
  );
  const measured = (leading ?? up[0]).status;
  const revision = measured.header.revision;
  chart("Changes", Math.max(revision - (drawCluster.revision ?? revision), 0), "per second");
  drawCluster.revision = revision;
  chart("Majority", Math.round((measured.p99_us.majority ?? 0) / 100) / 10, "ms (p99)");
  chart("Flush", Math.round((measured.p99_us.flush ?? 0) / 100) / 10, "ms (p99)");
  byId("member-list").replaceChildren(
    ...measured.members.map((member) => {
      const role = member.leaving ? "leaving" : member.learner ? "learner" : "voter";
      return element("li", {}, `${member.name}: ${role}, ${member.peer_urls.join(", ")}`);
    }),
  );
}

async function pollCluster() {
  try {
    drawCluster(await json("/v1/cluster"));
    setText("problem", "");
  } catch (error) {
    setText("problem", error instanceof ApiError ? error.message : "This node is unreachable.");
    if (!(error instanceof ApiError)) setText("summary", "No connection");
  }
  setTimeout(pollCluster, POLL_INTERVAL_MS);
}

// --- Keys ------------------------------------------------------------------------------------------------------------

const PAGE = 200;
let prefix = "";

// `revision` is the mod_revision of the key in the editor: 0 if the key does not exist or was not read. `seenRevision`
// is the latest revision that the editor has read or written.
let revision = 0;
let seenRevision = Infinity;
let hasLease = false;

function drawPath() {
  const parts = prefix.split("/").slice(0, -1);
  const breadcrumbs = [["all keys", ""], ...parts.map((part, at) => [`${part}/`, `${parts.slice(0, at + 1).join("/")}/`])];
  byId("path").replaceChildren(
    ...breadcrumbs.map(([label, to]) => element("li", {}, element("a", { href: "#keys", onclick: () => open(to) }, label))),
  );
}

function open(to) {
  prefix = to;
  byId("prefix").value = to;
  setText("listing", "");
  drawPath();
  byId("tree").replaceChildren();
  browse("");
  follow();
}

// Lists the keys after `startAfter`. Each folder is collapsed into one line, and the next request skips its keys.
async function browse(startAfter) {
  byId("more").hidden = true;
  const wanted = prefix;
  for (let lines = 0; lines < PAGE; ) {
    const query = new URLSearchParams({ prefix: wanted, start_after: startAfter, limit: PAGE });
    const page = await json(`/v1/kv?${query}&keys_only`).catch((error) => ({ error }));
    if (wanted !== prefix) return;
    if (page.error) {
      const hint = page.error.status === 403 && " Open a prefix that you have read permission for.";
      return setText("listing", page.error.message + (hint || ""));
    }
    let folder;
    for (const item of page.kvs) {
      const key = shown(item, "key");
      if (folder && key.startsWith(folder)) continue;
      const slash = key.indexOf("/", wanted.length);
      const isFolder = slash >= 0 && slash < key.length - 1;
      const name = isFolder ? key.slice(0, slash + 1) : key;
      const go = isFolder ? () => open(name) : () => read(name);
      const label = name.slice(wanted.length) || name;
      byId("tree").append(element("li", {}, element("a", { href: "#keys", onclick: go }, label)));
      startAfter = isFolder ? `${name}\u{10ffff}` : name;
      folder = isFolder ? name : undefined;
      lines += 1;
    }
    if (!page.more) return;
  }
  byId("more").hidden = false;
  byId("more").onclick = () => browse(startAfter);
}

const path = (key) => `/v1/kv/${encodeURIComponent(key)}`;

async function read(key) {
  byId("key").value = key;
  try {
    const { kv } = await json(path(key), { headers: { accept: "application/json" } });
    revision = seenRevision = kv.mod_revision;
    byId("value").value = shown(kv, "value");
    hasLease = Boolean(kv.lease);
    // Values with carriage returns are read-only, because a textarea normalizes line endings.
    setEditable(kv.value64 === undefined && !kv.value.includes("\r"));
    setText("facts", `Revision ${kv.mod_revision}, version ${kv.version}${kv.lease ? `, lease ${kv.lease}` : ""}`);
    setText("outcome", "");
    loadHistory(key, kv.create_revision);
  } catch (error) {
    resetEditor();
    byId("value").value = "";
    setText("facts", "");
    setText("outcome", error.message);
  }
}

function setEditable(isText) {
  byId("value").readOnly = byId("save").disabled = !isText;
}

// Resets the editor to its state before any key was read.
function resetEditor() {
  revision = 0;
  seenRevision = Infinity;
  hasLease = false;
  setEditable(true);
}

// Writes the key only if it is unchanged since the editor read it. A key that was not read must not exist.
async function write(method, body) {
  const key = byId("key").value;
  const condition = `?if_mod_revision=${revision}${method === "PUT" && hasLease ? "&keep_lease" : ""}`;
  try {
    const done = await json(path(key) + condition, { method, body });
    seenRevision = done.header.revision;
    revision = method === "PUT" ? seenRevision : 0;
    setText("outcome", `${method === "PUT" ? "Saved" : "Deleted"} at revision ${seenRevision}`);
    setText("facts", method === "PUT" ? `Revision ${revision}` : "");
  } catch (error) {
    const hint = error.status === 412 ? " The key has changed since it was read: read it again." : "";
    setText("outcome", error.message + hint);
  }
}

byId("go").addEventListener("submit", (event) => {
  event.preventDefault();
  open(byId("prefix").value);
});
byId("editor").addEventListener("submit", (event) => {
  event.preventDefault();
  read(byId("key").value);
});
byId("save").addEventListener("click", () => write("PUT", byId("value").value));
byId("delete").addEventListener("click", () => write("DELETE"));
byId("key").addEventListener("input", () => {
  resetEditor();
  setText("facts", "");
});

// --- Changes, live ---------------------------------------------------------------------------------------------------

let watching;

// Yields the events of a watch with their ids. Uses fetch, because an EventSource cannot send a token.
async function* watchEvents(query, options) {
  const response = await apiFetch(`/v1/watch?${new URLSearchParams(query)}`, options);
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  for (let rest = ""; ; ) {
    const { value, done } = await reader.read();
    if (done) return;
    const blocks = (rest + value).split("\n\n");
    rest = blocks.pop();
    for (const block of blocks) {
      const field = (name) => block.split("\n").find((line) => line.startsWith(`${name}: `))?.slice(name.length + 2);
      if (field("event") !== "error") yield { id: field("id"), document: JSON.parse(field("data") ?? "{}") };
    }
  }
}

async function follow() {
  watching?.abort();
  const mine = (watching = new AbortController());
  let last = "";
  while (!mine.signal.aborted) {
    try {
      const headers = last ? { "last-event-id": last } : {};
      for await (const { id, document } of watchEvents({ prefix }, { headers, signal: mine.signal })) {
        last = id ?? last;
        changed(document);
      }
    } catch (error) {
      if (error instanceof ApiError && error.status < 500) return;
    }
    await new Promise((resolve) => setTimeout(resolve, POLL_INTERVAL_MS));
  }
}

let historyWatch;

// Lists the key's past values, as far as the node retains them, and then follows new changes.
async function loadHistory(key, from) {
  historyWatch?.abort();
  const mine = (historyWatch = new AbortController());
  byId("history").replaceChildren();
  try {
    for await (const { document } of watchEvents({ key, from }, { signal: mine.signal })) {
      for (const { type, kv } of document.events ?? []) {
        const label = type === "DELETE" ? "deleted" : shown(kv, "value").slice(0, 200);
        byId("history").prepend(element("li", {}, element("span", { class: "soft" }, `${kv.mod_revision} `), label));
      }
    }
  } catch {
    // The cluster poll already reports connection errors. Reading the key again restarts this watch.
  }
}

function changed({ events = [] }) {
  for (const { type, kv } of events) {
    const key = shown(kv, "key");
    const label = type === "DELETE" ? `${key} was deleted` : `${key} = ${shown(kv, "value").slice(0, 200)}`;
    byId("changes").prepend(element("li", {}, element("span", { class: "soft" }, `${kv.mod_revision} `), label));
    if (key === byId("key").value && kv.mod_revision > seenRevision) {
      setText("outcome", "Another client has changed this key: read it again.");
    }
  }
  while (byId("changes").children.length > 200) byId("changes").lastChild.remove();
  clearTimeout(changed.timer);
  changed.timer = setTimeout(() => {
    byId("tree").replaceChildren();
    browse("");
  }, 300);
}

// --- Leases, members -------------------------------------------------------------------------------------------------

async function leases() {
  try {
    const { leases } = await json("/v1/leases");
    const line = async ({ id }) => {
      const lease = await json(`/v1/leases/${id}?keys`);
      const keys = (lease.kvs ?? []).map((kv) => shown(kv, "key")).join(", ") || "no keys";
      return element("li", {}, `${id}: ${Math.ceil(lease.left_ms / 1000)} s left, ${keys}`);
    };
    const lines = await Promise.all(leases.slice(0, 50).map((lease) => line(lease).catch(() => "")));
    byId("lease-list").replaceChildren(...(lines.length ? lines : [element("li", {}, "No leases.")]));
  } catch (error) {
    byId("lease-list").replaceChildren(element("li", {}, error.message));
  }
  setTimeout(leases, 5 * POLL_INTERVAL_MS);
}

// Shows the quotas. They are read from the metrics, which need only the same permission as the cluster status.
async function quotas() {
  const metrics = await apiFetch("/metrics").then((response) => response.text()).catch(() => "");
  const rows = (name) => [...metrics.matchAll(new RegExp(`^${name}\\{(resource="(\\w+)",role="(.*)")\\} (.+)$`, "gm"))];
  const used = new Map(rows("lograft_role_used").map(([, labels, , , value]) => [labels, Number(value)]));
  const lines = rows("lograft_role_quota").map(([, labels, resource, role, value]) => {
    const amounts = [used.get(labels) ?? 0, Number(value)];
    if (resource === "bytes") return `${role}: ${amounts.map(size).join(" of ")}`;
    return `${role}: ${amounts.map((amount) => amount.toLocaleString()).join(" of ")} ${resource}`;
  });
  byId("quota-list").replaceChildren(...lines.sort().map((line) => element("li", {}, line)));
  byId("quotas").hidden = !lines.length;
  setTimeout(quotas, 5 * POLL_INTERVAL_MS);
}

byId("backup").addEventListener("click", async () => {
  try {
    const url = URL.createObjectURL(await (await apiFetch("/v1/backup")).blob());
    element("a", { href: url, download: "lograft-backup.db" }).click();
    setTimeout(() => URL.revokeObjectURL(url), 60_000);
  } catch (error) {
    setText("problem", error.message);
  }
});

byId("login").addEventListener("submit", (event) => {
  event.preventDefault();
  sessionStorage.setItem(TOKEN, byId("token").value.trim());
  byId("token").value = "";
  byId("login").hidden = true;
  open(prefix);
});

pollCluster();
leases();
quotas();
open("");
