// The right pane for one key, and for a new key.

import { get, href, isAt, keyHref, keyPath, poll, readKey, send, txn, writeKey } from "./api.js";
import { diffView, sideBySide } from "./diff.js";
import { h, patch } from "./dom.js";
import { createEditor } from "./editor.js";
import { paneHead } from "./folder.js";
import {
  count,
  fileName,
  parentOf,
  parseDuration,
  parseKey,
  sameBytes,
  sentence,
  showKey,
  size,
  timeLeft,
} from "./format.js";
import { jsonError } from "./json.js";
import { areSecret, masked } from "./secrets.js";
import { canRead, canWrite, session } from "./session.js";
import { undoNow, undoOutlook } from "./undo.js";
import {
  button,
  confirmDiscard,
  empty,
  facts,
  failed,
  loading,
  notice,
  openDialog,
  outdated,
  time,
  toast,
} from "./widgets.js";

const POLL_MS = 1500;
const NOTHING = new Uint8Array();

/** Returns a warning if `value` is invalid JSON, and `old` is valid. */
function jsonWarning(old, value) {
  const problem = (bytes) => jsonError(new TextDecoder().decode(bytes));
  const error = !problem(old) && problem(value);
  return error && notice("warning", `This replaces valid JSON with invalid JSON (${error}).`);
}

/**
 * Shows the difference, and then writes `value` if the key is still `base` (null: absent). After a conflict, it shows
 * both versions and offers to overwrite the one that it shows.
 */
function saveDialog(key, base, value, saved) {
  const dialog = openDialog("Save these changes?", { isWide: true });
  const why = h("input.optional", { type: "text", maxlength: 1024, autocomplete: "off" });
  const attempt = (expected) => async () => {
    const revision = await writeKey(key, value, expected?.mod_revision ?? 0, { message: why.value || undefined });
    if (revision) return saved(revision);
    const theirs = await readKey(key, dialog.signal);
    // An earlier attempt may have been applied, although its response was lost.
    if (theirs && sameBytes(theirs.value, value)) return saved(theirs.mod_revision);
    dialog.show(conflict(theirs));
  };
  const conflict = (theirs) => ({
    title: theirs ? "The key has changed since you opened it" : "The key was deleted since you opened it",
    body: [
      h("p", "Nothing was saved, and your draft is kept."),
      !theirs &&
        base.lease &&
        notice("warning", "The key had a lease. If you create it again, it has none, and never expires."),
      jsonWarning((theirs ?? base).value, value),
      sideBySide(theirs ? "Current value" : "Deleted", theirs?.value ?? NOTHING, "Your draft", value),
    ],
    cancel: "Keep editing",
    actions: [{ label: theirs ? "Overwrite with my draft" : "Create it again", tone: "danger", run: attempt(theirs) }],
  });
  dialog.prepare(async () => {
    const current = await readKey(key, dialog.signal);
    if (current?.mod_revision !== base.mod_revision) return conflict(current);
    const warning = jsonWarning(base.value, value);
    return {
      body: [h("code.key", showKey(key)), warning, diffView(base.value, value), h("label.field", "Message", why)],
      cancel: "Keep editing",
      actions: [{ run: attempt(base), ...(warning ? { label: "Save anyway", tone: "danger" } : { label: "Save" }) }],
    };
  });
}

function deleteDialog(key, { mod_revision, value }, hasOwnTtl, deleted, undone) {
  const run = async (canUndo) => {
    const done = await txn({ compare: [isAt(key, mod_revision)], success: [{ delete: { key64: btoa(key) } }] });
    if (!done.succeeded)
      throw new Error("the key has changed meanwhile, so it was not deleted: close this dialog to see its new value");
    const undo = () => undoNow({ key, revision: done.header.revision }).then(undone);
    toast(`Deleted ${showKey(key)}`, { undo: canUndo && undo });
    deleted();
  };
  const dialog = openDialog("Delete this key?");
  dialog.prepare(async () => {
    const change = { prefix: key, replaced_keys: 1, replaced_bytes: key.length + value.length };
    const { canUndo, note } = hasOwnTtl
      ? { canUndo: false, note: notice("warning", "This cannot be undone: the key's TTL ends with it.") }
      : await undoOutlook(change, "the value", dialog.signal);
    return {
      body: [h("p", h("code.key", showKey(key))), note],
      actions: [{ label: "Delete key", tone: "danger", run: () => run(canUndo) }],
    };
  });
}

export function keyPane(key, { element, changed, signal }) {
  const isWritable = canWrite(key);
  /** The version that the draft is based on; null if the key does not exist, and undefined until it is loaded. */
  let base;
  /** The current mod_revision, which is newer than that of `base` if there is a draft. */
  let [latestRevision, lastChange, error] = [0, null, null];
  /** The key's `ttl_ms`, `left_ms` and `renewable`; null if it is permanent, or if they cannot be read. */
  let expiry = null;
  let isSecret = false;
  let isRevealed = false;
  const reveal = () => {
    isRevealed = true;
    showBase();
    editor.focus();
  };
  const showBase = () => {
    editor.load(base && (isRevealed || !isSecret) ? base.value : NOTHING);
    draw();
  };
  const reload = () => {
    changed();
    refresh();
  };

  function save() {
    if (!editor.isDirty() || document.querySelector("dialog")) return;
    const value = editor.value();
    saveDialog(key, base, value, (mod_revision) => {
      // The other metadata follows with the next poll.
      [base, latestRevision] = [{ ...base, value, mod_revision, isPartial: true }, mod_revision];
      editor.load(value);
      draw();
      toast(`Saved ${showKey(key)}`);
      reload();
    });
  }

  function discard() {
    showBase();
    reload();
  }

  async function renew() {
    await send("POST", `/v1/ttl/${keyPath(key)}`);
    toast(`Renewed ${showKey(key)}`);
    refresh();
  }

  const remove = () => deleteDialog(key, base, expiry?.renewable, discard, reload);
  const editor = createEditor({ isWritable, fileName: fileName(key), onchange: draw, onsave: save });
  const [top, state] = [h("div.contents"), h("div.contents")];
  element.append(top, state, editor.element);

  function draw() {
    const isDirty = editor.isDirty();
    const actions = [
      isWritable && expiry?.renewable && button("Renew", renew, { "data-key": "renew" }),
      h("a.button", { href: keyHref("history", key) }, "History"),
      base &&
        session.me.write.length > 0 &&
        h("a.button", { href: keyHref("keys", key, { duplicate: true }) }, "Duplicate"),
      base && isWritable && button("Delete", remove, { class: "danger-text", disabled: isDirty }),
    ];
    const change = lastChange?.revision === base?.mod_revision && lastChange;
    const metadata = base && [
      ["Size", size(base.value.length)],
      ["Version", count(base.version)],
      ["Revision", count(base.mod_revision)],
      ["Created at revision", count(base.create_revision)],
      change && ["Modified", [time(change.time_ms), change.user && ` by ${change.user}`]],
      change?.message && ["Message", change.message],
      expiry?.ttl_ms && ["Time left", timeLeft(expiry)],
      base.lease && ["Lease", h("a", { href: href("locks", "", { lease: base.lease }) }, base.lease)],
    ];
    patch(top, paneHead(key, actions), base && facts("pane-facts", metadata));
    const isBehind = isDirty && latestRevision !== base.mod_revision;
    const isHidden = isSecret && !isRevealed;
    if (base)
      patch(
        state,
        outdated("This key is", error),
        isHidden && masked("This is a secret.", reveal),
        isBehind &&
          notice(
            "warning",
            `Another client has ${latestRevision ? "changed" : "deleted"} this key. Saving will show both versions.`,
          ),
      );
    else if (error) patch(state, failed(error));
    else
      patch(
        state,
        base === null
          ? empty("file", "This key does not exist", "If it was deleted, History can restore it.")
          : loading(),
      );
    editor.element.hidden = !base || isHidden;
    if (!isWritable) return;
    patch(
      editor.actions,
      isDirty && button("Discard", () => confirmDiscard(discard)),
      button("Save…", save, { class: "primary", disabled: !isDirty, "data-key": "save" }),
    );
  }

  async function load() {
    const latest = await readKey(key, signal, { keysOnly: true });
    [latestRevision, error] = [latest?.mod_revision ?? 0, null];
    if ((base === undefined || base?.isPartial || latestRevision !== (base?.mod_revision ?? 0)) && !editor.isDirty()) {
      const found = latestRevision ? await readKey(key, signal) : null;
      const [isMarked] = await areSecret([{ keys: [key], versions: [found] }], signal);
      // The user may have begun to type meanwhile.
      if (!editor.isDirty()) {
        isSecret = isMarked;
        [base, latestRevision] = [found, found?.mod_revision ?? 0];
        showBase();
        [lastChange] = (await get("/v1/history", { key, limit: 1 }, signal)).changes;
      }
    }
    draw();

    // The key stays usable without its TTL, which only a leader knows.
    const path = keyPath(key) ? `/v1/ttl/${keyPath(key)}` : `/v1/leases/${latest?.lease}`;
    expiry = latest?.lease ? await get(path, {}, signal).catch(() => null) : null;
    draw();
  }

  const refresh = poll(signal, POLL_MS, load, (failure) => {
    error = failure;
    draw();
  });
  draw();
  return { isDirty: editor.isDirty };
}

/** Creates a key in the folder `source`, or a copy of the key `source`. */
export function newKeyPane(source, isCopy, { element, changed, signal }) {
  const suggestion = isCopy ? `${source}-copy` : canWrite(source) ? source : (session.me.write[0] ?? source);
  const name = h("input", { value: showKey(suggestion), spellcheck: "false", autocomplete: "off" });
  const ttl = h("input", { id: "ttl", placeholder: "Never", autocomplete: "off" });
  const messages = h("div", { role: "alert" });
  const editor = createEditor({ isWritable: true, fileName: "value", onchange() {}, onsave: create });
  const submit = button("Create key", create, { class: "primary", disabled: isCopy });
  const report = (error) => patch(messages, notice("error", sentence(error.message)));
  const mask = h("div.contents");
  let needsTtl = false;

  async function create() {
    if (submit.disabled) return;
    const [key, value] = [parseKey(name.value), editor.value()];
    submit.disabled = editor.element.inert = true;
    try {
      if (!key) throw new Error("enter a name");
      if (!canWrite(key))
        throw new Error(`you may only write keys that start with ${session.me.write.map(showKey).join(" or ")}`);
      const ttlMs = parseDuration(ttl.value);
      if (needsTtl && !ttlMs) throw new Error("the copy of a key with a lease would be permanent: enter a TTL");
      const isCreated = await writeKey(key, value, 0, { ttl_ms: ttlMs || undefined });
      if (!isCreated) throw new Error("a key with this name exists: choose another name");
      editor.load(value);
      toast(`Created ${showKey(key)}`);
      changed();
      if (!signal.aborted && canRead(key)) location.replace(keyHref("keys", key));
    } catch (error) {
      report(error);
    }
    submit.disabled = editor.element.inert = false;
  }

  name.onkeydown = ttl.onkeydown = (event) => {
    if (event.key === "Enter" && !event.isComposing) create();
  };

  const cancel = isCopy ? keyHref("keys", source) : href("keys", source.endsWith("/") ? source : parentOf(source));
  editor.actions.append(h("a.button", { href: cancel }, "Cancel"), submit);
  editor.load(NOTHING);
  editor.element.hidden = isCopy;
  element.append(
    h("div.pane-head", h("h2", isCopy ? ["Copy of ", h("code.key", showKey(source))] : "New key")),
    h("label.field", h("span", "Name ", h("small", "Slashes make folders, and \\xNN is any byte.")), name),
    h("label.field", h("span", "TTL ", h("small", "Deletes the key after a time such as 30s, 10m or 2h.")), ttl),
    messages,
    mask,
    editor.element,
  );
  name.focus();
  name.setSelectionRange(name.value.length, name.value.length);
  const copy = async () => {
    const found = await readKey(source, signal);
    if (!found) throw new Error("the key to copy does not exist");
    needsTtl = Boolean(found.lease);
    const [isSecret] = await areSecret([{ keys: [source], versions: [found] }], signal);
    const show = () => {
      mask.replaceChildren();
      editor.load(found.value);
      editor.element.hidden = submit.disabled = false;
    };
    if (isSecret) mask.append(masked("The value to copy is a secret.", show));
    else show();
  };
  if (isCopy) copy().catch(report);
  return { isDirty: editor.isDirty };
}
