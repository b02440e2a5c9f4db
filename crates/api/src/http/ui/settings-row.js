// @ts-check
// Draws one row of the table of settings.

import { keyHref } from "./api.js";
import { h } from "./dom.js";
import { count, sentence, showKey, size, span } from "./format.js";
import { MASK } from "./secrets.js";
import { canWrite, now, session } from "./session.js";
import { createControl, fitsControl, NULL, showValue, typesOf } from "./settings-control.js";
import { isNull } from "./settings-model.js";
import { badge, button, withCode } from "./widgets.js";

/** Further overrides of a setting are folded away. */
const FIRST_OVERRIDES = 3;
const MAX_OVERRIDES = 100;
const MAX_TEXT_CHARS = 200;
/** Of a long description, about this much is shown at first. */
const MAX_SUMMARY_CHARS = 70;

/**
 * @typedef {import("./settings-model.js").Pair} Pair
 * @typedef {import("./settings-model.js").Override} Override
 * @typedef {import("./settings-model.js").Row} Row
 * @typedef {import("./settings-model.js").Settings} Settings
 * @typedef {import("./settings-control.js").Value} Value
 * @typedef {import("./settings-control.js").Description} Description
 *
 * @typedef {object} Draft
 * @property {Value | null} value Null removes the key.
 * @property {number} revision That of the key when the user began; 0 if it did not exist.
 *
 * @typedef {object} RowState
 * @property {Row} row
 * @property {Description} description
 * @property {Draft} [draft]
 * @property {string} [refusal]
 * @property {"revealed" | "replacing"} [secret] What the user has asked for.
 *
 * @typedef {object} RowActions
 * @property {(row: Row, value: Value | null) => void} edit
 * @property {(row: Row) => void} revert
 * @property {(row: Row, how: RowState["secret"]) => void} show
 * @property {(row: Row) => unknown} addOverride
 * @property {(row: Row, override: Override, isPromoted: boolean) => unknown} endOverride
 */

/**
 * @param {Pair | undefined} pair
 * @returns {Value | null}
 */
export const storedValue = (pair) => (!pair ? null : isNull(pair) ? NULL : { text: pair.text ?? "" });

/** @param {RowState} state */
const isHidden = ({ description, secret }) => description.secret && secret !== "revealed";

/**
 * A null behind a mask would look like a secret that is set.
 * @param {RowState} state
 * @param {Pair | undefined} pair
 */
const hides = (state, pair) => isHidden(state) && pair && !isNull(pair);

/** @param {RowState} state */
export const hasConflict = ({ row, draft }) => draft && draft.revision !== (row.stored?.revision ?? 0);

/**
 * What the control of a row shows. That of a hidden secret has only what the user has typed.
 * @param {RowState} state
 */
export const shownValue = (state) =>
  state.draft ? state.draft.value : hides(state, state.row.stored) ? null : storedValue(state.row.stored);

/**
 * @param {Pair} pair
 * @param {RowState} state
 */
function textOf(pair, state) {
  if (hides(state, pair)) return h("span.mask", { role: "img", "aria-label": "Secret" }, MASK);
  if (pair.text === null) return h("span.soft", `Binary, ${size(pair.value.length)}`);
  const text = showValue({ text: pair.text, isNull: isNull(pair) });
  return h("code.key", text.length > MAX_TEXT_CHARS ? `${text.slice(0, MAX_TEXT_CHARS)}…` : text);
}

/**
 * A button whose accessible name also has its subject.
 * @param {string} label
 * @param {string} subject
 * @param {() => unknown} run
 */
const action = (label, subject, run) =>
  button(label, run, { class: "small quiet", "aria-label": `${label} ${subject}`, "data-key": label });

/** @param {string} text */
function descriptionElement(text) {
  if (text.length <= 2 * MAX_SUMMARY_CHARS) return h("p.soft", text);
  return h("details.soft", h("summary", `${[...text].slice(0, MAX_SUMMARY_CHARS).join("")}…`), h("p", text));
}

/** @param {RowState} state */
function nameCell({ row, description, draft }) {
  const name = h(
    "code.key",
    showKey(row.name || row.key)
      .split(/(?<=\/)/)
      .map((/** @type {string} */ part) => [part, h("wbr")]),
  );
  return h(
    "th",
    { scope: "row" },
    h(
      "div.setting-name",
      row.stored ? h("a", { href: keyHref("keys", row.key) }, name) : name,
      h("small", typesOf(description, row.stored).join(" or ")),
      description.secret && badge({ label: "secret", tone: "" }),
      draft && badge({ label: draft.value ? "edited" : "removed", tone: "accent" }),
    ),
    description.description && descriptionElement(description.description),
  );
}

/**
 * @param {RowState} state
 * @param {RowActions} actions
 * @param {string} id
 */
function valueCell(state, actions, id) {
  const { row, description, draft, refusal, secret } = state;
  const { stored } = row;
  const name = showKey(row.name);
  // A write from here would make a key with a lease permanent.
  const isEditable = canWrite(row.key) && !stored?.isLeased && fitsControl(stored);
  const hasControl = draft || (isEditable && (!hides(state, stored) || secret === "replacing"));
  const value = shownValue(state);
  const attributes = {
    class: isHidden(state) && "concealed",
    "data-key": "control",
    "aria-label": name,
    "aria-invalid": refusal ? "true" : undefined,
    "aria-describedby": refusal && id,
  };
  const control = hasControl && createControl(description, stored, value, attributes);
  if (control && stored && !value) control.setAttribute("placeholder", draft ? "Removed" : "New value");

  const hasSecret = description.secret && (draft || [stored, ...row.overrides].some((pair) => pair && !isNull(pair)));
  const mayBeNull = description.types?.includes("null") && control && control.tagName !== "SELECT" && !value?.isNull;
  const tools = [
    hasSecret && isHidden(state) && action("Reveal", name, () => actions.show(row, "revealed")),
    hasSecret && !isHidden(state) && action("Hide", name, () => actions.show(row, draft && "replacing")),
    isEditable && !control && action("Replace", name, () => actions.show(row, "replacing")),
    mayBeNull && action("Null", name, () => actions.edit(row, NULL)),
    isEditable && stored && !draft && action("Remove", name, () => actions.edit(row, null)),
    draft && action("Revert", name, () => actions.revert(row)),
  ];
  const conflict =
    draft &&
    hasConflict(state) &&
    h(
      "div.conflict",
      { "data-key": "conflict" },
      h(
        "p",
        stored ? ["Another client has changed this to ", textOf(stored, state)] : "Another client has removed this.",
      ),
      isEditable && action("Keep mine", `for ${name}`, () => actions.edit(row, draft.value)),
      action("Take theirs", `for ${name}`, () => actions.revert(row)),
    );
  const text = stored ? textOf(stored, state) : h("span.soft", "Not set");
  const choices = !control && description.choices && h("small", `One of ${description.choices.join(", ")}`);
  return h(
    "td",
    h("div.setting-value", control || h("div", text, stored?.isLeased && h("small", " expires"), choices), tools),
    refusal && h("p.error", { id, "data-key": "refusal" }, withCode(sentence(refusal))),
    conflict,
  );
}

/**
 * @param {RowState} state
 * @param {RowActions} actions
 * @param {Settings} settings
 */
function overridesCell(state, actions, settings) {
  const { row } = state;
  const isPromotable = canWrite(row.key) && !row.stored?.isLeased;
  /** @param {Override} override */
  const item = (override) => {
    const deadline = settings.deadlines.get(override.key);
    const subject = `the override of ${showKey(row.name)} for ${showKey(override.folder)}`;
    const isWritable = canWrite(override.key);
    return h(
      "li",
      { "data-key": override.key },
      badge({ label: showKey(override.folder), tone: "warning" }),
      textOf(override, state),
      deadline && h("small", `${span(deadline - now())} left`),
      h(
        "span.override-tools",
        isWritable && isPromotable && action("Promote", subject, () => actions.endOverride(row, override, true)),
        isWritable && action("Remove", subject, () => actions.endOverride(row, override, false)),
      ),
    );
  };
  const others = row.overrides.slice(FIRST_OVERRIDES);
  /** @type {string[]} */
  const writable = session.me.write;
  const mayAdd = canWrite(settings.overrides) || writable.some((prefix) => prefix.startsWith(settings.overrides));
  return h(
    "td.overrides",
    h("ul", row.overrides.slice(0, FIRST_OVERRIDES).map(item)),
    others.length > 0 &&
      h("details", h("summary", `${count(others.length)} more`), h("ul", others.slice(0, MAX_OVERRIDES).map(item))),
    mayAdd && fitsControl(row.stored) && action("Override…", showKey(row.name), () => actions.addOverride(row)),
  );
}

/**
 * @param {RowState} state
 * @param {number} at Its position on the page.
 * @param {RowActions} actions
 * @param {Settings} settings
 */
export const rowElement = (state, at, actions, settings) =>
  h(
    "tr",
    { "data-key": state.row.name, class: !state.row.stored && "unset" },
    nameCell(state),
    valueCell(state, actions, `refusal-${at}`),
    settings.overrides && overridesCell(state, actions, settings),
  );
