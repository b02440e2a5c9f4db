// Exports a folder in the formats `jsonl` and `json` of `lograft export`, and lets the node import a file.

import { get } from "./api.js";
import { download, h } from "./dom.js";
import { bytesToKey, count, fileName, keyOf, plural, showKey, size } from "./format.js";
import { keyList, reviewPlan } from "./plan.js";
import { checkbox, notice, openDialog, toast } from "./widgets.js";

/** The file is held in the browser's memory. By default, a node accepts less. */
const MAX_FILE_BYTES = 16 << 20;

const IMPORT_FORMATS = ["jsonl", "json", "yaml", "nested-json", "toml", "env", "properties", "consul", "etcd"];

/** Returns a function that tells the cluster's time. Deadlines do not depend on the browser's clock. */
async function readClock(signal) {
  const { clock_ms } = await get("/v1/whoami", {}, signal);
  const readAt = performance.now();
  return () => clock_ms + Math.floor(performance.now() - readAt);
}

/** Gives each pair that has a TTL of its own, and has not expired, a `deadline`. The pairs are in key order. */
async function addLifetimes(kvs, prefix, now, signal) {
  const leased = kvs.filter(({ lease }) => lease);
  for (let at = 0; at < leased.length; ) {
    const page = await get("/v1/ttls", { prefix, start: keyOf(leased[at]) }, signal);
    const listed = new Map(page.keys.map((each) => [keyOf(each), each]));
    for (; at < leased.length && (!page.more || keyOf(leased[at]) <= keyOf(page.keys.at(-1))); at += 1) {
      const [kv, found] = [leased[at], listed.get(keyOf(leased[at]))];
      if (found && !found.lease) throw new Error(`${showKey(keyOf(kv))} has lost its TTL while it was read: start again`);
      if (found?.left_ms) kv.deadline = now() + found.left_ms;
    }
  }
}

/** The value of a key with a deadline is nested, so that the importer of 0.6 refuses it, and makes nothing permanent. */
function jsonlLine(kv) {
  const field = (name) => (`${name}64` in kv ? { [`${name}64`]: kv[`${name}64`] } : { [name]: kv[name] });
  const rest = kv.lease ? { expiring: { at: new Date(kv.deadline).toISOString(), ...field("value") } } : field("value");
  return `${JSON.stringify({ ...field("key"), ...rest, type: kv.type || undefined })}\n`;
}

function jsonMember(kv, isFirst) {
  if (kv.lease)
    throw new Error(
      `${showKey(keyOf(kv))} has a TTL, which a JSON object cannot hold: choose JSON Lines, or leave such keys out`,
    );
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
    option("jsonl", "JSON Lines", "One key on each line. Keeps every byte, types and TTLs."),
    option("json", "JSON object", "Maps each key to a string. Text only."),
  );
  const skipTtl = checkbox("Leave out the keys with a TTL");
  const run = async () => {
    const format = choices.querySelector(":checked").value;
    const { keys } = await get("/v1/tree", { prefix, limit: 1 }, dialog.signal);
    const parts = [];
    const now = await readClock(dialog.signal);
    const omitted = [];
    let exported = 0;
    const isOmitted = (kv) => kv.lease && kv.deadline === undefined;
    for (let page, revision; page?.more !== false; revision ??= page.header.revision) {
      const done = exported + omitted.length;
      dialog.progress(`${count(done)} of ${plural(keys, "key")}`, done, keys);
      page = await get("/v1/kv", { prefix, start_after: page && keyOf(page.kvs.at(-1)), revision }, dialog.signal);
      if (!skipTtl.control.checked) await addLifetimes(page.kvs, prefix, now, dialog.signal);
      const kvs = page.kvs.filter((kv) => !isOmitted(kv));
      parts.push(
        new Blob(kvs.map((kv, at) => (format === "json" ? jsonMember(kv, exported + at === 0) : jsonlLine(kv)))),
      );
      exported += kvs.length;
      omitted.push(...page.kvs.filter(isOmitted).map(keyOf));
    }
    if (omitted.length && !exported) throw new Error("nothing was exported: every key has a lease");
    download(`${fileName(prefix)}.${format}`, format === "json" ? ["{", ...parts, "\n}\n"] : parts);
    toast(`Exported ${plural(exported, "key")}`);
    if (!omitted.length) return;
    const why = notice("warning", `This leaves out ${plural(omitted.length, "key")} with a lease.`);
    dialog.show({ body: [why, keyList(omitted.map((key) => ({ key })))], cancel: "Close" });
  };
  dialog.show({
    body: [
      choices,
      skipTtl,
      h("p.soft", "All keys come from one revision. Keys of granted leases, such as locks, are left out."),
    ],
    actions: [{ label: "Export", run, isAbortable: true }],
  });
}

export function importDialog(prefix, changed) {
  const dialog = openDialog("Import keys");
  const chooser = h("input", { type: "file" });
  const format = h(
    "select",
    h("option", { value: "" }, "By the file's name and contents"),
    IMPORT_FORMATS.map((name) => h("option", name)),
  );
  const documents = h("input", { placeholder: "1, 3", autocomplete: "off" });

  async function review() {
    const [file] = chooser.files;
    if (!file) throw new Error("choose a file");
    if (file.size > MAX_FILE_BYTES)
      throw new Error(`the file is larger than ${size(MAX_FILE_BYTES)}: use \`lograft import\``);
    if (/[^\d, ]/.test(documents.value)) throw new Error("the documents must be numbers, as in 1, 3");
    const request = {
      files: [{ name: file.name, text64: btoa(bytesToKey(new Uint8Array(await file.arrayBuffer()))) }],
      prefix64: btoa(prefix),
      format: format.value,
      documents: documents.value.match(/\d+/g)?.map(Number) ?? [],
    };
    await reviewPlan(dialog, "/v1/import", request, {
      label: (keys) => `Import ${plural(keys, "key")}`,
      done: (keys) => `Imported ${plural(keys, "key")}`,
      undoScopes: [prefix || undefined],
      changed,
    });
  }

  dialog.show({
    body: [
      h("label.field", "A file in YAML, JSON, TOML, env, properties or JSON Lines", chooser),
      h("label.field", "Format", format),
      h("label.field", "Documents to merge, if the file has several", documents),
      h("p.soft", "Nothing is written before you have reviewed the changes, and then all of them in one revision."),
    ],
    actions: [{ label: "Review", run: review, isAbortable: true }],
  });
}
