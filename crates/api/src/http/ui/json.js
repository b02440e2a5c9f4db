// Validates and formats JSON as tokens. `JSON.parse` would round large numbers, reorder keys and drop duplicates.

/** Returns the position after the string that begins at `start`, or -1 if there is no valid one. */
function stringEnd(source, start) {
  for (let at = start + 1; at < source.length && source[at] >= " "; at += 1) {
    if (source[at] === '"') return at + 1;
    if (source[at] !== "\\") continue;
    if (!/^(?:["\\/bfnrt]|u[0-9a-fA-F]{4})/.test(source.slice(at + 1, at + 6))) break;
    at += 1;
  }
  return -1;
}

/** Yields the `text` and position (`at`) of all tokens. Values and names have a `kind`, and whitespace `isSpace`. */
export function* tokens(source) {
  const [other, colon] = [/([ \t\r\n]+)|(-?(?:0|[1-9]\d*)(?:\.\d+)?(?:[eE][+-]?\d+)?)|(true|false|null)|[^]/y, /\s*:/y];
  for (let at = 0, token; at < source.length; at += token.text.length) {
    const end = source[at] === '"' ? stringEnd(source, at) : -1;
    if (end >= 0) {
      colon.lastIndex = end;
      token = { at, text: source.slice(at, end), kind: colon.test(source) ? "name" : "string" };
    } else {
      other.lastIndex = at;
      const [text, space, number, literal] = other.exec(source);
      token = { at, text, kind: number ? "number" : literal && "literal", isSpace: Boolean(space) };
    }
    yield token;
  }
}

const significant = (source) => [...tokens(source)].filter((token) => !token.isSpace);

/** Returns the first syntax error, as "line N: …", or null. */
export function jsonError(source) {
  const closers = [];
  let [state, previous] = ["value", ""];
  for (const { at, text, kind } of [...significant(source), { at: source.trimEnd().length, text: "" }]) {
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

/** Lays out valid JSON with one member on each line. Only whitespace changes. */
export function formatJson(source, indent) {
  let [depth, previous] = [0, ""];
  const layOut = ({ text }) => {
    if (closes(text)) depth -= 1;
    const breaks = previous === "," || opens(previous) !== closes(text);
    const space = breaks ? `\n${indent.repeat(Math.min(depth, 64))}` : previous === ":" ? " " : "";
    if (opens(text)) depth += 1;
    previous = text;
    return space + text;
  };
  return significant(source).map(layOut).join("");
}

/** Returns the members of a valid JSON object: each name, and its value as JSON without whitespace. */
export function objectMembers(source) {
  const members = [];
  let depth = 0;
  for (const { text, kind } of significant(source).slice(1, -1)) {
    if (depth === 0 && kind === "name") members.push([JSON.parse(text), ""]);
    else if (depth > 0 || (text !== ":" && text !== ",")) members.at(-1)[1] += text;
    depth += opens(text) - closes(text);
  }
  return members;
}
