// Users, roles, tokens and issuers, for operators, and a user's own password.

import { get, send } from "./api.js";
import { h } from "./dom.js";
import { count, encode, hex, keyOf, parseDuration, parseKey, showKey } from "./format.js";
import { randomText } from "./sign-in.js";
import { badge, button, card, checkbox, command, empty, notice, openDialog, table, time } from "./widgets.js";

const PRIVILEGES = ["operator", "observer", "backup", "lease"];
const QUOTAS = ["keys", "bytes", "leases", "watches"];

const change = (body) => send("POST", "/v1/auth", {}, JSON.stringify(body));
const field = (label, attributes) =>
  h("label.field", label, h("input", { spellcheck: "false", autocomplete: "off", ...attributes }));
const group = (title, ...content) => h("fieldset", h("legend", title), content);

export function describeKeys(keys) {
  const code = (key) => h("code.key", showKey(key));
  if ("prefix" in keys || "prefix64" in keys) return keyOf(keys, "prefix") ? code(keyOf(keys, "prefix")) : "all keys";
  const [from, to] = [keyOf(keys, "from"), keyOf(keys, "to")];
  if (to === `${from}\0`) return ["the key ", code(from)];
  return to ? ["from ", code(from), " to ", code(to)] : ["from ", code(from), " on"];
}

function permissionList(role) {
  const keys = [...role.keys, ...(role.ranges ?? [])].map((keys) => {
    const verb = keys.read && keys.write ? "Read and write" : keys.read ? "Read" : "Write";
    return h("div", `${verb} `, describeKeys(keys));
  });
  const others = PRIVILEGES.filter((name) => role[name]);
  return keys.length || others.length ? [keys, others.map((label) => badge({ label }))] : h("span.soft", "None");
}

/** A change replaces a whole user or role, so check that it is still what the dialog began with. */
async function checkUnchanged(list, name, old) {
  const current = (await get("/v1/auth"))[list].find((one) => one.name === name);
  const settings = (one) => JSON.stringify({ ...one, used: null, tokens: null });
  if (settings(current) !== settings(old))
    throw new Error(old ? "this has changed meanwhile: close the dialog, and try again" : "this name exists already");
}

function userDialog(user, roles, done) {
  const name = field("Name", { name: "name", value: user?.name, readonly: Boolean(user) });
  const password = field("New password (optional)", { type: "password", autocomplete: "new-password" });
  const boxes = [...new Set(["root", ...roles.map((role) => role.name)])].map((value) =>
    checkbox(value, { value, checked: user?.roles.includes(value) }),
  );
  const run = async () => {
    const chosen = boxes.filter((box) => box.control.checked).map((box) => box.control.value);
    await checkUnchanged("users", name.control.value, user);
    await change({ set_user: { name: name.control.value, roles: chosen } });
    // If the password is refused, the next attempt edits this user.
    user = { name: name.control.value, roles: chosen.sort() };
    if (password.control.value) await change({ set_password: { user: user.name, password: password.control.value } });
    done();
  };
  const body = [name, group("Roles", h("div.choices", boxes)), password];
  openDialog(user ? "Edit the user" : "New user").show({ body, actions: [{ label: "Save", run }] });
}

function roleDialog(role, done) {
  const name = field("Name", { name: "name", value: role?.name, readonly: Boolean(role) });
  const [rows, list] = [[], h("div.contents")];
  const addRow = (keys) => {
    const value = showKey(keyOf(keys, "prefix"));
    const [isRange, prefix] = ["to" in keys || "to64" in keys, h("input", { value, "aria-label": "Prefix" })];
    const [read, write] = [checkbox("Read", { checked: keys.read }), checkbox("Write", { checked: keys.write })];
    // Clearing a prefix must not widen the permission by accident.
    const all = checkbox("All keys", { checked: Boolean(keys.read || keys.write) && !value });
    (all.control.onchange = () => (prefix.disabled = all.control.checked))();
    list.append(h("div.permission", isRange ? h("span", describeKeys(keys)) : [prefix, all], read, write));
    const scope = () => {
      if (isRange) return keys;
      if (all.control.checked || !(read.control.checked || write.control.checked)) return { prefix64: "" };
      if (!prefix.value) throw new Error("a prefix is empty: to remove it, clear Read and Write");
      if (prefix.value.endsWith("*") && prefix.value !== value) throw new Error("a prefix needs no *");
      return { prefix64: btoa(parseKey(prefix.value)) };
    };
    rows.push(() => ({ ...scope(), read: read.control.checked, write: write.control.checked }));
  };
  (role ? [...role.keys, ...(role.ranges ?? [])] : [{}]).forEach(addRow);
  const boxes = PRIVILEGES.map((privilege) => checkbox(privilege, { checked: role?.[privilege] }));
  const quotas = QUOTAS.map((what) => field(what, { inputmode: "numeric", value: role?.quota?.[what] || "" }));
  const run = async () => {
    if (quotas.some(({ control }) => !/^\d*$/.test(control.value))) throw new Error("a quota must be a whole number");
    const granted = rows.map((row) => row()).filter(({ read, write }) => read || write);
    const set_role = {
      name: name.control.value,
      ...Object.groupBy(granted, (keys) => ("prefix64" in keys ? "keys" : "ranges")),
      ...Object.fromEntries(PRIVILEGES.map((privilege, at) => [privilege, boxes[at].control.checked])),
      quota: Object.fromEntries(QUOTAS.map((what, at) => [what, Number(quotas[at].control.value)])),
    };
    await checkUnchanged("roles", set_role.name, role);
    await change({ set_role }).then(done);
  };
  const more = button("Add a prefix", () => addRow({}), { class: "small" });
  openDialog(role ? "Edit the role" : "New role").show({
    body: [
      name,
      group("Prefixes", list, h("div", more)),
      group("Privileges", h("div.choices", boxes)),
      group("Quotas (empty for none)", h("div.permission", quotas)),
    ],
    actions: [{ label: "Save", run }],
  });
}

/** As with `lograft token new`, only the hash of the token leaves this machine. */
function tokenDialog(user, done) {
  if (!isSecureContext) throw new Error("to create a token, open the console over HTTPS or on localhost");
  const [dialog, lifetime] = [openDialog(`New token for ${user}`), field("Expires in", { placeholder: "Never" })];
  const run = async () => {
    const secret = `lograft_${randomText()}`;
    const digest = new Uint8Array(await crypto.subtle.digest("SHA-256", encode(secret)));
    const sha256 = Array.from(digest, (byte) => hex(byte)).join("");
    await change({ add_token: { user, sha256, expires_in_s: parseDuration(lifetime.control.value) / 1000 } });
    done();
    dialog.show({ body: [command(secret, "token"), notice("warning", "It is shown only once.")], cancel: "Close" });
  };
  dialog.show({ body: [lifetime, h("p.soft", "For example, 12h or 30d.")], actions: [{ label: "Create", run }] });
}

/** The change ends the user's logins, so `logIn` gets the new password. */
export function passwordDialog(logIn) {
  const [old, chosen, repeated] = [
    field("Old password", { type: "password", autocomplete: "current-password" }),
    field("New password", { type: "password", autocomplete: "new-password" }),
    field("Repeat the new password", { type: "password", autocomplete: "new-password" }),
  ];
  const run = async () => {
    const new_password = chosen.control.value;
    if (new_password !== repeated.control.value) throw new Error("the new passwords differ");
    await send("POST", "/v1/password", {}, JSON.stringify({ old_password: old.control.value, new_password }));
    await logIn(new_password);
  };
  openDialog("Change your password").show({ body: [old, chosen, repeated], actions: [{ label: "Change", run }] });
}

const claimList = (claims) => claims.map(({ name, value }) => h("div", h("code.key", `${name}=${value}`)));

export async function accessTables(signal, done) {
  const auth = await get("/v1/auth", {}, signal);
  const { enabled, users, roles, tokens, users_with_password, issuers = [], bindings = [], blocked_users = [] } = auth;
  const offer = (label, what, open) => button(label, open, { class: "small quiet", "aria-label": `${label} ${what}` });
  const removal = (label, what, body) =>
    offer(label, what, () =>
      openDialog(`${label} ${what}?`).show({
        body: h("p", "Clients that depend on it lose their access at once. This cannot be undone."),
        actions: [{ label, tone: "danger", run: () => change(body).then(done) }],
      }),
    );
  const user = (one) => [
    one.name,
    one.roles.join(", ") || "–",
    users_with_password?.includes(one.name) ? "Set" : "–",
    count(one.tokens.length),
    [
      offer("New token", `for ${one.name}`, () => tokenDialog(one.name, done)),
      offer("Edit", `the user ${one.name}`, () => userDialog(one, roles, done)),
      removal("Remove", `the user ${one.name}`, { remove_user: one.name }),
    ],
  ];
  const role = (one) => [
    one.name,
    permissionList(one),
    [
      offer("Edit", `the role ${one.name}`, () => roleDialog(one, done)),
      removal("Remove", `the role ${one.name}`, { remove_role: one.name }),
    ],
  ];
  const token = ({ user: owner, sha256, created_s, expires_s }) => [
    sha256.slice(0, 12),
    owner,
    created_s ? time(created_s * 1000) : "–",
    expires_s ? time(expires_s * 1000) : "Never",
    removal("Revoke", `the token ${sha256.slice(0, 12)}`, { remove_token: { sha256 } }),
  ];
  const issuer = (one) => [
    one.name,
    one.url,
    [...one.audiences, ...(one.client_id ? [`${one.client_id} (sign-in)`] : [])].join(", ") || "–",
    one.required_claims.length ? claimList(one.required_claims) : "–",
    removal("Remove", `the issuer ${one.name} and its bindings`, { remove_issuer: one.name }),
  ];
  const binding = (one) => [
    one.name,
    one.issuer,
    claimList(one.claims),
    one.roles.join(", ") || "–",
    removal("Remove", `the binding ${one.name}`, { remove_binding: one.name }),
  ];
  const blocked = (name) => [name, offer("Unblock", name, () => change({ unblock_user: name }).then(done))];
  const section = (title, columns, rows, ...tools) => {
    const keyed = rows.map(([key, ...cells]) => ({ key, cells: [h("strong", key), ...cells] }));
    const list = table(`List of ${title.toLowerCase()}`, [...columns, ">Actions"], keyed);
    return card(title, {}, h("div.actions", tools), rows.length ? list : empty("keys", `No ${title.toLowerCase()}`));
  };
  const state = badge(enabled ? { label: "Auth is enabled", tone: "ok" } : { label: "Auth is disabled" });
  const newUser = button("New user…", () => userDialog(null, roles, done), { class: "small" });
  const newRole = button("New role…", () => roleDialog(null, done), { class: "small" });
  return [
    section("Users", ["Name", "Roles", "Password", ">Tokens"], users.map(user), state, newUser),
    section("Roles", ["Name", "Permissions"], roles.map(role), newRole),
    section("Tokens", ["ID", "User", "Created", "Expires"], tokens.map(token)),
    issuers.length && section("Issuers", ["Name", "URL", "Audiences", "Required claims"], issuers.map(issuer)),
    issuers.length && section("Bindings", ["Name", "Issuer", "Claims", "Roles"], bindings.map(binding)),
    blocked_users.length && section("Blocked users", ["Name"], blocked_users.map(blocked)),
  ].filter(Boolean);
}
