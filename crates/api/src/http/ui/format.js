// Converts keys, values and numbers to and from text.
//
// Keys and values are arbitrary bytes. In the console, a value is a Uint8Array, and a key is a string with one
// character for each byte, so that it sorts and compares as on the server. Only `showKey` turns a key into text for
// people.

const encoder = new TextEncoder();
const decoder = new TextDecoder("utf-8", { ignoreBOM: true });

export const encode = (text) => encoder.encode(text);

/** Returns the bytes as text, or null if they are not UTF-8. */
export function decode(bytes) {
  // A decoder that throws is too slow for input with thousands of invalid parts.
  const text = decoder.decode(bytes);
  return !text.includes("\ufffd") || sameBytes(encode(text), bytes) ? text : null;
}

export function bytesToKey(bytes) {
  let key = "";
  for (let at = 0; at < bytes.length; at += 8192) key += String.fromCharCode(...bytes.subarray(at, at + 8192));
  return key;
}

export function keyToBytes(key) {
  const bytes = new Uint8Array(key.length);
  for (let at = 0; at < key.length; at += 1) bytes[at] = key.charCodeAt(at);
  return bytes;
}

export const textToKey = (text) => bytesToKey(encode(text));
export const sameBytes = (a, b) => a.length === b.length && a.every((byte, at) => byte === b[at]);

/** Reads a key from a JSON document, which has either the field `name` or `name64`. */
export const keyOf = (document, name = "key") =>
  `${name}64` in document ? atob(document[`${name}64`]) : textToKey(document[name] ?? "");

export const valueOf = (document) =>
  "value64" in document ? keyToBytes(atob(document.value64)) : encode(document.value ?? "");

export const hex = (number, digits = 2) => number.toString(16).padStart(digits, "0");
const escapeBytes = (key, mark) => key.replace(/[^]/g, (byte) => mark + hex(byte.charCodeAt(0)).toUpperCase());
const unescapeByte = (digits) => String.fromCharCode(parseInt(digits, 16));

export const percentEncode = (key) => key.replace(/[^\w.~-]+/g, (bytes) => escapeBytes(bytes, "%"));
export const percentDecode = (text) => textToKey(text).replace(/%([0-9a-f]{2})/gi, (_, digits) => unescapeByte(digits));

const NOT_PLAIN = /[\xc2-\xdf][\x80-\xbf]|[\xe0-\xef][\x80-\xbf]{2}|[\xf0-\xf4][\x80-\xbf]{3}|[^ -[\]-~]/g;

/** Returns a key as text. Invisible characters and bytes that are not UTF-8 become `\xNN`, and a backslash is doubled. */
export const showKey = (key) =>
  key.replace(NOT_PLAIN, (bytes) => {
    if (bytes === "\\") return "\\\\";
    const letter = bytes.length === 1 ? null : decode(keyToBytes(bytes));
    return letter === null || /[\p{C}\p{Z}]/u.test(letter) ? escapeBytes(bytes, "\\x") : letter;
  });

/** Emoji and several scripts need the joiners, and the selectors of emoji style. */
const HIDDEN =
  /(?<![^\p{ASCII}\p{DI}]\ufe0f?)[\u200c\u200d]|(?<![^\p{ASCII}\p{DI}])[\ufe0e\ufe0f]|(?![\t\n\r]|\u200c|\u200d|\ufe0e|\ufe0f)[\p{Cc}\p{DI}\u2028\u2029]/gu;

/** Escapes the characters that are invisible, or change the direction of text. */
export const visible = (text) => text.replace(HIDDEN, (letter) => `\\u{${letter.codePointAt(0).toString(16)}}`);

/** The inverse of `showKey`. */
export const parseKey = (text) =>
  textToKey(text).replace(/\\(?:\\|x([0-9a-fA-F]{2}))/g, (_, digits) => (digits ? unescapeByte(digits) : "\\"));

/** The folder that contains a key or a folder. */
export const parentOf = (key) => key.slice(0, key.slice(0, -1).lastIndexOf("/") + 1);

export const fileName = (key) =>
  showKey(key)
    .replace(/[^\p{L}\p{N}._]+/gu, "-")
    .replace(/^[-.]+|-+$/g, "") || "keys";

export const count = (number) => number.toLocaleString("en-US");
export const plural = (number, one, many = `${one}s`) => `${count(number)} ${number === 1 ? one : many}`;

/** Rounds to about three significant digits. */
const rounded = (number) =>
  number.toLocaleString("en-US", { maximumFractionDigits: number < 10 ? 2 : number < 100 ? 1 : 0 });

export const rate = (perSecond) => `${rounded(perSecond)}/s`;

export function size(bytes) {
  const power = Math.min(Math.floor(Math.log2(Math.max(bytes, 1)) / 10), 4);
  const scaled = bytes / 1024 ** power;
  return `${count(Number(scaled.toFixed(scaled < 100 ? 1 : 0)))} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

export function latency(us) {
  if (us < 1000) return `${Math.round(us)} µs`;
  return us < 1e6 ? `${rounded(us / 1000)} ms` : `${rounded(us / 1e6)} s`;
}

/** Formats a duration in its largest unit. */
export function span(ms) {
  const seconds = Math.max(Math.floor(ms / 1000), 0);
  if (seconds < 120) return `${seconds} s`;
  if (seconds < 7200) return `${Math.floor(seconds / 60)} min`;
  return seconds < 172_800 ? `${Math.floor(seconds / 3600)} h` : `${count(Math.floor(seconds / 86_400))} days`;
}

export const ttl = (ms) => (ms < 1000 ? `${ms} ms` : span(ms));
export const timeLeft = ({ left_ms, ttl_ms }) => `${ttl(left_ms)} of ${ttl(ttl_ms)}`;

/** Parses a duration such as `10m` into milliseconds; 0 if it is empty. */
export function parseDuration(text) {
  const [, number, unit] = /^([1-9]\d*) ?([smhd])$/.exec(text.trim()) ?? [];
  if (text.trim() && !unit) throw new Error("write a duration as 30s, 10m, 2h or 7d");
  return unit ? number * 1000 * { s: 1, m: 60, h: 3600, d: 86_400 }[unit] : 0;
}

export const capitalize = (text) => text.charAt(0).toUpperCase() + text.slice(1);

/** Turns a message of the server into a sentence. A leading member name keeps its case. */
export const sentence = (text) => text.replace(/^[a-z]+\b(?![-.\d])/, capitalize).replace(/[^.?!]$/, "$&.");

export const shellWord = (word) => (/^[\w@%+=:,./-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`);
