// The view Cluster: members, certificates, quotas, users and roles, and the operator's actions.

import { accessTables } from "./access.js";
import { poll, request, send } from "./api.js";
import { download, h, patch } from "./dom.js";
import { count, plural, shellWord, size } from "./format.js";
import { endpointsFlag, members, newestStatus, now, onCluster, session } from "./session.js";
import {
  badge,
  button,
  card,
  command,
  empty,
  facts,
  failed,
  heading,
  loading,
  openDialog,
  outdated,
  table,
  time,
  toast,
} from "./widgets.js";

const POLL_MS = 5000;
const CERTIFICATE_WARNING_MS = 30 * 86_400_000;

function summary() {
  const status = newestStatus();
  const voters = members().filter(({ member }) => member && !member.learner);
  const spare = voters.filter((voter) => voter.status).length - Math.floor(voters.length / 2) - 1;
  return facts("large", [
    ["Voters", count(voters.length)],
    ["Can lose", spare < 0 ? h("span.error", "No quorum") : plural(spare, "member")],
    ["Keys", count(status.keys)],
    ["Leases", count(status.leases)],
    ["Log size", size(status.log_size_bytes)],
    ["Feature level", count(status.feature_level)],
    ["Cluster ID", h("code", status.header.cluster_id)],
  ]);
}

function certificate(status, audience) {
  const port = status?.ports.find((known) => known.audience === audience);
  if (!port?.certificate_expires) return h("span.soft", port ? "No TLS" : "–");
  const isCaFirst = port.ca_expires < port.certificate_expires;
  const endMs = 1000 * (isCaFirst ? port.ca_expires : port.certificate_expires);
  const leftMs = endMs - now();
  const verb = isCaFirst ? (leftMs < 0 ? "CA expired " : "CA expires ") : leftMs < 0 ? "Expired " : "Expires ";
  return h("span", { class: leftMs < 0 ? "error" : leftMs < CERTIFICATE_WARNING_MS && "warning" }, verb, time(endMs));
}

function memberTable(isOperator) {
  const urls = (list = []) => (list.length ? list.map((url) => h("div", h("code", url))) : "–");
  const row = ({ name, status, member, role }) => ({
    key: name,
    cells: [
      h("strong", name),
      badge(role),
      status?.version ?? "–",
      urls(member?.client_urls),
      urls(member?.peer_urls),
      certificate(status, "clients"),
      certificate(status, "peers"),
      ...(isOperator
        ? [button("Replace…", () => replaceMember(name), { class: "small quiet", "aria-label": `Replace ${name}` })]
        : []),
    ],
  });
  const columns = ["Name", "Role", "Version", "Client URL", "Peer URL", "Client certificate", "Peer certificate"];
  return table("Members", isOperator ? [...columns, ">Actions"] : columns, members().map(row));
}

/** The quotas are read from the metrics, because an observer may read those. */
async function quotaTable(signal) {
  const metrics = await (await request("GET", "/metrics", { signal })).text();
  const series = (name) => [
    ...metrics.matchAll(new RegExp(`^${name}\\{(resource="(\\w+)",role="(.*)")\\} (.+)$`, "gm")),
  ];
  const usage = new Map(series("lograft_role_used").map(([, labels, , , value]) => [labels, Number(value)]));
  const row = ([, labels, resource, role, value]) => {
    const [used, quota, format] = [usage.get(labels) ?? 0, Number(value), resource === "bytes" ? size : count];
    const bar = h("progress", {
      value: used,
      max: quota,
      class: used >= quota ? "error" : used >= 0.8 * quota && "warning",
      "aria-label": `${resource} of ${role}`,
    });
    return {
      key: `${role} ${resource}`,
      cells: [h("strong", role), resource, bar, `${format(used)} of ${format(quota)}`],
    };
  };
  const rows = series("lograft_role_quota")
    .map(row)
    .sort((a, b) => a.key.localeCompare(b.key));
  if (!rows.length)
    return empty(
      "overview",
      "No quota is enforced",
      "With auth enabled, ",
      h("code", "lograft role set ROLE --read PREFIX --write PREFIX --max-keys N"),
      " sets one. The command replaces the whole role, so repeat all of its permissions.",
    );
  return table("Quotas", ["Role", "Resource", "Usage", ">Used"], rows);
}

function moveLeader() {
  const candidates = members().filter(({ role }) => role.label === "Follower");
  const dialog = openDialog("Move the leader");
  if (!candidates.length)
    return dialog.show({ body: h("p", "No other voter answers, so none can take over."), cancel: "Close" });
  const choice = h(
    "select",
    candidates.map(({ name }) => h("option", name)),
  );
  const run = async () => toast(`${(await send("POST", "/v1/leader", { to: choice.value })).leader} is now the leader`);
  dialog.show({
    body: [
      h("label.field", "New leader", choice),
      h("p.soft", "Writes wait during the transfer, usually for a few milliseconds."),
      h("p.soft", "If another voter has a higher priority, it takes over after about a minute."),
    ],
    actions: [{ label: "Move leader", run }],
  });
}

async function downloadBackup() {
  const dialog = openDialog("Download a backup");
  dialog.show({ body: h("p", "The backup has every key, lease and user. Keep it as safe as the cluster itself.") });
  dialog.progress("Waiting for a snapshot…");
  try {
    const response = await request("GET", "/v1/backup", { signal: dialog.signal });
    const totalBytes = Number(response.headers.get("content-length")) || undefined;
    let bytes = 0;
    const transform = (chunk, output) => {
      dialog.progress(`${size((bytes += chunk.length))} received`, totalBytes && bytes, totalBytes);
      output.enqueue(chunk);
    };
    // The stream fails if the backup is cut short, so an incomplete file is never saved.
    const file = await new Response(response.body.pipeThrough(new TransformStream({ transform }))).blob();
    download(/filename="(.+)"/.exec(response.headers.get("content-disposition"))?.[1] ?? "lograft-backup.db", [file]);
    toast(`Downloaded a backup of ${size(bytes)}`);
  } finally {
    dialog.close();
  }
}

function addMember() {
  const known = members();
  let number = known.length + 1;
  while (known.some(({ name }) => name === `n${number}`)) number += 1;
  const scheme = known[0]?.member?.peer_urls[0]?.split(":")[0] ?? "http";
  const shown = h("div");
  const draw = () =>
    patch(shown, command(`lograft member add ${shellWord(name.value)} ${shellWord(url.value)} ${endpointsFlag()}`));
  const [name, url] = [`n${number}`, `${scheme}://HOST:2380`].map((value) =>
    h("input", { value, spellcheck: "false", oninput: draw }),
  );
  draw();
  openDialog("Add a member").show({
    body: [
      h("div.field-row", h("label.field", "Name", name), h("label.field", "Peer URL", url)),
      shown,
      h(
        "p.soft",
        "This prints the command that starts the new node. The node joins as a learner, and becomes a voter once it has caught up.",
      ),
    ],
    cancel: "Close",
  });
}

function replaceMember(name) {
  openDialog(`Replace ${name}`).show({
    body: [
      h(
        "p",
        `Replace ${name} only to discard its data, or if its log says so. A member that is down catches up when it starts again, normally even with an empty data directory.`,
      ),
      command(`lograft member replace ${shellWord(name)} ${endpointsFlag()}`),
      h("p.soft", "This prints the command that starts the new node, with an empty data directory."),
    ],
    cancel: "Close",
  });
}

/** Keeps `element` filled with what `load` returns. After a failure, the last result stays, marked as old. */
function keepCurrent(element, signal, load) {
  const [problem, content] = [h("div"), h("div.contents", loading())];
  element.append(problem, content);
  let hasLoaded = false;
  const reload = async () => {
    patch(content, await load(signal, refresh));
    patch(problem);
    hasLoaded = true;
  };
  const refresh = poll(signal, POLL_MS, reload, (error) =>
    hasLoaded ? patch(problem, outdated("This is", error)) : patch(content, failed(error)),
  );
  return element;
}

export function clusterView(root, _route, signal) {
  const { operator, observer, backup } = session.me.permissions;
  root.append(
    heading(
      "Cluster",
      operator && button("Move leader…", moveLeader),
      backup && button("Download backup", downloadBackup),
    ),
  );
  if (!observer)
    return root.append(
      empty("cluster", "Your roles allow backups only", "The members are shown to observers and operators."),
    );

  const [numbers, list] = [h("div.card.padded", { id: "summary" }), h("div", { id: "member-list" })];
  root.append(
    numbers,
    card("Members", {}, operator && button("Add member…", addMember, { class: "small" }), list),
    keepCurrent(card("Quotas", { id: "quotas" }), signal, quotaTable),
  );
  if (operator) root.append(keepCurrent(h("div.columns.single", { id: "access" }), signal, accessTables));
  onCluster(signal, () => {
    numbers.hidden = !session.cluster;
    if (!session.cluster) return patch(list, session.clusterError ? failed(session.clusterError) : loading());
    patch(numbers, summary());
    patch(list, memberTable(operator));
  });
}
