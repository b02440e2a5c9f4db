// Compares, copies and moves folders, by the rules of `lograft cp` and `mv`.

import { conditionalSet, get, isAt, txn } from "./api.js";
import { diffView } from "./diff.js";
import { h } from "./dom.js";
import { count, keyOf, parseKey, plural, sameBytes, showKey, size, valueOf } from "./format.js";
import { canRead, canWrite } from "./session.js";
import {
  BATCH_BYTES,
  BATCH_KEYS,
  addLifetimes,
  endsAt,
  heldError,
  keyList,
  omittedList,
  readClock,
  ttlUntil,
} from "./transfer.js";
import { undoNow, undoOutlook } from "./undo.js";
import { badge, checkbox, notice, openDialog, toast } from "./widgets.js";

/** Both folders are held in the browser's memory. */
const MAX_FOLDER_BYTES = 32 << 20;
const MAX_DIFFS = 100;
/** A transaction can compare two folders of this size. */
const MAX_GUARDED_KEYS = 25_000;
const NOTHING = new Uint8Array();

/** Reads two folders at one revision. A row has a `name` within them, and its pair `here` and `there`, if any. */
async function readBoth(source, target, dialog) {
  const rows = new Map();
  let revision;
  for (const [side, prefix] of Object.entries({ here: source, there: target })) {
    const { header, size_bytes } = await get("/v1/tree", { prefix, limit: 1 }, dialog.signal);
    if (size_bytes > MAX_FOLDER_BYTES)
      throw new Error(`the folder is larger than ${size(MAX_FOLDER_BYTES)}: use \`lograft diff\`, \`cp\` or \`mv\``);
    revision ??= header.revision;
    for (let page; page?.more !== false; ) {
      dialog.progress(`Read ${plural(rows.size, "key")}`);
      page = await get("/v1/kv", { prefix, revision, start_after: page && keyOf(page.kvs.at(-1)) }, dialog.signal);
      for (const kv of page.kvs) {
        const name = keyOf(kv).slice(prefix.length);
        rows.set(name, { name, ...rows.get(name), [side]: { ...kv, value: valueOf(kv) } });
      }
    }
  }
  return { revision, rows: [...rows.values()].sort((a, b) => (a.name < b.name ? -1 : 1)) };
}

const differs = ({ here, there }) => !here || !there || !sameBytes(here.value, there.value);
const isLeased = ({ here, there }) => here?.lease || there?.lease;

function folderField(label, source) {
  const input = h("input", { spellcheck: "false", autocomplete: "off" });
  const read = () => {
    const folder = parseKey(input.value);
    if (!folder) throw new Error("enter a folder");
    return source.endsWith("/") && !folder.endsWith("/") ? `${folder}/` : folder;
  };
  return [h("label.field", label, input), read];
}

export function compareDialog(source) {
  const dialog = openDialog(`Compare ${showKey(source)}`, { isWide: true });
  const [field, other] = folderField("With the folder", source);
  const run = async () => {
    const { rows } = await readBoth(source, other(), dialog);
    const different = rows.filter(differs);
    const listed = different.slice(0, MAX_DIFFS);
    const item = ({ name, here, there }) => [
      h("h3", showKey(name), " ", !(here && there) && badge({ label: `only in ${showKey(here ? source : other())}` })),
      diffView(here?.value ?? NOTHING, there?.value ?? NOTHING, 1 / listed.length),
    ];
    const items = [];
    for (const row of listed) {
      items.push(item(row));
      // Large values take a while each, so let the page handle input in between.
      await new Promise((resolve) => setTimeout(resolve));
      dialog.signal.throwIfAborted();
    }
    dialog.show({
      title: `From ${showKey(source)} to ${showKey(other())}`,
      body: [
        h("p", `${count(different.length)} different, ${count(rows.length - different.length)} equal.`),
        items,
        different.length > MAX_DIFFS && h("p.soft", `These are the first ${MAX_DIFFS}.`),
      ],
      cancel: "Close",
    });
  };
  dialog.show({ body: field, actions: [{ label: "Compare", run, isAbortable: true }] });
}

/** Returns transactions, each a list of writes: a `key`, its `old` pair, and any `value` and `deadline`. */
function plan(rows, source, target, isMove, prunes) {
  const copied = rows.filter((row) => row.here && (isMove || differs(row) || !endsAt(row.there, row.here.deadline)));
  const steps = copied.map(({ name, here, there }) =>
    [{ key: target + name, old: there, value: here.value, deadline: here.deadline }].concat(
      isMove ? { key: source + name, old: here } : [],
    ),
  );
  for (const { name, here, there } of rows) if (prunes && !here) steps.push([{ key: target + name, old: there }]);
  const batches = [];
  let bytes = Infinity;
  for (const step of steps) {
    const stepBytes = step.reduce((sum, { key, value }) => sum + 2 * key.length + (value?.length ?? 0), 0);
    if ((bytes += stepBytes) > BATCH_BYTES || batches.at(-1).length + step.length > BATCH_KEYS) {
      batches.push([]);
      bytes = stepBytes;
    }
    batches.at(-1).push(...step);
  }
  return batches;
}

/** Returns the revisions, newest first. `guards` are more conditions for a single transaction. */
async function apply(batches, guards, now, dialog) {
  const operation = ({ key, value, deadline }) =>
    value ? conditionalSet(key, value, 0, ttlUntil(deadline, now)).success[0] : { delete: { key64: btoa(key) } };
  const revisions = [];
  for (const [at, batch] of batches.entries()) {
    dialog.progress(`${count(at)} of ${plural(batches.length, "transaction")}`, at, batches.length);
    const compare = batch.map(({ key, old }) => isAt(key, old?.mod_revision ?? 0));
    if (batches.length === 1) compare.push(...guards);
    const done = await txn({ compare, success: batch.map(operation) });
    if (!done.succeeded)
      throw new Error(`a key has changed meanwhile, so ${at ? "only a part" : "nothing"} was written: start again`);
    revisions.unshift(done.header.revision);
  }
  return revisions;
}

export function copyDialog(source, isMove, changed) {
  const verb = isMove ? "Move" : "Copy";
  const dialog = openDialog(`${verb} ${showKey(source)}`);
  const [field, readTarget] = folderField("To the folder", source);
  const prune = checkbox("Delete the keys there that this folder lacks");
  const permanent = checkbox("Write the keys without their TTLs");
  const keepsTtls = checkbox("Let a key with a TTL replace a permanent one, which then expires");

  async function review() {
    const target = readTarget();
    if (source.startsWith(target) || target.startsWith(source)) throw new Error("the two folders overlap");
    if (!canWrite(target)) throw new Error("you may not write to that folder");
    const { revision, rows } = await readBoth(source, target, dialog);
    const now = await readClock(dialog.signal);
    const sources = rows.filter(({ here }) => here);
    const [heres, theres] = ["here", "there"].map((side) => sources.flatMap((row) => row[side] ?? []));
    await addLifetimes(heres, source, now, dialog.signal);
    await addLifetimes(theres, target, now, dialog.signal);
    const isOmitted = ({ here, there }) => (here ? here.isGranted || here.hasEnded : there.lease);
    const data = rows.filter((row) => !isOmitted(row));
    if (!data.some(({ here }) => here))
      throw new Error("nothing was changed: this folder is empty, or each key belongs to a granted lease");
    const held = data.find(({ there }) => there?.isGranted);
    if (held) throw heldError(target + held.name);
    if (permanent.control.checked) for (const kv of heres) kv.deadline = undefined;
    const expiring = data.find(({ here, there }) => here?.deadline !== undefined && there && !there.lease);
    if (expiring && !keepsTtls.control.checked)
      throw new Error(
        `nothing was changed: ${showKey(target + expiring.name)} is permanent, but its source has a TTL: check a box`,
      );
    const omitted = rows.filter((row) => isOmitted(row) && (row.here || prune.control.checked));
    const omittedKeys = omitted.map(({ name, here }) => (here ? source : target) + name);
    const skipped = omittedList(omittedKeys, "with a lease");
    const batches = plan(data, source, target, isMove, prune.control.checked);
    if (!batches.length)
      return dialog.show({ body: [h("p", "There is nothing to change."), skipped], cancel: "Close" });
    const replaced = batches.flat().filter(({ old }) => old);
    const replaced_bytes = replaced.reduce((sum, { key, old }) => sum + key.length + old.value.length, 0);
    const change = { prefix: target, replaced_keys: Math.max(replaced.length, 1), replaced_bytes };
    const { canUndo, note } = await undoOutlook(change, "the values", dialog.signal);
    const run = async () => {
      // A guard covers a whole folder, so a lock or a session in it would fail the transaction.
      const guarded = [];
      if (rows.length <= MAX_GUARDED_KEYS && !rows.some(({ here }) => here?.lease)) {
        guarded.push(source);
        if (prune.control.checked && !rows.some(isLeased)) guarded.push(target);
      }
      const guards = guarded.map((prefix) => ({ prefix64: btoa(prefix), result: "LESS", mod_revision: revision + 1 }));
      const revisions = await apply(batches, guards, now, dialog).finally(changed);
      const undo = async () => {
        const prefixes = !isMove ? [target] : canRead("") ? [undefined] : [source, target];
        await undoNow(revisions.flatMap((revision) => prefixes.map((prefix) => ({ prefix, revision }))));
        changed();
      };
      toast(`${isMove ? "Moved" : "Copied"} to ${showKey(target)}`, { undo: canUndo && undo });
    };
    const action = ({ old, value }) => {
      const [label, tone] = !value ? ["remove", "error"] : old ? ["change", "accent"] : ["add", "ok"];
      return badge({ label, tone });
    };
    dialog.show({
      body: [
        keyList(batches.flat(), action),
        skipped,
        batches.flat().some(({ old, deadline }) => (old ? old.lease : deadline)) &&
          notice("warning", "An undo cannot revert this for the keys with a TTL."),
        batches.length > 1 && notice("warning", "This takes several transactions, so clients may see a part of it."),
        note,
      ],
      actions: [{ label: verb, run }],
    });
  }

  dialog.show({
    body: [field, !isMove && prune, permanent, keepsTtls],
    actions: [{ label: "Review", run: review, isAbortable: true }],
  });
}
