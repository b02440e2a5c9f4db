// The right pane for a folder: its totals, its actions, and its settings, its recent changes or its largest contents.

import { get, href, keyHref, poll, send, txn } from "./api.js";
import { compareDialog, copyDialog } from "./copy.js";
import { h, icon, patch } from "./dom.js";
import { count, keyOf, parentOf, plural, showKey, size } from "./format.js";
import { timeline } from "./history.js";
import { canRead, canWrite, session } from "./session.js";
import { settingsTable } from "./settings.js";
import { exportDialog, importDialog } from "./transfer.js";
import { undoDialog, undoOutlook } from "./undo.js";
import { button, empty, facts, failed, loading, notice, openDialog, segmented, table, toast } from "./widgets.js";

const POLL_MS = 2000;
/** Ranking by size visits every key of the folder. */
const SIZES_POLL_MS = 30_000;
/** A folder with up to this many keys is deleted in one transaction, and a larger one in batches of this size. */
const DELETE_BATCH_KEYS = 20_000;
/** Each link repeats the path before it, so their total size is quadratic. */
const MAX_CRUMBS = 32;

/** The top of a pane. Each folder of the path is a link. */
export function paneHead(key, ...actions) {
  const parts = key.match(/[^/]*\/|[^/]+/g) ?? [];
  if (parts.length > MAX_CRUMBS) parts.push(parts.splice(MAX_CRUMBS).join(""));
  const crumb = (part, at) => {
    const prefix = parts.slice(0, at + 1).join("");
    return at < parts.length - 1 && canRead(prefix)
      ? h("a", { href: href("keys", prefix) }, showKey(part))
      : showKey(part);
  };
  const back = h("a.button.quiet.square.back", { href: href("keys"), "aria-label": "Back to the keys" }, icon("back"));
  return h(
    "div.pane-head",
    back,
    key ? h("h2.path", parts.map(crumb)) : h("h2", "All keys"),
    h("div.actions", actions),
  );
}

/**
 * Deletes the folder unless one of its keys was written after `revision`. Returns the revisions and the key count.
 * For a large folder, the check and each batch are separate requests, so a write between them is deleted too.
 */
async function deleteUnchanged(prefix, { keys, header: { revision } }, canUndo, dialog) {
  if (keys <= DELETE_BATCH_KEYS) {
    const prefix64 = btoa(prefix);
    const done = await txn({
      compare: [{ prefix64, result: "LESS", mod_revision: revision + 1 }],
      success: [{ delete_range: { prefix64 } }],
    });
    if (!done.succeeded)
      throw new Error("the folder has changed meanwhile, so nothing was deleted: close this dialog, and try again");
    return { revisions: [done.header.revision], deleted: done.results[0].delete_range.deleted };
  }
  const deleteBatch = async () => {
    const written = await get("/v1/kv", { prefix, min_mod_revision: revision + 1, keys_only: true, limit: 1 });
    if (written.kvs.length) throw new Error("the folder has changed meanwhile");
    return send("DELETE", "/v1/kv", { prefix, limit: DELETE_BATCH_KEYS });
  };
  const result = { revisions: [], deleted: 0 };
  for (let batch; !batch || batch.more; ) {
    dialog.progress(`${count(result.deleted)} of ${plural(keys, "key")}`, result.deleted, keys);
    batch = await deleteBatch().catch((error) => {
      const remedy = canUndo ? ", which History can undo" : "";
      throw new Error(`stopped after ${plural(result.deleted, "key")}${remedy}: ${error.message}`);
    });
    result.revisions.push(batch.header.revision);
    result.deleted += batch.deleted;
  }
  return result;
}

function deleteDialog(prefix, changed) {
  const dialog = openDialog("Delete this folder?");
  dialog.prepare(async () => {
    const folder = await get("/v1/tree", { prefix, limit: 1 }, dialog.signal);
    if (!folder.keys) return { body: h("p", "The folder has no keys."), cancel: "Close" };
    const { canUndo, note } = await undoOutlook({ prefix }, "the values", dialog.signal);
    const run = async () => {
      const { revisions, deleted } = await deleteUnchanged(prefix, folder, canUndo, dialog);
      const undo = () =>
        undoDialog({ prefix, from_revision: revisions[0] - 1, to_revision: revisions.at(-1) }, changed);
      toast(`Deleted ${plural(deleted, "key")}`, { undo: canUndo && deleted > 0 && undo });
      changed();
    };
    return {
      body: [
        h(
          "p",
          "This deletes every key that starts with ",
          h("code.key", showKey(prefix)),
          `: ${plural(folder.keys, "key")} of ${size(folder.size_bytes)}.`,
        ),
        folder.keys > DELETE_BATCH_KEYS &&
          notice("warning", "This takes several steps. Stop the clients that write here first."),
        note,
        canUndo && h("p.soft", "An undo does not bring back keys with a lease or a TTL."),
      ],
      actions: [{ label: `Delete ${plural(folder.keys, "key")}`, tone: "danger", run }],
    };
  });
}

/** The subfolders by size, and the largest keys. Returns the `element` and `refresh()`. */
function largest(prefix, signal) {
  const element = h("div", { id: "sizes" }, loading());
  const load = async () => {
    const { folders, largest_keys, size_bytes: total } = await get("/v1/usage", { prefix, limit: 50 }, signal);
    const row = (entry) => {
      const key = keyOf(entry);
      const link = entry.keys ? href("keys", key, { sizes: true }) : keyHref("keys", key);
      const name = h("a", { href: link }, h("code.key", showKey(key.slice(prefix.length) || key)));
      const share = `${Math.round((100 * entry.size_bytes) / total)}%`;
      return { cells: [name, ...(entry.keys ? [count(entry.keys)] : []), size(entry.size_bytes), share] };
    };
    patch(
      element,
      folders.length > 0 && table("Folders by size", ["Folder", ">Keys", ">Size", ">Share"], folders.map(row)),
      table("Largest keys", ["Largest keys", ">Size", ">Share"], largest_keys.map(row)),
    );
  };
  return { element, refresh: poll(signal, SIZES_POLL_MS, load, (error) => patch(element, failed(error))) };
}

export function folderPane(prefix, query, { element, changed, signal }) {
  if (!canRead(prefix)) {
    element.append(
      paneHead(prefix),
      empty("keys", "Choose a key or a folder", "The list has the keys that your roles allow you to read."),
    );
    return;
  }
  const hasSettings = prefix.endsWith("/");
  const tab = query.has("sizes") ? "sizes" : query.has("changes") || !hasSettings ? "changes" : "settings";
  const totals = h("div");
  const listeners = {
    changed: () => [changed, refresh].forEach((reload) => reload()),
    tooLarge: () => query.has("settings") || location.replace(link({ changes: true })),
  };
  const contents = {
    settings: () => settingsTable(prefix, listeners, signal),
    changes: () => timeline({ prefix, title: "Recent changes", changed, folder: parentOf(`${prefix}-`) }, signal),
    sizes: () => largest(prefix, signal),
  }[tab]();
  const refreshAll = () => [changed, contents.refresh, refresh].forEach((reload) => reload());
  const actions = [
    canWrite(prefix) && h("a.button", { href: href("keys", prefix, { new: true }) }, "New key"),
    prefix && button("Compare", () => compareDialog(prefix)),
    prefix && session.me.write.length > 0 && button("Copy", () => copyDialog(prefix, false, refreshAll)),
    prefix && canWrite(prefix) && button("Move", () => copyDialog(prefix, true, refreshAll)),
    button("Export", () => exportDialog(prefix)),
    canWrite(prefix) && button("Import", () => importDialog(prefix, refreshAll)),
    canWrite(prefix) && prefix && button("Delete", () => deleteDialog(prefix, refreshAll), { class: "danger-text" }),
  ];
  const link = (choice) => href("keys", prefix, { prefix: prefix !== "" && !hasSettings, ...choice });
  const tabs = segmented("Contents of the folder", [
    ...(hasSettings ? [["Settings", link({ settings: true }), tab === "settings"]] : []),
    ["Changes", link({ changes: hasSettings }), tab === "changes"],
    ["By size", link({ sizes: true }), tab === "sizes"],
  ]);
  element.append(paneHead(prefix, actions), h("div.pane-tabs", totals, tabs), h("div.pane-scroll", contents.element));
  const draw = (keys, bytes) =>
    patch(
      totals,
      facts("pane-facts", [
        ["Keys", keys],
        ["Size", bytes],
      ]),
    );
  const load = async () => {
    const folder = await get("/v1/tree", { prefix, limit: 1 }, signal);
    draw(count(folder.keys), size(folder.size_bytes));
  };
  const refresh = poll(signal, POLL_MS, load, () => draw("–", "–"));
  draw("–", "–");
  return { isDirty: () => contents.isDirty?.() };
}
