// Shows the node's plan for an import, a copy or a move, and has exactly that plan executed.

import { rehearse, send } from "./api.js";
import { h } from "./dom.js";
import { count, keyOf, sentence, showKey, textToKey } from "./format.js";
import { undoNote, undoNow } from "./undo.js";
import { badge, notice, toast, withCode } from "./widgets.js";

const MAX_LISTED = 100;

const BADGES = {
  ADD: { label: "add", tone: "ok" },
  CHANGE: { label: "change", tone: "accent" },
  REMOVE: { label: "remove", tone: "error" },
  SCHEMA: { label: "schema", tone: "accent" },
};

/** Lists the first of some keys, each with its `action`, if any. */
export const keyList = (rows) =>
  h(
    "ul.key-list",
    rows.slice(0, MAX_LISTED).map(({ key, action }) => h("li", action && badge(BADGES[action]), showKey(key))),
    rows.length > MAX_LISTED && h("li.soft", `and ${count(rows.length - MAX_LISTED)} more`),
  );

/**
 * `label` and `done` turn a number of keys into the texts of the button and of the result. `undoScopes` are the prefixes
 * whose undo reverts the change.
 */
export async function reviewPlan(dialog, path, request, { label, done, undoScopes, changed }) {
  const plan = await rehearse(path, request, dialog.signal);
  const rows = [
    ...plan.schemas.map((prefix) => ({ key: textToKey(prefix), action: "SCHEMA" })),
    ...plan.keys.map((entry) => ({ key: keyOf(entry), action: entry.action })),
  ];
  const [added, replaced, removed] = ["ADD", "CHANGE", "REMOVE"].map((wanted) =>
    count(rows.filter(({ action }) => action === wanted).length),
  );

  const run = async () => {
    const body = JSON.stringify({ ...request, if_plan: plan.plan_hash });
    const { revision, keys, irreversible } = await send("POST", path, {}, body).finally(changed);
    const undo = async () => {
      await undoNow(undoScopes.map((prefix) => ({ prefix, revision })));
      changed();
    };
    toast(done(keys.length), { undo: revision > 0 && !irreversible && undo });
  };
  const warnings = plan.warnings.map((warning) => h("div", withCode(sentence(warning))));
  dialog.show({
    body: [
      h("p", `${added} to add, ${replaced} to change, ${count(plan.unchanged)} unchanged, ${removed} to remove.`),
      warnings.length > 0 && notice("warning", ...warnings),
      rows.length > 0 && [keyList(rows), undoNote(plan.irreversible, "the values")],
    ],
    cancel: rows.length ? "Cancel" : "Close",
    actions: rows.length ? [{ label: label(plan.keys.length), run }] : [],
  });
}
