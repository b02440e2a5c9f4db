// Compares two values line by line.

import { h } from "./dom.js";
import { decode, hex, plural, sameBytes, size } from "./format.js";

/** Beyond this many differing lines, all lines between the first and the last difference count as replaced. */
const MAX_EDITS = 1000;
/** The same applies beyond this many comparisons, which repetitive lines multiply. */
const MAX_COMPARISONS = 2_000_000;
const CONTEXT_LINES = 3;
const MAX_ROWS = 2000;
const CONTEXT_CHARS = 150;
const MAX_CHANGED_CHARS = 2000;
/** The text that one diff shows. A row counts as `ROW_CHARS` more, for its elements. */
const MAX_SHOWN_CHARS = 200_000;
const ROW_CHARS = 40;

/** Returns a value as text, or null if it is binary: not UTF-8, or with control characters that an editor would hide. */
export function asText(bytes) {
  const text = decode(bytes);
  return text === null || /[\0-\x08\x0e-\x1f]/.test(text) ? null : text;
}

/** Returns each line's `text` and `ending`. The last line has no ending, and may be empty. */
export function splitLines(source) {
  const parts = source.split(/(\r\n|\r|\n)/);
  return Array.from({ length: (parts.length + 1) / 2 }, (_, at) => ({
    text: parts[2 * at],
    ending: parts[2 * at + 1] ?? "",
  }));
}

export const endingName = (ending) => ({ "\n": "LF", "\r\n": "CRLF", "\r": "CR", "": "no line ending" })[ending];

/** Myers' algorithm ("An O(ND) Difference Algorithm and Its Variations"). Returns the edits, or null if there are too many. */
function shortestEdits(a, b) {
  // For each number of edits: the furthest position in `a` on each diagonal, and the path to it.
  let paths = [{ x: 0, edit: null }];
  let comparisons = 0;
  for (let edits = 0; edits <= MAX_EDITS; edits += 1) {
    const previous = paths;
    paths = [];
    for (let at = 0; at <= edits; at += 1) {
      const [below, above, diagonal] = [previous[at - 1], previous[at], 2 * at - edits];
      const adds = !below || (above && above.x > below.x);
      const from = adds ? above : below;
      let x = from.x + (adds ? 0 : 1);
      const edit = edits === 0 ? null : { a: from.x, b: x - diagonal - (adds ? 1 : 0), adds, earlier: from.edit };
      while (x < a.length && x - diagonal < b.length && a[x] === b[x - diagonal]) x += 1;
      comparisons += x - from.x;
      if (comparisons > MAX_COMPARISONS) return null;
      if (x >= a.length && x - diagonal >= b.length) {
        const list = [];
        for (let step = edit; step; step = step.earlier) list.push(step);
        return list.reverse();
      }
      paths.push({ x, edit });
    }
  }
  return null;
}

/** Returns how many items two lists or strings have in common at their start, and then at their end. */
function commonEnds(a, b) {
  const shorter = Math.min(a.length, b.length);
  let [head, tail] = [0, 0];
  while (head < shorter && a[head] === b[head]) head += 1;
  while (head + tail < shorter && a.at(-1 - tail) === b.at(-1 - tail)) tail += 1;
  return [head, tail];
}

/** Returns the hunks that turn `before` into `after`: at `a`, `removed` lines are replaced by `added` lines from `b`. */
export function diffLines(before, after) {
  const [head, tail] = commonEnds(before, after);
  const [a, b] = [before, after].map((lines) => lines.slice(head, lines.length - tail));
  const edits = shortestEdits(a, b);
  if (!edits) return [{ a: head, b: head, removed: a.length, added: b.length }];
  const hunks = [];
  for (const edit of edits) {
    const last = hunks.at(-1);
    if (!last || last.a + last.removed !== head + edit.a)
      hunks.push({ a: head + edit.a, b: head + edit.b, removed: 0, added: 0 });
    hunks.at(-1)[edit.adds ? "added" : "removed"] += 1;
  }
  return hunks;
}

/** Returns the rows of a diff, each with a `kind` of "same", "removed", "added" or "gap". */
function diffRows(beforeText, afterText) {
  const [before, after] = [beforeText, afterText].map((text) =>
    splitLines(text).filter((line) => line.text || line.ending),
  );
  const endings = (lines) =>
    String([[...new Set(lines.map(({ ending }) => ending).filter(Boolean))].sort(), !lines.at(-1)?.ending]);
  const marksEndings = before.length > 0 && after.length > 0 && endings(before) !== endings(after);
  const [rows, whole] = [[], (lines) => lines.map(({ text, ending }) => text + ending)];
  const add = (kind, lines, from, to, counterparts = []) => {
    for (let at = from; at < Math.min(to, from + MAX_ROWS); at += 1) {
      const mark = marksEndings && kind !== "same" && endingName(lines[at].ending);
      rows.push({ kind, number: at + 1, text: lines[at].text, other: counterparts[at - from]?.text, mark });
    }
    if (to > from + MAX_ROWS) rows.push({ kind: "gap", text: `${plural(to - from - MAX_ROWS, "more line")} ${kind}` });
  };
  let shown = 0;
  const addSame = (to, leading, trailing) => {
    const hidden = to - shown - leading - trailing;
    if (hidden <= 1) return add("same", after, shown, to);
    add("same", after, shown, shown + leading);
    rows.push({ kind: "gap", text: plural(hidden, "unchanged line") });
    add("same", after, to - trailing, to);
  };
  diffLines(whole(before), whole(after)).forEach(({ a, b, removed, added }, at) => {
    addSame(b, at ? CONTEXT_LINES : 0, CONTEXT_LINES);
    add("removed", before, a, a + removed, after.slice(b, b + added));
    add("added", after, b, b + added, before.slice(a, a + removed));
    shown = b + added;
  });
  addSame(after.length, CONTEXT_LINES, 0);
  return rows;
}

/** Shortens text that has not changed. */
function elide(text) {
  if (text.length <= 3 * CONTEXT_CHARS) return text;
  const gap = h("span.diff-mark", plural(text.length - 2 * CONTEXT_CHARS, "unchanged character"));
  return [text.slice(0, CONTEXT_CHARS), gap, text.slice(-CONTEXT_CHARS)];
}

/** Shortens text that has changed. */
function clip(text) {
  if (text.length <= MAX_CHANGED_CHARS) return text;
  const gap = h("span.diff-mark", plural(text.length - MAX_CHANGED_CHARS, "more character"));
  return [text.slice(0, MAX_CHANGED_CHARS), gap];
}

/** Marks the part of a line that differs from the line that it replaces, or that replaces it. */
function markChange(text, other) {
  const [head, tail] = commonEnds(text, other);
  // Do not split a surrogate pair.
  const start = head - (text.codePointAt(head - 1) > 0xffff ? 1 : 0);
  const end = text.length - tail + (text.codePointAt(text.length - tail - 1) > 0xffff ? 1 : 0);
  return [elide(text.slice(0, start)), h("mark", clip(text.slice(start, end))), elide(text.slice(end))];
}

function rowElement({ kind, number, text, other, mark }) {
  if (kind === "gap") return h("div.diff-gap", text);
  const content = kind === "same" ? elide(text) : other === undefined ? clip(text) : markChange(text, other);
  const tag = { same: "span", removed: "del", added: "ins" }[kind];
  return h(
    "div.diff-line",
    { class: kind },
    h("span.diff-number", number),
    h(`${tag}.diff-text`, content, mark && h("span.diff-mark", mark)),
  );
}

function compare(before, after) {
  if (sameBytes(before, after))
    return [{ kind: "gap", text: before.length ? "The value is the same" : "The value is empty" }];
  const texts = [asText(before), asText(after)];
  if (!texts.includes(null)) return diffRows(...texts);
  const start = (bytes) =>
    [...bytes.subarray(0, 16)].map((byte) => hex(byte)).join(" ") + (bytes.length > 16 ? " …" : "");
  const summary = (kind, bytes, text) =>
    bytes.length > 0 && { kind, text: `${text === null ? "Binary" : "Text"}, ${size(bytes.length)}: ${start(bytes)}` };
  return [summary("removed", before, texts[0]), summary("added", after, texts[1])].filter(Boolean);
}

function rowElements(rows, share = 1) {
  const elements = [];
  let chars = 0;
  for (const row of rows) {
    if (chars > share * MAX_SHOWN_CHARS)
      return [elements, h("div.diff-gap", "The rest of the difference is too long to show")];
    elements.push(rowElement(row));
    chars += ROW_CHARS + elements.at(-1).textContent.length;
  }
  return elements;
}

/** Diffs that appear together each get a `share` of the size limit. */
export const diffView = (before, after, share) => h("div.diff", rowElements(compare(before, after), share));

/** Shows two versions next to each other, with the lines in which they differ marked. */
export function sideBySide(leftTitle, left, rightTitle, right) {
  const rows = compare(left, right);
  const side = (title, without) =>
    h("div", h("h3", title), h("div.diff", rowElements(rows.filter(({ kind }) => kind !== without))));
  return h("div.versions", side(leftTitle, "added"), side(rightTitle, "removed"));
}
