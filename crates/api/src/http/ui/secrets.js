// @ts-check
// Keeps the values that a schema marks with `writeOnly` off the screen until the user asks for them.

import { describe } from "./api.js";
import { h } from "./dom.js";
import { button } from "./widgets.js";

export const MASK = "••••••••";

/**
 * The values that are shown together, and so are masked together. In the history, `revision` is the one that
 * has written the earliest.
 * @typedef {{ keys: string[], versions: ({ type?: string } | null | undefined)[], revision?: number }} Subject
 */

/**
 * @param {Subject[]} subjects
 * @param {AbortSignal} signal
 * @returns {Promise<boolean[]>}
 */
export async function areSecret(subjects, signal) {
  const asked = subjects.flatMap(({ keys, versions, revision }, at) => {
    const types = new Set(versions.flatMap((version) => (version ? [version.type ?? ""] : [])));
    return keys.flatMap((key) => [...types].map((type) => ({ at, query: { key64: btoa(key), type, revision } })));
  });
  const secrets = subjects.map(() => false);
  if (!asked.length) return secrets;
  const { descriptions } = await describe({ keys: asked.map(({ query }) => query), secrets_only: true }, signal);
  for (const [position, { at }] of asked.entries()) secrets[at] ||= descriptions[position].secret;
  return secrets;
}

/**
 * What stands in for a secret.
 * @param {string} text
 * @param {(event: Event) => unknown} reveal
 */
export const masked = (text, reveal) =>
  h("div.masked", h("span", `${MASK} ${text}`), button("Reveal", reveal, { class: "small" }));

/**
 * Returns `content()`, or for a secret a mask that a click replaces with it.
 * @param {boolean} isSecret
 * @param {() => unknown} content
 */
export function unlessSecret(isSecret, content, text = "This secret differs.") {
  if (!isSecret) return content();
  const mask = masked(text, () => {
    const shown = h("div", { tabindex: -1 }, content());
    mask.replaceWith(shown);
    shown.focus();
  });
  return mask;
}
