// The frame of the web console: navigation, signing in, and the health of the connection and the cluster.
//
// A URL is `#/VIEW/KEY?PARAMETERS`. A view is a function `(root, route, signal)` that fills `root`, and stops working
// once `signal` is aborted. It may return `update(route)`, to be kept when only its key or parameters change, and
// `isDirty()`, to ask before unsaved work is left.

import { passwordDialog } from "./access.js";
import { ApiError, checkQuorum, get, hasQuorum, href, poll, polling, send, token } from "./api.js";
import { clusterView } from "./cluster.js";
import { h, icon, patch } from "./dom.js";
import { keyOf, percentDecode, sentence, span } from "./format.js";
import { historyView } from "./history.js";
import { keysView } from "./keys.js";
import { locksView } from "./locks.js";
import { overviewView } from "./overview.js";
import { onCluster, session, setCluster, statuses, verdict } from "./session.js";
import { finishSignIn, providerButtons, TERMINAL_HASH, terminalCard } from "./sign-in.js";
import { trafficView } from "./traffic.js";
import { button, confirmDiscard, empty, failed, heading, loading, notice, toast, updateTimes } from "./widgets.js";

const HEARTBEAT_MS = 1000;
const CLUSTER_POLL_MS = 1000;
/** The page is greyed out after this long without an answer. */
const STALE_MS = 3000;
/** In the tab's storage while the user has logged in with a password. */
const HAS_PASSWORD = "lograft-has-password";

const VIEWS = [
  { name: "overview", title: "Overview", open: overviewView, allows: (me) => me.permissions.observer },
  { name: "traffic", title: "Traffic", open: trafficView, allows: (me) => me.permissions.observer },
  { name: "keys", title: "Keys", open: keysView, allows: (me) => me.read.length > 0 },
  { name: "history", title: "History", open: historyView, allows: (me) => me.read.length > 0 },
  {
    name: "locks",
    title: "Locks and leases",
    open: locksView,
    allows: (me) => me.read.length > 0 || me.permissions.lease,
  },
  {
    name: "cluster",
    title: "Cluster",
    open: clusterView,
    allows: (me) => me.permissions.observer || me.permissions.backup,
  },
];

const byId = (id) => document.getElementById(id);
const root = byId("view");
const forever = new AbortController().signal;

/** The open view: its `name`, `hash`, `closer`, the `permissions` that it was opened with, and what it returned. */
let current = null;
let answeredAt = performance.now();
let visibleAt = performance.now();
let connectionError = null;
/** The result of the visit to a provider from which the browser has just returned. */
const returned = await finishSignIn();

function parseRoute() {
  const [, name = "", path = "", query = ""] = /^#\/([^/?]*)\/?([^?]*)\??(.*)$/.exec(location.hash) ?? [];
  return { name, key: percentDecode(path), query: new URLSearchParams(query) };
}

function closeDialogs() {
  for (const dialog of document.querySelectorAll("dialog")) dialog.onclose();
}

function closeView() {
  closeDialogs();
  current?.closer.abort();
  current = null;
  root.replaceChildren();
}

const permissionsOf = (me) => JSON.stringify([me.user, me.permissions]);

const allowedViews = () => VIEWS.filter((view) => view.allows(session.me));

function drawNav() {
  const link = ({ name, title }) =>
    h("a", { href: href(name), "aria-current": name === parseRoute().name && "page" }, icon(name), h("span", title));
  patch(byId("nav"), allowedViews().map(link));
}

function showRoute() {
  const [route, allowed] = [parseRoute(), allowedViews()];
  const view = VIEWS.find(({ name }) => name === route.name);
  // A bookmark or the previous user may have left the URL of a view that this user may not see.
  if ((!route.name || (view && !current && !allowed.includes(view))) && allowed.length) {
    history.replaceState(null, "", href(allowed[0].name));
    return showRoute();
  }
  drawNav();
  closeDialogs();
  document.title = view ? `${view.title} · Lograft` : "Lograft";
  if (current?.name === route.name && current.update) {
    Object.assign(current, { hash: location.hash, isDiscarded: false });
    return current.update(route);
  }
  closeView();
  current = {
    name: route.name,
    hash: location.hash,
    closer: new AbortController(),
    permissions: permissionsOf(session.me),
  };
  root.dataset.view = allowed.includes(view) ? view.name : "";
  root.scrollTop = 0;
  if (allowed.includes(view)) Object.assign(current, view.open(root, route, current.closer.signal));
  else if (route.name && !view) root.append(heading("Page not found"), empty("search", "The console has no such page"));
  else
    root.append(
      heading(view?.title ?? "Lograft"),
      failed({ status: 403, message: "your roles do not allow this view" }),
    );
}

function navigate() {
  if (!session.me || polling.isPaused || location.hash === current?.hash) return;
  if (!current?.isDirty?.() || current.isDiscarded) {
    showRoute();
    if (document.activeElement === document.body) root.focus();
    return;
  }
  // Stay on the draft until the user has decided. The entry of the wanted page remains behind it.
  history.pushState(null, "", current.hash);
  confirmDiscard(() => {
    current.isDiscarded = true;
    history.back();
  });
}

function signOut() {
  // The request takes the token at once, so the page need not wait for the response.
  send("POST", "/v1/logout").catch((error) => {
    if (error.status !== 401) toast(`The token stays valid until it expires: ${error.message}`, { tone: "error" });
  });
  token.clear();
  closeView();
  // The next user may lack permission for this view.
  history.replaceState(null, "", "#/");
  showSignIn();
}

/** The prefixes with a permission, without those that another one includes. */
function prefixes(me, permission) {
  const granted = me.permissions.keys.filter((keys) => keys[permission]);
  const all = [...new Set(granted.map((keys) => keyOf(keys, "prefix")))];
  return all.filter((prefix) => !all.some((other) => other !== prefix && prefix.startsWith(other))).sort();
}

function setUser(me) {
  // A draft survives an expired token, changed permissions and the switching of auth, but not a change of user.
  const keepsDraft = current?.isDirty?.() && (session.me.user === me.user || !session.me.user || !me.user);
  if (current && current.permissions !== permissionsOf(me) && !keepsDraft) closeView();
  session.me = { ...me, read: prefixes(me, "read"), write: prefixes(me, "write") };
  session.clockOffsetMs = me.clock_ms - Date.now();
  answeredAt = performance.now();
  connectionError = null;
  const leave = () => (current?.isDirty?.() ? confirmDiscard(signOut) : signOut());
  patch(
    byId("account"),
    h("div", h("strong", me.user || "Auth is disabled"), h("small", `Connected to ${me.node}`)),
    me.user &&
      sessionStorage.getItem(HAS_PASSWORD) &&
      button("Change password…", () => passwordDialog((password) => logIn(me.user, password)), { class: "small" }),
    me.user && token.get() && button("Sign out", leave, { id: "sign-out", class: "small" }),
  );
  if (current) drawNav();
  else showRoute();
  drawHealth();
}

function showSignIn(problem) {
  polling.isPaused = root.hidden = true;
  if (current?.isDirty?.()) closeDialogs();
  else closeView();
  for (const id of ["nav", "account", "health", "toasts"]) byId(id).replaceChildren();
  document.body.classList.add("signed-out");
  setCluster(null);
  sessionStorage.removeItem(HAS_PASSWORD);
  const user = h("input", { id: "user", autocomplete: "username", autocapitalize: "none", spellcheck: false });
  const input = h("input", { id: "token", type: "password", autocomplete: "current-password", required: true });
  const messages = h("div", { role: "alert" }, problem && notice("error", problem));
  const onsubmit = (event) => {
    event.preventDefault();
    (user.value ? logIn(user.value, input.value) : signIn(input.value.trim())).catch((error) => {
      token.clear();
      const verdict = error.status === 401 && !user.value ? "This token was not accepted. " : "";
      patch(messages, notice("error", verdict + sentence(error.message)));
    });
  };
  const [providers, submit] = [h("div.contents"), h("button.button.primary", "Sign in")];
  // Without an answer, the form still works, and its own request reports the problem.
  providerButtons().then(
    (buttons) => {
      providers.append(...buttons);
      submit.classList.toggle("primary", !buttons.length);
    },
    () => {},
  );
  // Without TLS, the token would cross the network in the clear before the node could reject it.
  const fields = isSecureContext
    ? [
        providers,
        h("label.field", "User (not needed with a token)", user),
        h("label.field", "Password or token", input),
        messages,
        submit,
      ]
    : notice("warning", "To sign in, open the console over HTTPS or on localhost.");
  const hint = h("p.soft", "An operator creates a token with ", h("code", "lograft token new USER"), ".");
  byId("sign-in").replaceChildren(h("form.card", { onsubmit }, h("h1", "Sign in"), fields, hint));
  byId("sign-in").hidden = false;
  user.focus();
}

async function logIn(user, password) {
  const login = await send("POST", "/v1/login", {}, JSON.stringify({ user, password }));
  sessionStorage.setItem(HAS_PASSWORD, "true");
  await signIn(login.token);
}

async function signIn(secret) {
  if (!/^[!-~]+$/.test(secret)) throw new ApiError(401, { message: "malformed token" });
  token.set(secret);
  const me = await get("/v1/whoami");
  polling.isPaused = root.hidden = false;
  byId("sign-in").hidden = true;
  byId("sign-in").replaceChildren();
  document.body.classList.remove("signed-out");
  setUser(me);
  refreshCluster();
}

function drawHealth() {
  const ageMs = performance.now() - answeredAt;
  const isStale = !polling.isPaused && !document.hidden && Math.min(ageMs, performance.now() - visibleAt) > STALE_MS;
  document.body.classList.toggle("stale", isStale);
  const isLocal = !polling.isPaused && !isStale && !hasQuorum();
  const why = connectionError?.status ? sentence(connectionError.message) : "This node does not answer.";
  patch(
    byId("stale"),
    isStale && [
      icon("warning"),
      why,
      session.me && h("span", { "aria-hidden": "true" }, ` The data is ${span(ageMs)} old.`),
    ],
    isLocal && [
      icon("warning"),
      "This node cannot reach a quorum. Its keys and values are possibly stale, and cannot be changed.",
    ],
  );
  if (polling.isPaused) return;
  const { cluster, clusterError, me } = session;
  let health = { label: me ? "Connected" : "Connecting…", tone: me && !me.permissions.observer && "ok" };
  if (isStale) health = { label: "No connection", detail: me && `Last answer ${span(ageMs)} ago` };
  else if (clusterError) health = { label: "Status unknown" };
  else if (cluster)
    health = { ...verdict(cluster), detail: `${statuses().length} of ${cluster.nodes.length} nodes answer` };
  else if (isLocal) health = { label: "No quorum", tone: "error" };
  patch(
    byId("health"),
    h("span.dot", { class: health.tone }),
    h("div", h("strong", { role: "status" }, health.label), h("small", health.detail)),
  );
}

async function heartbeat() {
  const sent = token.get();
  const [me, error] = await get("/v1/whoami").then(
    (found) => [found],
    (failure) => [null, failure],
  );
  if (sent !== token.get() || polling.isPaused) return;
  if (me) {
    const isFirst = !session.me;
    setUser(me);
    if (isFirst) refreshCluster();
  } else if (error.status === 401) {
    token.clear();
    showSignIn(sent ? `Your token is no longer valid. ${sentence(error.message)}` : returned.problem);
  } else {
    connectionError = error;
  }
}

async function pollCluster() {
  const cluster = session.me?.permissions.observer ? await get("/v1/cluster") : null;
  if (!polling.isPaused) setCluster(cluster);
}

if (location.hash === TERMINAL_HASH) {
  polling.isPaused = root.hidden = true;
  document.body.classList.add("signed-out");
  byId("sign-in").replaceChildren(terminalCard(returned));
  byId("sign-in").hidden = false;
} else if (returned.secret) token.set(returned.secret);

root.append(loading());
poll(forever, HEARTBEAT_MS, heartbeat, () => {});
poll(forever, HEARTBEAT_MS, checkQuorum, () => {});
const refreshCluster = poll(forever, CLUSTER_POLL_MS, pollCluster, (error) => setCluster(null, error));
onCluster(forever, drawHealth);
setInterval(drawHealth, 250);
setInterval(updateTimes, 1000);
byId("skip").onclick = () => root.focus();
addEventListener("hashchange", ({ oldURL, newURL }) =>
  [oldURL, newURL].some((url) => url.endsWith(TERMINAL_HASH)) ? location.reload() : navigate(),
);
addEventListener("beforeunload", (event) => current?.isDirty?.() && event.preventDefault());
document.addEventListener("visibilitychange", () => (visibleAt = performance.now()));
