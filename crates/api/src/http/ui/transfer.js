// Exports and imports a folder, in the formats `jsonl` and `json` of `lograft export`.

import { conditionalSet, get, txn, writeKey } from "./api.js";
import { download, h } from "./dom.js";
import {
  count,
  fileName,
  keyOf,
  plural,
  sameBytes,
  showKey,
  size,
  textToKey,
  valueOf,
} from "./format.js";
import { parseFile } from "./import-file.js";
import { badge, checkbox, notice, openDialog, toast } from "./widgets.js";

export const BATCH_KEYS = 96;
/** As base64, this is well below the default `--max-request-bytes`. */
export const BATCH_BYTES = 512 << 10;
/** The file and the current values are held in the browser's memory. */
const MAX_FILE_BYTES = 64 << 20;
const MAX_LISTED = 100;

/** How far two measurements of one deadline may differ, because requests take time. */
const TOLERANCE_MS = 2000;

export const keyList = (changes, describe) =>
  h(
    "ul.key-list",
    changes.slice(0, MAX_LISTED).map((change) => h("li", describe?.(change), showKey(change.key))),
    changes.length > MAX_LISTED && h("li.soft", `and ${count(changes.length - MAX_LISTED)} more`),
  );

/** Names the keys that are left out, if any. */
export const omittedList = (keys, why) =>
  keys.length > 0 && [
    notice("warning", `This leaves out ${plural(keys.length, "key")} ${why}.`),
    keyList(keys.map((key) => ({ key }))),
  ];

/** The error for a write that would take a key from the holder of a lease. */
export const heldError = (key) =>
  new Error(`nothing was changed: ${showKey(key)} belongs to a granted lease, as a lock does`);

/** Returns a function that tells the cluster's time. Deadlines do not depend on the browser's clock. */
export async function readClock(signal) {
  const { clock_ms } = await get("/v1/whoami", {}, signal);
  const readAt = performance.now();
  return () => clock_ms + Math.floor(performance.now() - readAt);
}

/** Marks each leased pair as `isGranted` or `hasEnded`, or gives it a `deadline`. The pairs are in key order. */
export async function addLifetimes(kvs, prefix, now, signal) {
  const leased = kvs.filter(({ lease }) => lease);
  for (let at = 0; at < leased.length; ) {
    const page = await get("/v1/ttls", { prefix, start: keyOf(leased[at]) }, signal);
    const listed = new Map(page.keys.map((each) => [keyOf(each), each]));
    for (; at < leased.length && (!page.more || keyOf(leased[at]) <= keyOf(page.keys.at(-1))); at += 1) {
      const [kv, found] = [leased[at], listed.get(keyOf(leased[at]))];
      if (!found || found.left_ms === 0) kv.hasEnded = true;
      else if (!found.lease) throw new Error(`${showKey(keyOf(kv))} has lost its TTL while it was read: start again`);
      else if (found.left_ms === undefined) kv.isGranted = true;
      else Object.assign(kv, { deadline: now() + found.left_ms, elapsed: found.ttl_ms - found.left_ms });
    }
  }
}

/** Whether a stored pair has this deadline, or is permanent if there is none. A TTL may run up to 1% slow. */
export function endsAt(kv, deadline) {
  if (deadline === undefined) return !kv.lease;
  const lateMs = kv.deadline - deadline;
  return lateMs >= -TOLERANCE_MS && lateMs <= TOLERANCE_MS + kv.elapsed / 100;
}

/** The TTL of a write that is sent now; undefined for a permanent key. */
export const ttlUntil = (deadline, now) => (deadline === undefined ? undefined : Math.max(deadline - now(), 1));

/** The value of a key with a deadline is nested, so that the importer of 0.6 refuses it, and makes nothing permanent. */
function jsonlLine(kv) {
  const field = (name) => (`${name}64` in kv ? { [`${name}64`]: kv[`${name}64`] } : { [name]: kv[name] });
  const rest = kv.lease ? { expiring: { at: new Date(kv.deadline).toISOString(), ...field("value") } } : field("value");
  return `${JSON.stringify({ ...field("key"), ...rest })}\n`;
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
    option("jsonl", "JSON Lines", "One key on each line. Keeps every byte, and TTLs."),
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
    if (omitted.length) dialog.show({ body: omittedList(omitted, "with a lease"), cancel: "Close" });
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

/** Returns the `changes` in key order, each with the `revision` that it saw, and the keys that have `expired`. */
async function plan(pairs, prefix, now, dialog) {
  const [changes, expired] = [[], []];
  const names = new Set(pairs.map(([key]) => key));
  pairs.sort(([a], [b]) => (a < b ? -1 : 1));
  for (let at = 0; at < pairs.length; ) {
    dialog.progress(`Comparing ${count(at)} of ${plural(pairs.length, "key")}`, at, pairs.length);
    const page = await get("/v1/kv", { prefix, start: pairs[at][0], limit: 500 }, dialog.signal);
    const named = page.kvs.filter((kv) => names.has(keyOf(kv)));
    await addLifetimes(named, prefix, now, dialog.signal);
    const [stored, last] = [new Map(named.map((kv) => [keyOf(kv), kv])), page.more && keyOf(page.kvs.at(-1))];
    for (; at < pairs.length && (!last || pairs[at][0] <= last); at += 1) {
      const [key, value, deadline] = pairs[at];
      const old = stored.get(key);
      if (deadline <= now()) expired.push(key);
      else if (old?.isGranted) throw heldError(key);
      else if (!old || !sameBytes(valueOf(old), value) || !endsAt(old, deadline))
        changes.push({ key, value, deadline, revision: old?.mod_revision ?? 0 });
    }
  }
  return { changes, expired };
}

/** Writes each change if its key is as it was compared. Returns the changes for which that did not hold. */
async function apply(changes, now, dialog) {
  const conflicts = [];
  for (let at = 0; at < changes.length; ) {
    dialog.progress(`${count(at)} of ${plural(changes.length, "key")}`, at, changes.length);
    let bytes = 0;
    const batch = changes
      .slice(at, at + BATCH_KEYS)
      .filter(({ key, value }, index) => (bytes += 2 * key.length + value.length) <= BATCH_BYTES || index === 0);
    const sets = batch.map(({ key, value, revision, deadline }) => [
      key,
      value,
      revision,
      ttlUntil(deadline, now),
      false,
    ]);
    try {
      const results =
        sets.length === 1
          ? [await writeKey(...sets[0].slice(0, 3), { ttl_ms: sets[0][3], keep_lease: false })]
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

/** Returns those of the keys with a prefix to which a schema applies. */
async function underSchemas(keys, prefix, signal) {
  const prefixes = [];
  for (let page; keys.length && page?.more !== false; ) {
    const start_after = page && textToKey(page.schemas.at(-1).prefix);
    page = await get("/v1/schemas", { prefix, start_after }, signal);
    prefixes.push(...page.schemas.flatMap((schema) => [schema.prefix, schema.overrides ?? schema.prefix]).map(textToKey));
  }
  return new Set(keys.filter((key) => key.startsWith(prefix) && prefixes.some((own) => key.startsWith(own))));
}

export function importDialog(prefix, changed) {
  const dialog = openDialog("Import keys");
  const chooser = h("input", { type: "file" });

  async function review() {
    const [file] = chooser.files;
    if (!file) throw new Error("choose a file");
    if (file.size > MAX_FILE_BYTES)
      throw new Error(`the file is larger than ${size(MAX_FILE_BYTES)}: use \`lograft import\``);
    const { records: all, nulls } = parseFile(new Uint8Array(await file.arrayBuffer()));
    const absent = await underSchemas(nulls, prefix, dialog.signal);
    const pairs = all.filter(([key]) => key.startsWith(prefix) && !absent.has(key));
    const emptied = nulls.filter((key) => key.startsWith(prefix) && !absent.has(key)).map((key) => ({ key }));
    const outside = all.length - pairs.length - absent.size;
    const now = await readClock(dialog.signal);
    const { changes, expired } = await plan(pairs, prefix, now, dialog);
    const unchanged = pairs.length - changes.length - expired.length;
    const added = changes.filter(({ revision }) => revision === 0).length;
    const run = async () => {
      const conflicts = await apply(changes, now, dialog).catch((error) =>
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
        omittedList(expired, "whose deadline has passed"),
        emptied.length > 0 && [notice("warning", "A null is stored as an empty value."), keyList(emptied)],
        omittedList([...absent], "whose value is null under a schema"),
        outside > 0 &&
          notice(
            "warning",
            `${plural(outside, "key")} of the file will be skipped, because only keys that start with `,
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
