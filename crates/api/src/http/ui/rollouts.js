// @ts-check
// The rollouts of a folder of settings that are running or have stopped.

import { get, poll } from "./api.js";
import { h, patch } from "./dom.js";
import { count, sentence, showKey, textToKey } from "./format.js";
import { readableParts, readFolder } from "./settings-model.js";
import { badge, outdated, table } from "./widgets.js";

const POLL_MS = 2000;

/** @type {Record<string, string>} */
const TONES = {
  current: "ok",
  trying: "accent",
  running: "accent",
  held: "warning",
  unhealthy: "error",
  stopped: "error",
};

/**
 * @typedef {{ name: string, revision: number, state: string, reason: string }} Instance
 * @typedef {{ state: string, reason: string, good_revision: number, instances: Instance[] }} Progress
 */

/**
 * The prefix of the settings that a key of a rollout names.
 * @param {string | null} text
 */
function prefixIn(text) {
  try {
    return textToKey(JSON.parse(text ?? "").prefix);
  } catch {
    return "";
  }
}

/**
 * @param {string} name
 * @param {Progress} progress
 */
function rolloutElement(name, { state, reason, good_revision, instances }) {
  const rows = instances.map((instance) => ({
    cells: [
      instance.name,
      count(instance.revision),
      [
        badge({ label: instance.state, tone: TONES[instance.state] }),
        !reason.endsWith(instance.reason) && ` ${instance.reason}`,
      ],
    ],
  }));
  return h(
    "section.rollout",
    { "data-key": name },
    h("h3", `Rollout ${showKey(name)} `, badge({ label: state, tone: TONES[state] })),
    h("p.soft", sentence(reason), good_revision > 0 && ` The last good revision is ${count(good_revision)}.`),
    table(`Instances of ${showKey(name)}`, ["Instance", "Revision", "State"], rows),
  );
}

/**
 * @param {string} prefix
 * @param {AbortSignal} signal
 */
export function rollouts(prefix, signal) {
  const element = h("div");
  const listings = new Map();
  let isQuiet = false;
  const load = async () => {
    const names = new Set();
    let hasChanged = false;
    for (const part of readableParts("rollouts/")) {
      const listing = await readFolder(part, listings.get(part), signal);
      hasChanged ||= listing !== listings.get(part);
      listings.set(part, listing);
      // A rollout without instances is of no interest.
      for (const { key, text } of listing.pairs) {
        const [, name] = /^rollouts\/([^/]+)\/instances\//.exec(key) ?? [];
        if (name && prefixIn(text) && prefix.startsWith(prefixIn(text))) names.add(name);
      }
    }
    // The instances report a change of the settings as soon as they have noticed it.
    if (isQuiet && !hasChanged) return;
    isQuiet = false;
    const shown = [];
    for (const name of names) {
      /** @type {Progress | undefined} */
      const progress = await get("/v1/rollout", { name }, signal).catch((/** @type {{ status: number }} */ error) => {
        if (error.status !== 403) throw error;
      });
      if (progress && progress.state !== "finished") shown.push(rolloutElement(name, progress));
    }
    patch(element, shown);
    isQuiet = !shown.length;
  };
  /** @param {Error} error */
  const failed = (error) => {
    isQuiet = false;
    patch(element, outdated("The rollouts are", error));
  };
  return { element, refresh: poll(signal, POLL_MS, load, failed) };
}
