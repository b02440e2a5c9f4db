// The view History, and the timeline that the pane of a folder shows too.
//
// A path that is empty or ends with a slash is a prefix. The parameters `key` and `prefix` override that.

import { get, hasQuorum, href, keyHref, poll, readKey, writeKey } from "./api.js";
import { diffView } from "./diff.js";
import { h, icon, patch } from "./dom.js";
import { count, keyOf, parseKey, sameBytes, sentence, showKey, size, valueOf } from "./format.js";
import { areSecret, masked, unlessSecret } from "./secrets.js";
import { canRead, canWrite, session } from "./session.js";
import { undoDialog } from "./undo.js";
import {
  badge,
  button,
  checkbox,
  empty,
  failed,
  heading,
  loading,
  notice,
  openDialog,
  outdated,
  searchBox,
  segmented,
  time,
  toast,
} from "./widgets.js";

const POLL_MS = 1500;
const PAGE = 100;
/** How many changes of a revision are shown at first. */
const FIRST_CHANGES = 5;
/** New changes push out the revisions beyond this many. */
const MAX_LIVE_REVISIONS = 300;
/** The label of each cause of a deletion. Older changes have none. */
const CAUSES = { DELETED: "Deleted", EXPIRED: "Expired", REVOKED: "Revoked" };
const NOTHING = new Uint8Array();

/** Reads a change again, with its values. */
async function withValues(key, revision, signal) {
  const [change] = (await get("/v1/history", { key, to_revision: revision, values: true, limit: 1 }, signal)).changes;
  if (change?.revision !== revision) throw new Error("history no longer has this change");
  return change;
}

/** With `reveal`, a secret is masked, and that function is called if the user asks for it. */
async function loadDiff(key, revision, reveal, signal) {
  const { before, after } = await withValues(key, revision, signal);
  if (after?.value_compacted) return notice("warning", "History no longer has this value.");
  const [isSecret] = reveal
    ? await areSecret([{ keys: [key], versions: [before, after], revision: (before ?? after).mod_revision }], signal)
    : [];
  const [old, written] = [before, after].map((version) => (version ? valueOf(version) : NOTHING));
  const [oldType, newType] = [before, after].map((version) => version?.type?.replace("?", "") ?? "none");
  return [
    before && after && oldType !== newType && h("p.soft", `The type has changed from ${oldType} to ${newType}.`),
    before?.value_compacted && notice("warning", "History no longer has the earlier value."),
    (after || !before.value_compacted) &&
      (isSecret && !sameBytes(old, written) ? masked("This secret has changed.", reveal) : diffView(old, written)),
  ];
}

async function loadSchemaDiff(prefix, revision, signal) {
  const query = { prefix, to_revision: revision, schemas: true, values: true, limit: 1 };
  // Schemas lie within one prefix only if the same revision has removed the outer or the inner ones.
  for (let page_token; ; ) {
    const page = await get("/v1/history", { ...query, page_token }, signal);
    const [change] = page.changes;
    if (change?.revision !== revision || !change.schema) break;
    const { before, after, json_compacted } = change.schema;
    if (change.schema.prefix === prefix && json_compacted) break;
    if (change.schema.prefix === prefix)
      return diffView(...[before, after].map((side) => new TextEncoder().encode(side?.json ?? "")));
    if (!(page_token = page.next_page_token)) break;
  }
  return notice("warning", "History no longer has this schema.");
}

/** A clone lacks the handlers of the original. */
function copyOf(element) {
  const copy = element.cloneNode(true);
  const buttons = element.querySelectorAll("button");
  for (const [at, one] of copy.querySelectorAll("button").entries()) one.onclick = buttons[at].onclick;
  return copy;
}

/** The key of a change, or the prefix of its schema. */
const nameOf = (change) => keyOf(change.schema ? { key: change.schema.prefix } : change);

function restoreDialog(key, revision, done) {
  const dialog = openDialog(`Restore the value of revision ${count(revision)}?`, { isWide: true });
  dialog.prepare(async () => {
    const [{ after }, current] = await Promise.all([
      withValues(key, revision, dialog.signal),
      readKey(key, dialog.signal),
    ]);
    if (after.value_compacted) throw new Error("history no longer has this value");
    if (after.lease && !current)
      return { body: notice("error", "This version had a lease, and would become permanent."), cancel: "Close" };
    const [isSecret] = await areSecret([{ keys: [key], versions: [after, current], revision }], dialog.signal);
    const run = async () => {
      const isWritten = await writeKey(key, valueOf(after), current?.mod_revision ?? 0);
      done();
      if (!isWritten)
        throw new Error("the key has changed meanwhile, so nothing was restored: close this dialog, and try again");
      toast(`Restored ${showKey(key)}`);
    };
    const effect = current
      ? "This writes a new version. The key keeps its current lease."
      : "This creates the key again, without a lease.";
    return {
      body: [
        h("p", effect),
        unlessSecret(isSecret, () => diffView(current?.value ?? NOTHING, valueOf(after)), "This is a secret."),
      ],
      actions: [{ label: "Restore", run }],
    };
  });
}

/** Groups a page by revision. If the page ends within a revision, that group has the `token` for its other changes. */
function groupsOf({ changes, next_page_token }) {
  const groups = [...Map.groupBy(changes, ({ revision }) => revision).values()].map((all) => ({
    ...all[0],
    changes: all,
    shown: FIRST_CHANGES,
  }));
  if (next_page_token && groups.length > 1) groups.pop();
  else if (next_page_token && groups.length) groups[0].token = next_page_token;
  return groups;
}

/**
 * The live list of the changes of a `key` or a `prefix`, newest first. Keys are shown relative to `folder`. Returns the
 * list's `element` and `refresh()`.
 */
export function timeline({ key, prefix, no_locks, title, changed, folder = "" }, signal) {
  const read = (query) => get("/v1/history", { key, prefix, no_locks, schemas: true, ...query, limit: PAGE }, signal);
  const [body, tools] = [h("div", loading()), h("div.actions")];
  const element = h("section.timeline", h("div.card-head", h("h2", title), tools), body);
  /** The content of each open diff, by revision and key. Values are loaded only for these. */
  const diffs = new Map();
  /** Null while there are older changes, and then the revision up to which they were compacted. */
  let end = null;
  let [groups, error] = [null, null];
  /** The store's revision, and that of its last compaction, when the list was read. */
  let [seenRevision, compactedRevision] = [0, 0];
  /** New changes wait while the user reads, until they ask for them. */
  let [hasNew, mustShow] = [false, false];

  function showNew() {
    mustShow = true;
    refresh();
    changed?.();
  }

  async function toggleDiff(id, change) {
    if (diffs.delete(id)) return draw();
    diffs.set(id, loading());
    draw();
    await showDiff(id, change, async ({ currentTarget }) => {
      currentTarget.closest(".change").querySelector("button").focus();
      await showDiff(id, change, null);
    });
  }

  async function showDiff(id, change, reveal) {
    const loaded = change.schema
      ? loadSchemaDiff(change.schema.prefix, change.revision, signal)
      : loadDiff(keyOf(change), change.revision, reveal, signal);
    const content = await loaded.catch((failure) => notice("error", sentence(failure.message)));
    if (diffs.has(id)) diffs.set(id, h("div", content));
    draw();
  }

  async function showMoreOf(group) {
    if (group.shown >= group.changes.length && group.token) {
      const { token } = group;
      const page = await read({ page_token: token });
      if (token !== group.token) return;
      const own = page.changes.filter(({ revision }) => revision === group.revision);
      group.changes.push(...own);
      group.token = own.length === page.changes.length ? page.next_page_token : undefined;
    }
    group.shown = group.changes.length;
    draw();
  }

  async function showOlder() {
    const last = groups.at(-1);
    const page = await read({ to_revision: last.revision - 1 }).catch((failure) => {
      if (failure.reason === "COMPACTED") return { changes: [], compacted_through: last.revision - 1 };
      throw failure;
    });
    if (groups.at(-1) !== last) return;
    groups.push(...groupsOf(page));
    end = page.next_page_token ? null : (page.compacted_through ?? 0);
    draw();
  }

  function changeElement(change) {
    const { revision, schema } = change;
    const { before, after } = schema ?? change;
    const name = `${schema ? "the schema of " : ""}${showKey(nameOf(change))}`;
    const id = `${revision} ${schema ? "schema" : "key"} ${nameOf(change)}`;
    const action = !after
      ? { label: CAUSES[change.cause] ?? "Deleted", tone: "error" }
      : before
        ? { label: "Updated", tone: "accent" }
        : { label: "Created", tone: "ok" };
    const subject = schema
      ? h("span.change-key", name)
      : key === undefined
        ? h(
            "a.change-key",
            { href: keyHref("history", keyOf(change)) },
            showKey(keyOf(change).slice(folder.length)) || name,
          )
        : h("span.change-version", after && `Version ${count(after.version)}`);
    const attributes = {
      class: "small quiet",
      "aria-expanded": String(diffs.has(id)),
      "aria-label": `Diff of ${name} at revision ${revision}`,
    };
    return h(
      "li.change",
      badge(action),
      subject,
      h("span.change-size", !schema && size((after ?? before).size_bytes)),
      button([icon("chevron"), "Diff"], () => toggleDiff(id, change), attributes),
      diffs.has(id) && h("div.change-diff", copyOf(diffs.get(id))),
    );
  }

  function actionFor({ revision, changes }, isNewest) {
    if (!changes.every((change) => canWrite(nameOf(change)))) return null;
    const offer = (label, open) =>
      button(`${label}…`, open, { class: "small quiet action", "aria-label": `${label} revision ${revision}` });
    if (key === undefined || !changes[0].after)
      return offer("Undo", () => undoDialog({ key, prefix, revision }, showNew));
    return isNewest && !hasNew
      ? h("span.soft", "Current")
      : offer("Restore", () => restoreDialog(key, revision, showNew));
  }

  function groupElement(group, at) {
    const { revision, time_ms, user, message, changes, shown, token } = group;
    const hidden = changes.length - shown;
    const more =
      (hidden > 0 || token) &&
      button(token ? "Show more keys" : `Show ${count(hidden)} more`, () => showMoreOf(group), {
        class: "small quiet",
      });
    return h(
      "li.revision",
      { "data-key": revision },
      h("div.revision-when", time(time_ms), h("small", `Revision ${count(revision)}`)),
      h("div.revision-user", user && [h("span.soft", "by "), user]),
      h(
        "div.revision-changes",
        message && h("p.revision-message", message),
        h("ul", changes.slice(0, shown).map(changeElement)),
        more,
      ),
      h("div.revision-action", actionFor(group, at === 0)),
    );
  }

  function draw() {
    patch(
      tools,
      hasNew
        ? button("Show new changes", showNew, { class: "small primary" })
        : groups && !error && hasQuorum() && h("small.live", h("span.dot.ok"), "Live"),
    );
    if (!groups) return patch(body, error ? failed(error) : loading());
    const ending = end
      ? `History ends here. Changes up to revision ${count(end)} are no longer kept.`
      : "History reaches back to the creation of the cluster.";
    patch(
      body,
      h("div", outdated("This list is", error)),
      groups.length
        ? h("ol", groups.map(groupElement))
        : empty(
            "history",
            end ? "No changes that history has kept" : "No changes",
            "New changes appear here as they happen.",
          ),
      end === null
        ? h("div.card-foot", button("Show older changes", showOlder, { class: "small" }))
        : h("p.card-foot.timeline-end", ending),
    );
  }

  async function load() {
    const isForced = mustShow;
    mustShow = false;
    // After a compaction, some changes on screen are no longer kept. After a restore, `seenRevision` is unknown.
    const { compacted_revision } = await get("/v1/history/status", {}, signal).catch((failure) => {
      if (hasQuorum()) throw failure;
      return { compacted_revision: compactedRevision };
    });
    const unlessUnknown = (failure) => (failure.status === 400 ? null : Promise.reject(failure));
    const page = groups && (await read({ from_revision: seenRevision }).catch(unlessUnknown));
    const isReading =
      diffs.size > 0 ||
      element.getBoundingClientRect().top < element.closest(".pane-scroll, #view").getBoundingClientRect().top - 1;
    hasNew = Boolean(groups) && page?.changes.length !== 0 && isReading && !isForced;
    const mustReload = compacted_revision !== compactedRevision && (!isReading || isForced);
    if (!hasNew && page && !page.next_page_token && !mustReload) {
      groups.unshift(...groupsOf(page));
      seenRevision = page.header.revision;
      if (page.changes.length && groups.splice(MAX_LIVE_REVISIONS).length) end = null;
    } else if (!hasNew) {
      const first = await read({});
      [groups, seenRevision, compactedRevision] = [groupsOf(first), first.header.revision, compacted_revision];
      end = first.next_page_token ? null : (first.compacted_through ?? 0);
      diffs.clear();
    }
    error = null;
    draw();
  }

  const refresh = poll(signal, POLL_MS, load, (failure) => {
    error = failure;
    draw();
  });
  return { element, refresh };
}

export function historyView(root, route, signal) {
  const path = route.key || (canRead("") ? "" : session.me.read[0]);
  const isPrefix = !route.key || route.query.has("prefix") || (path.endsWith("/") && !route.query.has("key"));
  const hidesLocks = route.query.has("no_locks");
  const prefixHref = (prefix, no_locks = hidesLocks) =>
    href("history", prefix, { prefix: prefix !== "" && !prefix.endsWith("/"), no_locks });
  const onchange = () => (location.hash = prefixHref(path, !hidesLocks));
  const locks = isPrefix && checkbox("Hide lock keys", { checked: hidesLocks, onchange });
  const search = searchBox(isPrefix ? "Filter by prefix" : "Key");
  search.input.value = showKey(path);
  const onsubmit = (event) => {
    event.preventDefault();
    location.hash = isPrefix
      ? prefixHref(parseKey(search.input.value))
      : keyHref("history", parseKey(search.input.value));
  };
  const modes =
    path &&
    segmented("What to match", [
      ["Prefix", prefixHref(path), isPrefix],
      ["Exact key", keyHref("history", path), !isPrefix],
    ]);
  const inKeys = isPrefix ? href("keys", path, { prefix: !path.endsWith("/") }) : keyHref("keys", path);
  const name = h("code.key", showKey(path));
  const selection = isPrefix
    ? { prefix: path, no_locks: hidesLocks, title: path ? ["Changes in ", name] : "All changes" }
    : { key: path, title: ["Versions of ", name] };
  root.append(
    heading("History", path && h("a.button", { href: inKeys }, "Open in Keys")),
    h("form.history-filter", { onsubmit }, search, modes, locks),
    h(
      "div",
      session.me.read.length > 1 &&
        segmented(
          "Your prefixes",
          session.me.read.map((prefix) => [showKey(prefix), prefixHref(prefix), prefix === path]),
        ),
    ),
    h("div.card", timeline(selection, signal).element),
  );
}
