// Colors JSON and YAML.  It changes no character, because the editor shows the result below its textarea.

import { h } from "./dom.js";
import { tokens } from "./json.js";

/** Each color takes an element. Later tokens stay plain. */
const MAX_COLORED_TOKENS = 10_000;

const YAML_LINE = /^(\s*(?:- +)*)(?:("[^"]*"|'[^']*'|[^\s#'"[{][^:#]*)(:(?: +|$)))?([^]*)$/;
const YAML_VALUE = /^("(?:\\.|[^"\\])*"|'[^']*'|[^]*?)((?:^|\s)#[^]*)?$/;

export const isJson = (source) => /^\s*[[{]/.test(source) && !/^\s*\[[a-zA-Z_][^\]",]*\]\s*\n/.test(source);
export const isYaml = (source) => /^(?:#.*\n|\n)*(?:---|- |[\w."'/-]+:\s)/.test(source.slice(0, 4096));

function* yamlTokens(source) {
  /** Lines that are indented by more than this belong to a block scalar. */
  let blockIndent = Infinity;
  for (const line of source.split("\n")) {
    const [, indent, name = "", colon = "", rest] = YAML_LINE.exec(line);
    if (!line.trim() || line.search(/\S/) > blockIndent) {
      yield { text: `${line}\n`, kind: "string" };
      continue;
    }
    const [, value, comment = ""] = YAML_VALUE.exec(rest);
    blockIndent = /^[|>][+-]?\s*$/.test(value) ? indent.length - !name : Infinity;
    const isLiteral = /^(?:true|false|null|~|---)\s*$/.test(value);
    const kind = isLiteral ? "literal" : /^-?\d+(?:\.\d+)?\s*$/.test(value) ? "number" : "string";
    yield* [{ text: indent }, { text: name, kind: "name" }, { text: colon }, { text: value, kind }];
    yield { text: `${comment}\n`, kind: "literal" };
  }
}

/** Returns one element for each line. */
export function highlight(source) {
  const lines = [h("div")];
  const all = isJson(source) ? tokens(source) : isYaml(source) ? yamlTokens(source) : [{ text: source }];
  let plain = "";
  const colored = [];
  for (const token of all) {
    if (colored.length < MAX_COLORED_TOKENS) colored.push(token);
    else plain += token.text;
  }
  for (const { text, kind } of [...colored, { text: plain }]) {
    text.split("\n").forEach((part, at) => {
      if (at) lines.push(h("div"));
      if (part) lines.at(-1).append(kind ? h(`span.token-${kind}`, part) : part);
    });
  }
  return h("div.lines", lines.slice(0, source.split("\n").length));
}
