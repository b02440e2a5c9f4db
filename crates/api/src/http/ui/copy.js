// Compares folders, and lets the node copy or move one.

import { get } from "./api.js";
import { diffView } from "./diff.js";
import { h } from "./dom.js";
import { count, keyOf, parseKey, plural, sameBytes, showKey, size, valueOf } from "./format.js";
import { reviewPlan } from "./plan.js";
import { areSecret, unlessSecret } from "./secrets.js";
import { canRead, canWrite } from "./session.js";
import { badge, checkbox, openDialog } from "./widgets.js";

/** Both folders are held in the browser's memory. */
const MAX_FOLDER_BYTES = 32 << 20;
const MAX_DIFFS = 100;
const NOTHING = new Uint8Array();

/** Reads two folders at one revision. A row has a `name` within them, and its pair `here` and `there`, if any. */
async function readBoth(source, target, dialog) {
  const rows = new Map();
  let revision;
  for (const [side, prefix] of Object.entries({ here: source, there: target })) {
    const { header, size_bytes } = await get("/v1/tree", { prefix, limit: 1 }, dialog.signal);
    if (size_bytes > MAX_FOLDER_BYTES)
      throw new Error(`the folder is larger than ${size(MAX_FOLDER_BYTES)}: use \`lograft diff\``);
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
  return [...rows.values()].sort((a, b) => (a.name < b.name ? -1 : 1));
}

const differs = ({ here, there }) => !here || !there || !sameBytes(here.value, there.value);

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
    const rows = await readBoth(source, other(), dialog);
    const different = rows.filter(differs);
    const listed = different.slice(0, MAX_DIFFS);
    const subjects = listed.map(({ name, here, there }) => ({
      keys: [source + name, other() + name],
      versions: [here, there],
    }));
    const secrets = await areSecret(subjects, dialog.signal);
    const item = ({ name, here, there }, isSecret) => [
      h("h3", showKey(name), " ", !(here && there) && badge({ label: `only in ${showKey(here ? source : other())}` })),
      unlessSecret(isSecret, () => diffView(here?.value ?? NOTHING, there?.value ?? NOTHING, 1 / listed.length)),
    ];
    const items = [];
    for (const [at, row] of listed.entries()) {
      items.push(item(row, secrets[at]));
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

export function copyDialog(source, isMove, changed) {
  const verb = isMove ? "Move" : "Copy";
  const dialog = openDialog(`${verb} ${showKey(source)}`);
  const [field, readTarget] = folderField("To the folder", source);
  const prune = checkbox("Delete the keys there that this folder lacks");
  const permanent = checkbox("Write the keys without their TTLs");
  const keepsTtls = checkbox("Let a key with a TTL replace a permanent one, which then expires");

  async function review() {
    const target = readTarget();
    if (!canWrite(target)) throw new Error("you may not write to that folder");
    const request = {
      source64: btoa(source),
      target64: btoa(target),
      is_prefix: true,
      delete_source: isMove,
      prune: prune.control.checked,
      permanent: permanent.control.checked,
      keep_ttls: keepsTtls.control.checked && !permanent.control.checked,
    };
    const bothSides = canRead("") ? [undefined] : [source, target];
    await reviewPlan(dialog, "/v1/copy", request, {
      label: () => verb,
      done: () => `${isMove ? "Moved" : "Copied"} to ${showKey(target)}`,
      undoScopes: isMove ? bothSides : [target],
      changed,
    });
  }

  dialog.show({
    body: [field, !isMove && prune, permanent, keepsTtls],
    actions: [{ label: "Review", run: review, isAbortable: true }],
  });
}
