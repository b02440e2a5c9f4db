// The right pane for a folder: its totals, its actions and its recent changes.

import { get, href, poll, send, txn } from "./api.js";
import { h, icon, patch } from "./dom.js";
import { count, parentOf, plural, showKey, size } from "./format.js";
import { timeline } from "./history.js";
import { canRead, canWrite } from "./session.js";
import { exportDialog, importDialog } from "./transfer.js";
import { undoDialog, undoOutlook } from "./undo.js";
import { button, empty, facts, notice, openDialog, toast } from "./widgets.js";

const POLL_MS = 2000;
/** A folder with up to this many keys is deleted in one transaction, and a larger one in batches of this size. */
const DELETE_BATCH_KEYS = 20_000;

/** The top of a pane. Each folder of the path is a link. */
export function paneHead(key, ...actions) {
  const parts = key.match(/[^/]*\/|[^/]+/g) ?? [];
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
      ],
      actions: [{ label: `Delete ${plural(folder.keys, "key")}`, tone: "danger", run }],
    };
  });
}

export function folderPane(prefix, { element, changed, signal }) {
  if (!canRead(prefix)) {
    element.append(
      paneHead(prefix),
      empty("keys", "Choose a key or a folder", "The list has the keys that your roles allow you to read."),
    );
    return;
  }
  const [totals, changes] = [
    h("div"),
    timeline({ prefix, title: "Recent changes", changed, folder: parentOf(`${prefix}-`) }, signal),
  ];
  const refreshAll = () => [changed, changes.refresh, refresh].forEach((reload) => reload());
  const actions = [
    canWrite(prefix) && h("a.button", { href: href("keys", prefix, { new: true }) }, "New key"),
    button("Export", () => exportDialog(prefix)),
    canWrite(prefix) && button("Import", () => importDialog(prefix, refreshAll)),
    canWrite(prefix) && prefix && button("Delete", () => deleteDialog(prefix, refreshAll), { class: "danger-text" }),
  ];
  element.append(paneHead(prefix, actions), totals, h("div.pane-scroll", changes.element));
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
}
