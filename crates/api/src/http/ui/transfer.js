// Exports and imports a folder, in the formats `jsonl` and `json` of `lograft export`.

import { conditionalSet, get, txn, writeKey } from "./api.js";
import { download, h } from "./dom.js";
import {
  bytesToKey,
  count,
  decode,
  encode,
  fileName,
  keyOf,
  keyToBytes,
  plural,
  sameBytes,
  showKey,
  size,
  textToKey,
  valueOf,
} from "./format.js";
import { jsonError, objectMembers } from "./json.js";
import { badge, notice, openDialog, toast } from "./widgets.js";

export const BATCH_KEYS = 96;
/** As base64, this is well below the default `--max-request-bytes`. */
export const BATCH_BYTES = 512 << 10;
/** The file and the current values are held in the browser's memory. */
const MAX_FILE_BYTES = 64 << 20;
const MAX_LISTED = 100;

/** Says how many keys are skipped, if any. A key that expires is not a setting. */
export const leasedNotice = (keys) => keys > 0 && notice("warning", `This skips ${plural(keys, "key")} with a lease.`);

function jsonlLine(kv) {
  const field = (name) => (`${name}64` in kv ? { [`${name}64`]: kv[`${name}64`] } : { [name]: kv[name] });
  return `${JSON.stringify({ ...field("key"), ...field("value") })}\n`;
}

function jsonMember(kv, isFirst) {
  if ("key64" in kv || "value64" in kv)
    throw new Error(`${showKey(keyOf(kv))} is binary, which a JSON object cannot hold: choose JSON Lines`);
  return `${isFirst ? "" : ","}\n  ${JSON.stringify(kv.key)}: ${JSON.stringify(kv.value)}`;
}

export function exportDialog(prefix) {
  const dialog = openDialog("Export keys");
  const option = (value, title, hint) =>
    h(
      "label.option",
      h("input", { type: "radio", name: "format", value, checked: value === "jsonl" }),
      h("span", title, h("small", hint)),
    );
  const choices = h(
    "fieldset",
    h("legend", "Format"),
    option("jsonl", "JSON Lines", "One key on each line. Keeps every byte."),
    option("json", "JSON object", "Maps each key to a string. Text only."),
  );
  const run = async () => {
    const format = choices.querySelector(":checked").value;
    const { keys } = await get("/v1/tree", { prefix, limit: 1 }, dialog.signal);
    const parts = [];
    let [exported, leased] = [0, 0];
    for (let page, revision; page?.more !== false; revision ??= page.header.revision) {
      dialog.progress(`${count(exported + leased)} of ${plural(keys, "key")}`, exported + leased, keys);
      page = await get("/v1/kv", { prefix, start_after: page && keyOf(page.kvs.at(-1)), revision }, dialog.signal);
      const kvs = page.kvs.filter(({ lease }) => !lease);
      parts.push(
        new Blob(kvs.map((kv, at) => (format === "json" ? jsonMember(kv, exported + at === 0) : jsonlLine(kv)))),
      );
      exported += kvs.length;
      leased += page.kvs.length - kvs.length;
    }
    if (leased && !exported) throw new Error("nothing was exported: every key has a lease");
    download(`${fileName(prefix)}.${format}`, format === "json" ? ["{", ...parts, "\n}\n"] : parts);
    toast(`Exported ${plural(exported, "key")}${leased ? `, and skipped ${count(leased)} with a lease` : ""}`);
  };
  dialog.show({
    body: [choices, h("p.soft", "All keys come from one revision. Keys with a lease or a TTL are skipped.")],
    actions: [{ label: "Export", run, isAbortable: true }],
  });
}

function exactText(text) {
  if (!text.isWellFormed()) throw new Error("a string has half of a surrogate pair");
  return encode(text);
}

function parseLine(line) {
  const record = JSON.parse(line);
  const field = (name) => {
    const [text, base64] = [record?.[name], record?.[`${name}64`]];
    if (typeof text === "string" && base64 === undefined) return exactText(text);
    if (typeof base64 === "string" && text === undefined) return keyToBytes(atob(base64));
    throw new Error(`expected either "${name}" or "${name}64", as a string`);
  };
  return [bytesToKey(field("key")), field("value")];
}

/** Returns the pairs of key and value in a file. Throws if any part of it is invalid. */
function parseFile(bytes) {
  const source = decode(bytes)?.replace(/^\ufeff/, "");
  if (source === undefined) throw new Error("the file is not UTF-8: expected JSON Lines or a JSON object");
  const first = source.trimStart().split("\n", 1)[0];
  if (first.startsWith("{") && !jsonError(first) && objectMembers(first).some(([name]) => /^key(64)?$/.test(name))) {
    return source.split("\n").flatMap((line, at) => {
      try {
        return line.trim() ? [parseLine(line)] : [];
      } catch (error) {
        throw new Error(`line ${at + 1}: ${error.message}`);
      }
    });
  }
  const problem = source.trimStart().startsWith("{")
    ? jsonError(source)
    : "expected JSON Lines or a JSON object; `lograft import` reads more formats";
  if (problem) throw new Error(problem);
  return objectMembers(source).map(([name, json]) => [
    textToKey(name),
    exactText(json.startsWith('"') ? JSON.parse(json) : json),
  ]);
}

/** Returns the `changes` in key order, each with the `revision` that it saw, and how many keys are `leased`. */
async function plan(pairs, prefix, dialog) {
  const changes = [];
  let leased = 0;
  pairs.sort(([a], [b]) => (a < b ? -1 : 1));
  for (let at = 0; at < pairs.length; ) {
    dialog.progress(`Comparing ${count(at)} of ${plural(pairs.length, "key")}`, at, pairs.length);
    const page = await get("/v1/kv", { prefix, start: pairs[at][0], limit: 500 }, dialog.signal);
    const [stored, last] = [new Map(page.kvs.map((kv) => [keyOf(kv), kv])), page.more && keyOf(page.kvs.at(-1))];
    for (; at < pairs.length && (!last || pairs[at][0] <= last); at += 1) {
      const [key, value] = pairs[at];
      if (key === pairs[at - 1]?.[0]) throw new Error(`the file has ${showKey(key)} twice`);
      const old = stored.get(key);
      if (old?.lease) leased += 1;
      else if (!old || !sameBytes(valueOf(old), value)) changes.push({ key, value, revision: old?.mod_revision ?? 0 });
    }
  }
  return { changes, leased };
}

/** Writes each change if its key is as it was compared. Returns the changes for which that did not hold. */
async function apply(changes, dialog) {
  const conflicts = [];
  for (let at = 0; at < changes.length; ) {
    dialog.progress(`${count(at)} of ${plural(changes.length, "key")}`, at, changes.length);
    let bytes = 0;
    const batch = changes
      .slice(at, at + BATCH_KEYS)
      .filter(({ key, value }, index) => (bytes += 2 * key.length + value.length) <= BATCH_BYTES || index === 0);
    const sets = batch.map(({ key, value, revision }) => [key, value, revision]);
    try {
      const results =
        sets.length === 1
          ? [await writeKey(...sets[0])]
          : (await txn({ success: sets.map((set) => ({ txn: conditionalSet(...set) })) })).results.map(
              (result) => result.txn.succeeded,
            );
      conflicts.push(...batch.filter((_, index) => !results[index]));
    } catch (error) {
      throw new Error(`stopped after ${plural(at, "key")}: ${error.message}. Import the file again to write the rest`);
    }
    at += batch.length;
  }
  return conflicts;
}

export const keyList = (changes, describe) =>
  h(
    "ul.key-list",
    changes.slice(0, MAX_LISTED).map((change) => h("li", describe?.(change), showKey(change.key))),
    changes.length > MAX_LISTED && h("li.soft", `and ${count(changes.length - MAX_LISTED)} more`),
  );

export function importDialog(prefix, changed) {
  const dialog = openDialog("Import keys");
  const chooser = h("input", { type: "file" });

  async function review() {
    const [file] = chooser.files;
    if (!file) throw new Error("choose a file");
    if (file.size > MAX_FILE_BYTES)
      throw new Error(`the file is larger than ${size(MAX_FILE_BYTES)}: use \`lograft import\``);
    const all = parseFile(new Uint8Array(await file.arrayBuffer()));
    const pairs = all.filter(([key]) => key && key.startsWith(prefix));
    const { changes, leased } = await plan(pairs, prefix, dialog);
    if (leased && leased === pairs.length) throw new Error("nothing was changed: every key to replace has a lease");
    const unchanged = pairs.length - changes.length - leased;
    const added = changes.filter(({ revision }) => revision === 0).length;
    const run = async () => {
      const conflicts = await apply(changes, dialog).catch((error) =>
        dialog.show({ body: notice("error", error.message), cancel: "Close" }),
      );
      changed();
      if (!conflicts) return;
      toast(`Imported ${plural(changes.length - conflicts.length, "key")}`);
      if (conflicts.length)
        dialog.show({
          body: [notice("warning", "These keys changed during the import, and were left alone."), keyList(conflicts)],
          cancel: "Close",
        });
    };
    dialog.show({
      body: [
        h("p", `${count(added)} to add, ${count(changes.length - added)} to change, ${count(unchanged)} unchanged.`),
        leasedNotice(leased),
        all.length > pairs.length &&
          notice(
            "warning",
            `${plural(all.length - pairs.length, "key")} of the file will be skipped, because only keys that start with `,
            h("code.key", showKey(prefix)),
            " are imported.",
          ),
        changes.length > 0 &&
          keyList(changes, ({ revision }) =>
            badge(revision ? { label: "change", tone: "accent" } : { label: "add", tone: "ok" }),
          ),
      ],
      cancel: changes.length ? "Cancel" : "Close",
      actions: changes.length ? [{ label: `Import ${plural(changes.length, "key")}`, run }] : [],
    });
  }

  dialog.show({
    body: [
      h("label.field", "A file in JSON Lines, or a JSON object", chooser),
      h(
        "p.soft",
        "The file must have whole key names. Nothing is written before you have reviewed the changes, and no key is deleted.",
      ),
    ],
    actions: [{ label: "Review", run: review, isAbortable: true }],
  });
}
