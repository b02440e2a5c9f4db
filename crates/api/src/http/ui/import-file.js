// Reads the file of an import. It must agree with `lograft import` on the examples in tests/fixtures/imports.json.
// @ts-check

import { bytesToKey, encode, keyToBytes, showKey } from "./format.js";
import { jsonError, objectMembers } from "./json.js";

/** @typedef {[key: string, value: Uint8Array, deadline?: number]} Entry */
/** @typedef {{ records: Entry[], nulls: string[] }} Parsed */

/** @type {Record<string, string>} */
const MARKS = { "255,254": "utf-16le", "254,255": "utf-16be" };

/** @type {(bytes: Uint8Array) => string} */
function decodeFile(bytes) {
  try {
    return new TextDecoder(MARKS[bytes.subarray(0, 2).join()] ?? "utf-8", { fatal: true }).decode(bytes);
  } catch {
    throw new Error("the file is neither UTF-8 nor UTF-16 with a byte order mark: save the text as UTF-8");
  }
}

/** @type {(text: string) => Uint8Array} */
function exactText(text) {
  if (/\p{Surrogate}/u.test(text)) throw new Error("a string has half of a surrogate pair");
  return encode(text);
}

/**
 * The text of a string, or else the JSON itself.
 * @type {(json: string) => Uint8Array}
 */
const storedValue = (json) => exactText(json.startsWith('"') ? JSON.parse(json) : json);

/** @type {(source: string) => boolean} */
const isObject = (source) => source.trimStart().startsWith("{") && !jsonError(source);

/**
 * Returns the JSON of each of these fields. A null counts as absent.
 * @type {(source: string, names: string[]) => (string | undefined)[]}
 */
function fields(source, names) {
  if (!isObject(source)) throw new Error(jsonError(source)?.replace(/^line 1: /, "") ?? "expected an object");
  const members = objectMembers(source);
  return names.map((name) => {
    const found = members.filter(([other]) => other === name);
    if (found.length > 1) throw new Error(`duplicate field "${name}"`);
    return found[0]?.[1] === "null" ? undefined : found[0]?.[1];
  });
}

/** @type {(name: string, json?: string, base64?: string) => Uint8Array} */
function eitherField(name, json, base64) {
  if (json && !base64 && (name === "value" || json.startsWith('"'))) return storedValue(json);
  if (json || !base64?.startsWith('"')) throw new Error(`a line needs either "${name}" or "${name}64", and not null`);
  const text = JSON.parse(base64);
  // `atob` alone also accepts spaces, and missing padding.
  if (btoa(atob(text)) !== text) throw new Error(`"${name}64" is not valid base64`);
  return keyToBytes(atob(text));
}

/** @type {(json?: string) => number} */
function parseDeadline(json = "") {
  // Without a zone, the time would be read in that of the browser. `Date.parse` accepts February 30.
  const [, time, seconds] = /^"((\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d)(?:\.\d+)?(?:Z|\+00:00))"$/.exec(json) ?? [];
  const deadline = Date.parse(time);
  if (deadline >= 0 && new Date(deadline).toISOString().startsWith(seconds)) return deadline;
  throw new Error('"at" is not a time in UTC, such as 2027-01-21T08:30:00Z');
}

/** @type {(line: string) => Entry} */
function parseLine(line) {
  const [key, key64, value, value64, expiring] = fields(line, ["key", "key64", "value", "value64", "expiring"]);
  const name = bytesToKey(eitherField("key", key, key64));
  if (!expiring?.startsWith("{")) return [name, eitherField("value", value, value64)];
  if (value || value64) throw new Error('the value of a key with a TTL belongs inside "expiring"');
  const [at, inner, inner64] = fields(expiring, ["at", "value", "value64"]);
  return [name, eitherField("value", inner, inner64), parseDeadline(at)];
}

/** @type {(source: string) => Parsed} */
function parseLines(source) {
  const records = source.split("\n").flatMap((line, at) => {
    try {
      return line.trim() ? [parseLine(line)] : [];
    } catch (error) {
      throw new Error(`line ${at + 1}: ${/** @type {Error} */ (error).message}`);
    }
  });
  return { records, nulls: [] };
}

/** @type {(source: string) => Parsed} */
function parseObject(source) {
  const problem = source.trimStart().startsWith("{")
    ? jsonError(source)
    : "expected JSON Lines or a JSON object; `lograft import` reads more formats";
  if (problem) throw new Error(problem);
  const members = objectMembers(source).map(([name, json]) => [bytesToKey(exactText(name)), json]);
  if (members.some(([key, json]) => !key.includes("/") && json.startsWith("{")))
    throw new Error("the file has nested objects: use `lograft import`");
  return {
    records: members.map(([key, json]) => [key, json === "null" ? new Uint8Array() : storedValue(json)]),
    nulls: members.filter(([, json]) => json === "null").map(([key]) => key),
  };
}

/**
 * Returns the `records`, each a key, a value and perhaps a deadline, and the keys whose values were `nulls`. Throws if
 * any part of the file is invalid.
 * @type {(bytes: Uint8Array) => Parsed}
 */
export function parseFile(bytes) {
  const source = decodeFile(bytes);
  const [first, second] = source.trim().split("\n", 2);
  if (!first) throw new Error("the file is empty");
  const hasKey = () => objectMembers(first).some(([name]) => /^key(64)?$/.test(name));
  const isLines = isObject(first) && (second !== undefined || hasKey());
  const parsed = isLines ? parseLines(source) : parseObject(source);

  const keys = new Set();
  for (const [key] of parsed.records) {
    if (!key) throw new Error("a key is empty");
    if (keys.has(key)) throw new Error(`the file has ${showKey(key)} twice`);
    keys.add(key);
  }
  return parsed;
}
