// Validates and formats JSON as tokens. `JSON.parse` would round large numbers, reorder keys and drop duplicates.

/** Returns the position of the quote that closes the string at `start`, or else of the first error in it. */
function stringEnd(source, start) {
  let at = start + 1;
  for (; at < source.length && source[at] >= " "; at += 1) {
    if (source[at] === '"') break;
    if (source[at] !== "\\") continue;
    if (!/^(?:["\\/bfnrt]|u[0-9a-fA-F]{4})/.test(source.slice(at + 1, at + 6))) break;
    at += 1;
  }
  return at;
}

/** Yields the `text` and position (`at`) of all tokens. Values and names have a `kind`, and whitespace `isSpace`. */
export function* tokens(source) {
  const [other, colon] = [/([ \t\r\n]+)|(-?(?:0|[1-9]\d*)(?:\.\d+)?(?:[eE][+-]?\d+)?)|(true|false|null)|[^]/y, /\s*:/y];
  // A quote within an invalid string leads to the same error. Scanning from each would take quadratic time.
  let end = 0;
  for (let at = 0, token; at < source.length; at += token.text.length) {
    const isStart = source[at] === '"' && at >= end;
    if (isStart) end = stringEnd(source, at);
    if (isStart && source[end] === '"') {
      colon.lastIndex = end + 1;
      token = { at, text: source.slice(at, end + 1), kind: colon.test(source) ? "name" : "string" };
    } else {
      other.lastIndex = at;
      const [text, space, number, literal] = other.exec(source);
      token = { at, text, kind: number ? "number" : literal && "literal", isSpace: Boolean(space) };
    }
    yield token;
  }
}

/** Yields the tokens other than whitespace, and then an empty one. */
function* significant(source) {
  for (const token of tokens(source)) if (!token.isSpace) yield token;
  yield { at: source.trimEnd().length, text: "" };
}

/** Returns the first syntax error, as "line N: …", or null. */
export function jsonError(source) {
  const closers = [];
  let [state, previous] = ["value", ""];
  for (const { at, text, kind } of significant(source)) {
    const fail = (expected) => `line ${source.slice(0, at).split("\n").length}: expected ${expected}`;
    if (text === closers.at(-1) && (state === "next" || "[{".includes(previous))) {
      closers.pop();
      state = "next";
    } else if (state === "value") {
      if (text === "[" || text === "{") closers.push(text === "[" ? "]" : "}");
      else if (!kind) return fail("a value");
      state = kind ? "next" : text === "[" ? "value" : "name";
    } else if (state === "name") {
      if (!kind || !text.startsWith('"')) return fail("a name in double quotes");
      state = "colon";
    } else if (state === "colon") {
      if (text !== ":") return fail('":"');
      state = "value";
    } else if (!closers.length) {
      return text ? fail("the end") : null;
    } else {
      if (text !== ",") return fail(`"," or "${closers.at(-1)}"`);
      state = closers.at(-1) === "]" ? "value" : "name";
    }
    previous = text;
  }
}

const opens = (text) => text === "[" || text === "{";
const closes = (text) => text === "]" || text === "}";

/** Lays out valid JSON with one member on each line. Only whitespace changes. Stops once it exceeds `maxChars`. */
export function formatJson(source, indent, maxChars) {
  let [depth, previous] = [0, ""];
  const layOut = ({ text }) => {
    if (closes(text)) depth -= 1;
    const breaks = previous === "," || opens(previous) !== closes(text);
    const space = breaks ? `\n${indent.repeat(Math.min(depth, 64))}` : previous === ":" ? " " : "";
    if (opens(text)) depth += 1;
    previous = text;
    return space + text;
  };
  let formatted = "";
  for (const token of significant(source)) {
    formatted += layOut(token);
    if (formatted.length > maxChars) break;
  }
  return formatted;
}

/** Returns the members of a valid JSON object: each name, and its value as JSON without whitespace. */
export function objectMembers(source) {
  const members = [];
  let depth = 0;
  for (const { text, kind } of [...significant(source)].slice(1, -2)) {
    if (depth === 0 && kind === "name") members.push([JSON.parse(text), ""]);
    else if (depth > 0 || (text !== ":" && text !== ",")) members.at(-1)[1] += text;
    depth += opens(text) - closes(text);
  }
  return members;
}
