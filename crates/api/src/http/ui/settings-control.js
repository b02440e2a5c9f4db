// @ts-check
// The control that fits a setting.

import { h } from "./dom.js";
import { visible } from "./format.js";
import { kindOf } from "./settings-model.js";

/** A longer value is changed in the editor of its key. */
const MAX_CHARS = 10_000;
const MAX_ROWS = 8;

/**
 * @typedef {import("./settings-model.js").Pair} Pair
 * @typedef {{ secret: boolean, description?: string, types?: string[], choices?: string[], default_json?: string }} Description
 *
 * @typedef {object} Value
 * @property {string} text
 * @property {boolean} [isNull]
 */

/** @type {Value} */
export const NULL = { text: "", isNull: true };

/** @type {Record<string, string>} */
const TYPE_OF_KIND = { text: "string", number: "number", boolean: "boolean", null: "null", json: "JSON" };

/**
 * The types of a setting, by its schema or else by its stored value.
 * @param {Description} description
 * @param {Pair | undefined} stored
 */
export const typesOf = ({ types }, stored) => types ?? (stored?.type ? [TYPE_OF_KIND[kindOf(stored.type)]] : []);

/**
 * Whether a control can hold a value without changing or hiding a part of it.
 * @param {Pair | undefined} stored
 */
export const fitsControl = (stored) =>
  !stored ||
  (stored.text !== null &&
    stored.text.length <= MAX_CHARS &&
    !stored.text.includes("\r") &&
    visible(stored.text) === stored.text);

/**
 * The value that is stored for some JSON. A number keeps its digits.
 * @param {string} json
 * @returns {Value}
 */
const fromJson = (json) => (json === "null" ? NULL : { text: json.startsWith('"') ? JSON.parse(json) : json });

/** @param {Value} value */
export const showValue = ({ text, isNull }) => (isNull ? "null" : text || '""');

/**
 * The value of the option for a value. That of a missing value is empty.
 * @param {Value | null} value
 */
const optionOf = (value) => (value ? `${value.isNull ? "null" : "text"} ${value.text}` : "");

/**
 * Creates an empty control; see `showIn`. Its kind depends only on what is stored, so that it stays while the user types.
 * @param {Description} description
 * @param {Pair | undefined} stored
 * @param {Value | null} value
 * @param {Record<string, unknown>} attributes
 */
export function createControl(description, stored, value, attributes) {
  const types = typesOf(description, stored);
  const others = types.filter((type) => type !== "null");
  const fallback = description.default_json && `Default: ${showValue(fromJson(description.default_json))}`;
  const placeholder = value?.isNull ? "null" : value ? "Empty" : fallback || "Not set";

  const isBoolean = others.length === 1 && others[0] === "boolean";
  const choices = description.choices ?? (isBoolean ? ["true", "false", ...(types.length > 1 ? ["null"] : [])] : []);
  if (choices.length) {
    const options = new Map([...choices.map(fromJson), ...(value ? [value] : [])].map((one) => [optionOf(one), one]));
    return h(
      "select",
      attributes,
      !value && h("option", { value: "", "data-key": "" }, placeholder),
      [...options].map(([id, one]) => h("option", { value: id, "data-key": id }, showValue(one))),
    );
  }

  // An input would drop the line breaks of a pasted certificate. One for numbers would refuse 0xFF, and could round.
  const typing = { placeholder, spellcheck: "false", autocomplete: "off", autocapitalize: "off" };
  return h("textarea", { ...attributes, ...typing, rows: Math.min(stored?.text?.split("\n").length ?? 1, MAX_ROWS) });
}

/**
 * Whether a key in a control asks to review: Ctrl+S, or Enter unless the text has several lines.
 * @param {KeyboardEvent} event
 */
export function isSubmit({ key, target, ctrlKey, metaKey, shiftKey, isComposing }) {
  if (ctrlKey || metaKey) return key === "s" || key === "Enter";
  const isOneLine =
    (target instanceof HTMLTextAreaElement || target instanceof HTMLInputElement) && !target.value.trimEnd().includes("\n");
  return key === "Enter" && isOneLine && !shiftKey && !isComposing;
}

/**
 * @param {HTMLInputElement} control
 * @param {Value | null} value
 */
export function showIn(control, value) {
  const wanted = control.tagName === "SELECT" ? optionOf(value) : (value?.text ?? "");
  // Assigning the same text would move the caret.
  if (control.value !== wanted) control.value = wanted;
}

/**
 * @param {HTMLInputElement} control
 * @returns {Value | null}
 */
export function valueIn({ tagName, value }) {
  if (tagName !== "SELECT") return { text: value };
  if (!value) return null;
  return value === optionOf(NULL) ? NULL : { text: value.slice("text ".length) };
}
