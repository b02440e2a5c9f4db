// @ts-check
// Previews changes of settings, and saves them in one revision.

import { rehearse, send } from "./api.js";
import { diffView } from "./diff.js";
import { h } from "./dom.js";
import { bytesToKey, count, encode, parseDuration, parseKey, plural, showKey, span, textToKey } from "./format.js";
import { jsonError } from "./json.js";
import { unlessSecret } from "./secrets.js";
import { canWrite } from "./session.js";
import { createControl, isSubmit, showIn, valueIn } from "./settings-control.js";
import { isNull, kindOf } from "./settings-model.js";
import { undoNow } from "./undo.js";
import { badge, notice, openDialog, toast } from "./widgets.js";

const MAX_SHOWN = 100;

/**
 * @typedef {import("./settings-model.js").Pair} Pair
 * @typedef {import("./settings-model.js").Row} Row
 * @typedef {import("./settings-model.js").Settings} Settings
 * @typedef {import("./settings-control.js").Value} Value
 * @typedef {import("./settings-control.js").Description} Description
 * @typedef {ReturnType<typeof openDialog>} Dialog
 *
 * @typedef {object} Change
 * @property {string} key
 * @property {Pair} [before]
 * @property {{ value: Uint8Array, type: string }} [after] An empty type makes a plain write.
 * @property {number} [ttlMs]
 * @property {boolean} isSecret
 *
 * @typedef {object} Outcome
 * @property {string} done The text of the toast.
 * @property {string[]} undoScopes The prefixes whose undo takes the changes back.
 * @property {() => void} saved
 * @property {() => void} refresh
 * @property {(problem: Problem) => boolean} [showInTable] Returns whether the table shows a problem instead.
 *
 * @typedef {Error & { reason?: string, status?: number }} Problem
 */

/**
 * @param {Value} value
 * @param {Pair | undefined} stored
 */
export function toWrite({ text, isNull }, stored) {
  // A plain write of an empty text would leave a null as it is.
  const kind = isNull ? "null" : text === "" && kindOf(stored?.type ?? "") === "null" ? "text" : "";
  // The end of a type says which slashes of the key belong to a name.
  return { value: encode(text), type: kind && kind + (/:.*/.exec(stored?.type ?? "")?.[0] ?? "") };
}

/**
 * Adds the deletions of the nulls and empty mappings in which the changes set something.
 * @param {Settings} settings
 * @param {Change[]} changes
 * @returns {Change[]}
 */
export function withoutPlaceholders(settings, changes) {
  const sets = changes.filter(({ key, after }) => after && key.startsWith(settings.prefix));
  const above = new Set(sets.flatMap(({ key }) => settings.placeholdersAbove(key.slice(settings.prefix.length))));
  const others = [...above].filter(({ key }) => !changes.some((change) => change.key === key));
  return [...changes, ...others.map((before) => ({ key: before.key, before, isSecret: false }))];
}

/**
 * Divides the message of a refusal by the keys that it names.
 * @param {string} message
 */
export function violationsIn(message) {
  return message
    .replace(/^not applied: /, "")
    .split(/; (?="|and more: )/)
    .map((text) => {
      const [, key = "", why = ""] = /^"(.*?)"(?: does not fit the schema of ".*?")?: (.*)$/s.exec(text) ?? [];
      return { text, key: textToKey(key.replace(/\\(["\\])/g, "$1")), why };
    });
}

/**
 * Names what looks like a slip, which a diff or a mask would hide.
 * @param {Change} change
 */
function warningFor({ before, after }) {
  if (!after || after.type) return undefined;
  const text = new TextDecoder().decode(after.value);
  if (/^[^\n]+\n+$/.test(text) && !before?.text?.endsWith("\n")) return "This value ends with a line break.";
  const wasJson = before?.text && kindOf(before.type) !== "text" && !jsonError(before.text);
  return wasJson && jsonError(text)
    ? "The old value was a number, a boolean or JSON, and the new one is not."
    : undefined;
}

/** @param {KeyboardEvent & { target: HTMLElement }} event */
function submitOnEnter(event) {
  // A key that is held down must not confirm the next dialog too.
  if (!isSubmit(event) || event.repeat) return;
  event.preventDefault();
  /** @type {HTMLElement | null | undefined} */
  const submit = event.target.closest("dialog")?.querySelector(".primary");
  submit?.click();
}

/** @param {Change} change */
function previewOf(change) {
  const { key, before, after, ttlMs, isSecret } = change;
  const warning = warningFor(change);
  const shown = [before && isNull(before) ? encode("null") : before?.value, after?.value];
  if (after?.type.startsWith("null") && !after.value.length) shown[1] = encode("null");
  const [old, written] = shown.map((value) => value ?? new Uint8Array());
  const action = !after
    ? { label: "remove", tone: "error" }
    : { label: before ? "change" : "add", tone: before ? "accent" : "ok" };
  return h(
    "div.preview",
    h("h3", badge(action), h("code.key", showKey(key)), ttlMs && h("small", `for ${span(ttlMs)}`)),
    warning && notice("warning", warning),
    unlessSecret(isSecret, () => diffView(old, written, 1 / 10), "This is a secret."),
  );
}

/**
 * Lets the node check the changes, shows them, and saves them if the user agrees.
 * @param {Dialog} dialog
 * @param {Change[]} changes
 * @param {Outcome} outcome
 * @returns {Promise<{ body: unknown, actions: object[] }>} What the dialog is to show.
 */
export async function review(dialog, changes, { done, undoScopes, saved, refresh, showInTable }) {
  const request = {
    changes: changes.map(({ key, before, after, ttlMs }) => ({
      key64: btoa(key),
      if_mod_revision: before?.revision ?? 0,
      ...(after ? { value64: btoa(bytesToKey(after.value)), type: after.type, ttl_ms: ttlMs } : { delete: true }),
    })),
  };
  /** @param {Promise<{ succeeded: boolean, header: { revision: number } }>} response */
  const checked = async (response) => {
    try {
      const { succeeded, header } = await response;
      if (succeeded) return header.revision;
      const why = "another client has changed one of these keys meanwhile, so nothing was saved";
      throw Object.assign(new Error(why), { reason: "CONDITION_FAILED" });
    } catch (error) {
      refresh();
      if (!showInTable?.(/** @type {Problem} */ (error))) throw error;
      dialog.close();
      throw new DOMException("", "AbortError");
    }
  };

  // A writer who may read only a part of the settings cannot rehearse, and learns of a refusal when saving.
  const rehearsal = rehearse("/v1/apply", request, dialog.signal).catch((/** @type {Problem} */ error) => {
    if (error.status !== 403) throw error;
    return { succeeded: true, header: { revision: 0 } };
  });
  await checked(rehearsal);

  const why = h("input", { type: "text", maxlength: 1024, autocomplete: "off", onkeydown: submitOnEnter });
  const run = async () => {
    const revision = await checked(send("POST", "/v1/apply", {}, JSON.stringify({ ...request, message: why.value })));
    const undo = () =>
      undoNow(undoScopes.map((prefix) => ({ prefix, revision, message: `undo of revision ${revision}` }))).finally(
        refresh,
      );
    saved();
    toast(done, { undo: undoScopes.length > 0 && undo });
  };
  return {
    body: [
      changes.slice(0, MAX_SHOWN).map(previewOf),
      changes.length > MAX_SHOWN && h("p.soft", `And ${count(changes.length - MAX_SHOWN)} more.`),
      h("label.field", "Message", why),
    ],
    actions: [{ label: `Save ${plural(changes.length, "change")}`, run }],
  };
}

/**
 * @param {string} title
 * @param {Change[]} changes
 * @param {Outcome} outcome
 */
export function reviewDialog(title, changes, outcome) {
  const dialog = openDialog(title, { isWide: true });
  return dialog.prepare(() => review(dialog, changes, outcome));
}

/**
 * Asks for an override of a row, and then reviews it.
 * @param {Settings} settings
 * @param {Row} row
 * @param {Description} description
 * @param {() => void} refresh
 */
export function overrideDialog(settings, { name, stored }, description, refresh) {
  const dialog = openDialog(`Override ${showKey(name)}`, { isWide: true });
  const known = new Set(settings.allOverrides().map(({ folder }) => showKey(folder)));
  const folder = h("input", { list: "override-folders", spellcheck: "false", autocomplete: "off" });
  const first = stored?.text && !description.secret ? { text: stored.text } : null;
  const attributes = { id: "override-value", class: description.secret && "concealed", onkeydown: submitOnEnter };
  const control = createControl(description, stored, first, attributes);
  showIn(control, first);
  const ttl = h("input", {
    id: "ttl",
    value: "1h",
    placeholder: "Never",
    autocomplete: "off",
    onkeydown: submitOnEnter,
  });

  const run = async () => {
    const instance = parseKey(folder.value.trim()).replace(settings.overrides, "").replace(/\/$/, "");
    const value = valueIn(control);
    if (!instance || instance.includes("/")) throw new Error("enter the name of one folder, such as api-1");
    if (!value) throw new Error("choose a value");
    const key = settings.overrideKey(instance, name);
    if (!canWrite(key)) throw new Error(`you may not write ${showKey(key)}`);
    const before = settings.allOverrides().find((pair) => pair.key === key);
    const ttlMs = parseDuration(ttl.value) || undefined;
    const change = { key, before, after: toWrite(value, stored), ttlMs, isSecret: description.secret };
    const undoScopes = ttlMs || before?.isLeased ? [] : [key];
    const outcome = { done: `Overridden for ${showKey(instance)}`, undoScopes, saved: refresh, refresh };
    dialog.show(await review(dialog, [change], outcome));
  };
  dialog.show({
    body: [
      h(
        "label.field",
        h("span", "Folder ", h("small", `in ${showKey(settings.overrides)}, such as one instance`)),
        folder,
      ),
      h(
        "datalist",
        { id: "override-folders" },
        [...known].slice(0, MAX_SHOWN).map((value) => h("option", { value })),
      ),
      h("label.field", "Value", control),
      h(
        "label.field",
        h("span", "TTL ", h("small", "Ends the override after a time such as 10m. Leave it empty to keep it.")),
        ttl,
      ),
    ],
    actions: [{ label: "Review", run, isAbortable: true }],
  });
}
