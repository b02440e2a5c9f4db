// Undo. A selection has the parameters of POST /v1/undo: a key or a prefix, and a revision or a period.

import { events, get } from "./api.js";
import { h } from "./dom.js";
import { count, keyOf, plural, showKey } from "./format.js";
import { badge, notice, openDialog, toast } from "./widgets.js";

const MAX_LISTED = 100;

/** The label, tone and summary of each action. */
const ACTIONS = {
  CREATE: ["create", "ok", "to create again"],
  RESTORE: ["restore", "accent", "to restore"],
  DELETE: ["delete", "error", "to delete"],
  SKIP_CHANGED: ["changed later", "", "to leave alone"],
  SKIP_LEASE_EXPIRED: ["has or had a lease", "", "with a lease to leave alone"],
};

/** Says why leases prevent a whole undo. One that names a `key` may revert it while its earlier lease lasts. */
const leaseRefusal = (key) =>
  key
    ? "Nothing was changed: the key's earlier TTL or lease has ended or is another user's, or an undo would delete it."
    : "Nothing was changed: the keys have or had a lease. To revert one, open its own history.";

const lostDeadlines = (keys) => `${plural(keys, "key")} with a TTL, because history does not have deadlines`;

/** Formats a `total` of keys and schemas. */
const amount = (total, schemas) =>
  [(total > schemas || !schemas) && plural(total - schemas, "key"), schemas && plural(schemas, "schema")]
    .filter(Boolean)
    .join(" and ");

/** Whether a deletion could be undone, and the note that says so. `change` has the parameters of the history's status. */
export async function undoOutlook(change, values, signal) {
  // A deletion may work where this read does not, and is the remedy for a full disk.
  const status = await get("/v1/history/status", change, signal).catch((error) => {
    if (signal.aborted) throw error;
  });
  if (!status) return { canUndo: false, note: notice("warning", "It is unknown whether this can be undone.") };
  return { canUndo: !status.irreversible, note: undoNote(status.irreversible, values) };
}

export const undoNote = (irreversible, values) =>
  irreversible
    ? notice("warning", `This cannot be undone: history could not keep ${values}. Export first to have a copy.`)
    : h("p.soft", `You can undo this as long as history keeps ${values}.`);

/** Runs an undo, or its dry run, to the end. */
async function run(selection, signal, progress) {
  const result = { listed: [], counts: new Map(), reverted: 0, schemas: 0, skipped: 0, leased: 0, lost: 0 };
  for await (const { keys, total_keys, from_revision, to_revision, atomic, irreversible } of events(
    "POST",
    "/v1/undo",
    selection,
    signal,
  )) {
    Object.assign(result, { total: total_keys, period: { from_revision, to_revision }, atomic, irreversible });
    for (const key of keys) {
      const [, , summary] = ACTIONS[key.action];
      const [total, schemas] = result.counts.get(summary) ?? [0, 0];
      result.counts.set(summary, [total + 1, schemas + (key.schema ? 1 : 0)]);
      if (key.schema && !key.action.startsWith("SKIP")) result.schemas += 1;
      result[key.action.startsWith("SKIP") ? "skipped" : "reverted"] += 1;
      if (key.action === "SKIP_LEASE_EXPIRED") result.leased += 1;
      if (key.deadline_lost) result.lost += 1;
      if (result.listed.length < MAX_LISTED) result.listed.push(key);
    }
    progress?.(
      `${count(result.reverted + result.skipped)} of ${plural(total_keys, "key")}`,
      result.reverted + result.skipped,
      total_keys,
    );
  }
  if (result.reverted + result.skipped !== result.total)
    throw new Error("the undo was interrupted: run it again to finish it");
  if (result.leased && result.leased === result.total) result.refusal = leaseRefusal(selection.key);
  return result;
}

export async function undoNow(selections, progress) {
  let [reverted, schemas, skipped, lost, refusal] = [0, 0, 0, 0, null];
  for (const selection of [selections].flat()) {
    const result = await run(selection, undefined, progress);
    reverted += result.reverted;
    schemas += result.schemas;
    skipped += result.skipped;
    lost += result.lost;
    refusal ??= result.refusal;
  }
  if (refusal && !reverted) throw new Error(refusal);
  if (lost) throw new Error(`reverted ${amount(reverted, schemas)}, but could not restore ${lostDeadlines(lost)}`);
  toast(`Reverted ${amount(reverted, schemas)}${skipped ? `, and left ${count(skipped)} alone` : ""}`, {
    tone: skipped ? "warning" : "ok",
  });
}

/** Shows the plan of an undo, and executes exactly that period if the user agrees. */
export function undoDialog({ key, prefix, ...period }, done) {
  const keys = { key, prefix: prefix || undefined };
  const dialog = openDialog(period.revision ? `Undo revision ${count(period.revision)}?` : "Undo these changes?");
  dialog.prepare(async () => {
    const plan = await run({ ...keys, ...period, dry_run: true }, dialog.signal);
    if (plan.refusal) return { body: notice("error", plan.refusal), cancel: "Close" };
    if (!plan.total)
      return { body: h("p", "There is nothing to undo: the keys already have their earlier state."), cancel: "Close" };
    const item = (entry) =>
      h(
        "li",
        badge({ label: ACTIONS[entry.action][0], tone: ACTIONS[entry.action][1] }),
        `${entry.schema ? "the schema of " : ""}${showKey(keyOf(entry))}`,
      );
    const execute = () => undoNow({ ...keys, ...plan.period }, dialog.progress).finally(done);
    return {
      body: [
        h("p", `${[...plan.counts].map(([summary, totals]) => `${amount(...totals)} ${summary}`).join(", ")}.`),
        h(
          "ul.key-list.plan",
          plan.listed.map(item),
          plan.total > MAX_LISTED && h("li.soft", `and ${count(plan.total - MAX_LISTED)} more`),
        ),
        plan.lost > 0 && notice("warning", `This cannot restore ${lostDeadlines(plan.lost)}.`),
        plan.irreversible && notice("warning", "This cannot be undone: the current values exceed the history limit."),
        !plan.atomic && h("p.soft", "This takes several transactions, so clients may see a part of it."),
        plan.atomic && !plan.irreversible && h("p.soft", "An undo is a new change, so it can be undone too."),
      ],
      actions: plan.reverted ? [{ label: `Revert ${amount(plan.reverted, plan.schemas)}`, run: execute }] : [],
    };
  });
}
