// @ts-check
// The table of the settings in a folder. Edits are drafts until they are reviewed, and saved together.

import { describe, hasQuorum, poll } from "./api.js";
import { h, patch } from "./dom.js";
import { count, plural, sentence, showKey } from "./format.js";
import { rollouts } from "./rollouts.js";
import { isSubmit, showIn, valueIn } from "./settings-control.js";
import { Settings } from "./settings-model.js";
import { overrideDialog, reviewDialog, toWrite, violationsIn, withoutPlaceholders } from "./settings-review.js";
import { hasConflict, rowElement, shownValue, storedValue } from "./settings-row.js";
import { button, confirmDiscard, empty, failed, loading, notice, outdated, searchBox, withCode } from "./widgets.js";

const POLL_MS = 2000;
/** As many as one request describes. */
const PAGE_ROWS = 100;

/**
 * @typedef {import("./settings-model.js").Row} Row
 * @typedef {import("./settings-control.js").Value} Value
 * @typedef {import("./settings-control.js").Description} Description
 * @typedef {import("./settings-row.js").RowState} RowState
 * @typedef {import("./settings-review.js").Problem} Problem
 */

/**
 * @param {Value | null} one
 * @param {Value | null} other
 */
const isSame = (one, other) => one?.text === other?.text && !one?.isNull === !other?.isNull;

/** @param {Row} row */
const typeOf = ({ stored, overrides }) => (stored ?? overrides[0])?.type ?? "";

/**
 * Returns the `element`, `refresh()` and `isDirty()`.
 * @param {string} prefix
 * @param {{ changed: () => void, tooLarge: () => void }} listeners
 * @param {AbortSignal} signal
 */
export function settingsTable(prefix, { changed, tooLarge }, signal) {
  const settings = new Settings(prefix);
  /** @type {Map<string, import("./settings-row.js").Draft & { isSecret: boolean }>} By name, like the next two. */
  const drafts = new Map();
  /** @type {Map<string, string>} */
  const refusals = new Map();
  /** @type {Map<string, RowState["secret"]>} */
  const secrets = new Map();
  /** @type {{ row: Row, description: Description }[] | undefined} The rows on screen. */
  let page;
  /** @type {Error | undefined} */
  let error;
  /** The parts of a refusal that belong to no row. */
  let otherRefusals = "";
  let first = 0;
  let matches = 0;
  /** Counts the calls of `turnPage`, of which only the last may draw. */
  let turns = 0;
  /** Whether to move the focus to the first problem. */
  let seeksProblem = false;

  const search = searchBox("Filter by name", () => turnPage(0));
  const views = { all: "All settings", set: "Set", overridden: "Overridden", edited: "Edited" };
  const view = h(
    "select",
    { "aria-label": "Settings to show", onchange: () => turnPage(0) },
    Object.entries(views).map(([value, label]) => h("option", { value }, label)),
  );
  const progress = rollouts(prefix, signal);
  const messages = h("div", { role: "alert" });
  const body = h("div", { oninput, onkeydown }, loading());
  const bar = h("div.settings-bar");
  const element = h("div.settings", progress.element, h("div.settings-tools", search, view), messages, body, bar);

  /** @param {string} name */
  const rowOf = (name) => settings.rows.get(name) ?? { key: prefix + name, name, overrides: [] };

  /**
   * @param {{ row: Row, description: Description }} shown
   * @returns {RowState}
   */
  const stateOf = ({ row, description }) => ({
    row,
    description,
    draft: drafts.get(row.name),
    refusal: refusals.get(row.name),
    secret: secrets.get(row.name),
  });

  /** @param {Row} row */
  const descriptionOf = ({ name }) => page?.find(({ row }) => row.name === name)?.description ?? { secret: true };

  const conflicts = () =>
    [...drafts].filter(([name, draft]) => hasConflict({ row: rowOf(name), description: { secret: true }, draft }));

  /**
   * The draft of a hidden secret stays, because its control could not show the stored value in its place.
   * @param {Row} row
   * @param {Value | null} value
   */
  const changesNothing = ({ name, stored }, value) =>
    secrets.get(name) !== "replacing" && isSame(value, storedValue(stored));

  function reload() {
    refresh();
    progress.refresh();
    changed();
  }

  /**
   * @param {Row} row
   * @param {Value | null} value
   * @param {number} revision
   */
  function setDraft(row, value, revision) {
    // Emptying the control of a hidden secret, or of a missing setting, takes the edit back.
    const isBlank = value?.text === "" && !value.isNull && (!row.stored || secrets.get(row.name) === "replacing");
    if (isBlank || changesNothing(row, value)) drafts.delete(row.name);
    else drafts.set(row.name, { value, revision, isSecret: descriptionOf(row).secret });
    refusals.delete(row.name);
    draw();
  }

  /** @param {Event} event */
  function oninput({ target }) {
    const control = /** @type {HTMLInputElement} */ (target);
    const shown = page?.find(({ row }) => row.name === control.closest("tr")?.dataset.key);
    if (!shown) return;
    const { row } = shown;
    setDraft(row, valueIn(control), drafts.get(row.name)?.revision ?? row.stored?.revision ?? 0);
  }

  /** @param {KeyboardEvent} event */
  function onkeydown(event) {
    if (!isSubmit(event)) return;
    event.preventDefault();
    if (drafts.size) save();
  }

  /**
   * The button that was pressed may be gone.
   * @param {string} name
   */
  function focusOn(name) {
    const row = [...body.querySelectorAll("tbody tr")].find(({ dataset }) => dataset.key === name);
    // Not a button, which a second Enter would press: it could reveal or remove the value.
    (row?.querySelector("select, textarea") ?? row?.querySelector("a"))?.focus();
  }

  /** @type {import("./settings-row.js").RowActions} */
  const actions = {
    edit(row, value) {
      setDraft(row, value, row.stored?.revision ?? 0);
      focusOn(row.name);
    },
    revert(row) {
      if (secrets.get(row.name) === "replacing") secrets.delete(row.name);
      actions.edit(row, storedValue(row.stored));
    },
    show(row, how) {
      secrets.set(row.name, how);
      draw();
      focusOn(row.name);
    },
    addOverride: (row) => overrideDialog(settings, row, descriptionOf(row), reload),
    endOverride(row, override, isPromoted) {
      const isSecret = descriptionOf(row).secret;
      const removal = { key: override.key, before: override, isSecret };
      const promotion = { key: row.key, before: row.stored, after: override, isSecret };
      const changes = isPromoted ? withoutPlaceholders(settings, [promotion, removal]) : [removal];
      // An undo cannot bring back a key with a TTL.
      const undoScopes = [...(override.isLeased ? [] : [override.key]), ...(isPromoted ? [prefix] : [])];
      const done = `${isPromoted ? "Promoted" : "Removed"} the override for ${showKey(override.folder)}`;
      const title = `${isPromoted ? "Promote" : "Remove"} this override?`;
      // The dialog returns the focus to where it was, and the override's button will be gone.
      focusOn(row.name);
      return reviewDialog(title, changes, { done, undoScopes, saved: reload, refresh: reload });
    },
  };

  /** @param {Problem} problem */
  function showInTable({ reason, message }) {
    if (reason !== "SCHEMA_VIOLATION" && reason !== "CONDITION_FAILED") return false;
    const others = [];
    for (const { text, key, why } of violationsIn(message)) {
      const name = settings.nameOf(key);
      if (name === undefined || !(settings.rows.has(name) || drafts.has(name))) others.push(text);
      else refusals.set(name, [refusals.get(name), key.startsWith(prefix) ? why : text].filter(Boolean).join("; "));
    }
    otherRefusals = others.join("; ");
    showProblems();
    return true;
  }

  /** Shows only the edited and the refused rows, unless all of them are on screen. */
  function showProblems() {
    const names = [...drafts.keys(), ...refusals.keys()];
    if (!names.every((name) => page?.some(({ row }) => row.name === name))) {
      view.value = "edited";
      search.input.value = "";
      first = 0;
    }
    seeksProblem = true;
    turnPage(first);
  }

  function forget() {
    for (const map of [drafts, refusals, secrets]) map.clear();
    otherRefusals = "";
    if (view.value === "edited") view.value = "all";
    reload();
    draw();
  }

  function save() {
    refusals.clear();
    otherRefusals = "";
    if (conflicts().length) {
      otherRefusals = "another client has changed some of these settings: keep your value, or take theirs";
      return showProblems();
    }
    const edits = [...drafts].map(([name, { value, isSecret }]) => {
      const { key, stored } = rowOf(name);
      return { key, before: stored, after: value ? toWrite(value, stored) : undefined, isSecret };
    });
    const outcome = { done: `Saved ${plural(edits.length, "setting")}`, undoScopes: [prefix], showInTable };
    const changes = withoutPlaceholders(settings, edits);
    return reviewDialog("Save these changes?", changes, { ...outcome, saved: forget, refresh: reload });
  }

  function matchingRows() {
    const text = search.input.value.trim().toLowerCase();
    /** @type {Record<string, (row: Row) => unknown>} */
    const tests = {
      all: () => true,
      set: ({ stored }) => stored,
      overridden: ({ overrides }) => overrides.length,
      edited: ({ name }) => drafts.has(name) || refusals.has(name),
    };
    // The key of a draft may have been deleted.
    const gone = [...drafts.keys()].filter((name) => !settings.rows.has(name)).map(rowOf);
    const rows = [...gone, ...settings.rows.values()].filter(tests[view.value]);
    return text ? rows.filter(({ name }) => showKey(name).toLowerCase().includes(text)) : rows;
  }

  /**
   * No value is drawn before the node has said whether it is a secret.
   * @param {number} start
   */
  async function showFrom(start) {
    turns += 1;
    const turn = turns;
    const all = matchingRows();
    const begin = start < all.length ? start : 0;
    const rows = all.slice(begin, begin + PAGE_ROWS);
    const keys = rows.map((row) => ({ key64: btoa(row.key), type: typeOf(row) }));
    const { descriptions } = keys.length ? await describe({ keys }, signal) : { descriptions: [] };
    if (turn !== turns) return;
    page = rows.map((row, at) => ({ row: rowOf(row.name), description: descriptions[at] }));
    first = begin;
    matches = all.length;
    draw();
    if (seeksProblem) body.querySelector("[aria-invalid], .conflict button")?.focus();
    seeksProblem = false;
  }

  /** @param {Problem} failure */
  function report(failure) {
    if (signal.aborted) return;
    if (!page && failure.reason === "REQUEST_TOO_LARGE") tooLarge();
    error = failure;
    draw();
  }

  /** @param {number} start */
  function turnPage(start) {
    if (page) showFrom(start).catch(report);
  }

  function drawBar() {
    /** @type {(label: string, start: number) => unknown} */
    const pager = (label, start) =>
      matches > PAGE_ROWS &&
      button(
        label,
        () => {
          search.input.focus();
          turnPage(start);
        },
        { class: "small", disabled: start < 0 || start >= matches, "data-key": label },
      );
    const range = matches > PAGE_ROWS ? `${count(first + 1)}–${count(first + (page?.length ?? 0))} of ` : "";
    patch(
      bar,
      h("span.soft", { role: "status" }, range, plural(matches, "setting")),
      pager("Previous", first - PAGE_ROWS),
      pager("Next", first + PAGE_ROWS),
      h(
        "div.actions",
        { "data-key": "drafts" },
        drafts.size > 0 && [
          button("Discard", () => confirmDiscard(forget)),
          button(`Review ${plural(drafts.size, "change")}…`, save, { class: "primary" }),
        ],
      ),
    );
  }

  function draw() {
    if (!page) return patch(body, error ? failed(error) : loading());
    patch(
      messages,
      outdated("This table is", error),
      otherRefusals && notice("error", withCode(sentence(otherRefusals))),
    );
    const states = page.map(stateOf);
    const columns = ["Setting", "Value", ...(settings.overrides ? ["Overrides"] : [])];
    const head = h("thead", h("tr", ...columns.map((title) => h("th", { scope: "col" }, title))));
    const rows = states.map((state, at) => rowElement(state, at, actions, settings));
    patch(
      body,
      rows.length ? h("table", { "aria-label": "Settings" }, head, h("tbody", rows)) : empty("search", "No settings"),
      settings.isCut && h("p.card-foot", "The schema names more settings than are listed. A subfolder has the others."),
    );
    for (const [at, row] of body.querySelectorAll("tbody tr").entries()) {
      const control = row.querySelector("input, select, textarea");
      if (control) showIn(control, shownValue(states[at]));
    }
    drawBar();
  }

  async function load() {
    const before = settings.rows;
    await settings.load(hasQuorum(), signal);
    // Another client may have made the same change, or the response to a save was lost.
    for (const [name, { value }] of drafts) if (changesNothing(rowOf(name), value)) drafts.delete(name);
    const isCurrent = page && !error && before === settings.rows;
    error = undefined;
    if (isCurrent) draw();
    else await showFrom(first);
  }

  const refresh = poll(signal, POLL_MS, load, report);
  return { element, refresh, isDirty: () => drafts.size > 0 };
}
