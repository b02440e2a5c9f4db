// Edits a value without changing any byte that the user did not change.
//
// A textarea turns every line ending into LF, so the original endings and a byte order mark are kept beside it, and put
// back into the draft. Binary values are shown as hex, and replaced by upload. A value that is easier to read in
// another form opens in that form, which is read-only.

import { asText, diffLines, endingName, splitLines } from "./diff.js";
import { download, h, patch } from "./dom.js";
import { encode, hex, sameBytes, size, visible } from "./format.js";
import { highlight, isJson, isYaml } from "./highlight.js";
import { formatJson, jsonError } from "./json.js";
import { decodeKubernetes } from "./kubernetes.js";
import { button, reporting } from "./widgets.js";

const BOM = "\ufeff";
/** Longer texts get neither line numbers nor colors, which would slow down typing. */
const MAX_DECORATED_CHARS = 20_000;
/** Browsers take seconds to lay out some texts beyond these limits, so only their start is shown unless the user asks. */
const MAX_SHOWN_CHARS = 100_000;
const MAX_SHOWN_LINES = 5000;
const MAX_LINE_CHARS = 10_000;
/** Indentation can make deeply nested JSON a hundred times larger. */
const MAX_FORMATTED_CHARS = 2 << 20;
const MAX_HEX_BYTES = 16_384;
/** The largest file that is read at all. The node checks its own, usually lower, limit. */
const MAX_UPLOAD_BYTES = 64 << 20;

/** Returns the start of a text that is cheap to lay out. */
function preview(source) {
  const lines = source.slice(0, MAX_SHOWN_CHARS).split("\n", MAX_SHOWN_LINES);
  const long = lines.findIndex((line) => line.length > MAX_LINE_CHARS);
  if (long >= 0) lines.splice(long, Infinity, lines[long].slice(0, MAX_LINE_CHARS));
  return lines.join("\n");
}

/** Returns `draft` with the line endings of `lines`. A new line gets the most common one. */
function withEndings(draft, lines) {
  const endings = lines.map(({ ending }) => ending);
  const kinds = [...Map.groupBy(endings.filter(Boolean), (ending) => ending)].sort((a, b) => b[1].length - a[1].length);
  const usual = kinds[0]?.[0] ?? "\n";
  if (kinds.length < 2) return draft.replaceAll("\n", usual);
  const edited = draft.split("\n");
  const kept = [];
  let next = 0;
  for (const { a, removed, added } of diffLines(
    lines.map(({ text }) => text),
    edited,
  )) {
    for (; next < a; next += 1) kept.push(endings[next]);
    for (let at = 0; at < added; at += 1) kept.push(at < removed ? endings[a + at] : usual);
    next += removed;
  }
  for (; next < endings.length; next += 1) kept.push(endings[next]);
  return edited.map((text, at) => (at < edited.length - 1 ? text + (kept[at] || usual) : text)).join("");
}

function hexDump(bytes) {
  const rows = [];
  for (let at = 0; at < Math.min(bytes.length, MAX_HEX_BYTES); at += 16) {
    const row = [...bytes.subarray(at, at + 16)];
    const letters = row.map((byte) => (byte >= 32 && byte < 127 ? String.fromCharCode(byte) : "·")).join("");
    rows.push(
      h("span.soft", hex(at, 6)),
      `  ${row
        .map((byte) => hex(byte))
        .join(" ")
        .padEnd(47)}  `,
      h("span.soft", letters),
      "\n",
    );
  }
  return [
    rows,
    bytes.length > MAX_HEX_BYTES &&
      `\nThese are the first ${size(MAX_HEX_BYTES)}. Download the value to see all of it.`,
  ];
}

/** Returns the `element`, an empty container for `actions`, and `load(bytes)`, `value()`, `focus()` and `isDirty()`. */
export function createEditor({ isWritable, fileName, onchange, onsave }) {
  /** The saved bytes; those that the text on screen began as, which differ after an upload; and the draft. */
  let [saved, shown, draft] = [new Uint8Array(), null, new Uint8Array()];
  let isDirty = false;
  /** The easier form of the value, if it has one, and whether that is on screen. */
  let [readable, isReading] = [null, true];
  /** The text of the draft. The textarea gets it only while it is on screen. */
  let draftText = "";
  const colors = h("pre.colors", { "aria-hidden": "true" });
  const reader = h("pre.reader", { tabindex: 0, role: "group", "aria-label": "Formatted value" });
  const input = h("textarea", {
    "aria-label": "Value",
    spellcheck: "false",
    autocapitalize: "off",
    readonly: !isWritable,
  });
  const [text, binary] = [
    h("div.code", colors, input),
    h("pre.hex", { tabindex: 0, role: "group", "aria-label": "Value in hexadecimal" }),
  ];
  const [status, actions] = [h("span.editor-status"), h("div.actions")];

  function setDraft(bytes) {
    draft = bytes;
    isDirty = !sameBytes(draft, saved);
  }

  function decorate() {
    const source = draftText;
    const isLong = preview(source) !== source;
    const problem = isJson(source) && jsonError(source);
    const hasHidden = visible(source) !== source;
    const isDecorated = !isLong && !hasHidden && source.length <= MAX_DECORATED_CHARS;
    text.classList.toggle("colored", isDecorated);
    colors.replaceChildren(isDecorated ? highlight(source) : "");
    const isCompactJson = isJson(source) && !problem && !source.trim().includes("\n");
    readable = isCompactJson
      ? () => formatJson(source, "  ", MAX_SHOWN_CHARS)
      : (isLong || hasHidden) && (() => source);
    const endings = [...new Set(shown.lines.map(({ ending }) => ending).filter(Boolean))].map(endingName).join(" and ");
    const validity =
      isJson(source) &&
      h("span", { class: problem ? "error" : "ok" }, problem ? `Invalid JSON in ${problem}` : "Valid JSON");
    patch(
      status,
      [shown.bom ? "UTF-8 with BOM" : "UTF-8", endings, isYaml(source) && "YAML"].filter(Boolean).join(" · "),
      validity && [" · ", validity],
      hasHidden && [" · ", h("span.error", "Has invisible characters")],
    );
    format.hidden = !isJson(source) || !isWritable;
    format.disabled = Boolean(problem);
    drawMode();
    input.onscroll();
  }

  function drawMode() {
    reader.hidden = !(readable && isReading);
    [text.hidden, binary.hidden] = [!reader.hidden || !shown, !reader.hidden || Boolean(shown)];
    const source = reader.hidden ? "" : visible(readable());
    const start = preview(source);
    if (start === source) reader.replaceChildren(highlight(source));
    else reader.replaceChildren(h("p.soft", "This is the start of a long value. Download it to see all of it."), start);
    // Assigning the same text would move the caret.
    if (!text.hidden && input.value !== draftText) input.value = draftText;
    const labels = shown ? [isWritable ? "Edit" : "Raw", "View formatted"] : ["Hex", "Decoded"];
    [mode.hidden, mode.textContent] = [!readable, labels[Number(reader.hidden)]];
    format.hidden ||= !reader.hidden;
  }

  function toggleMode() {
    isReading = !isReading;
    if (shown) decorate();
    else drawMode();
  }

  function show(bytes) {
    const source = asText(bytes);
    setDraft(bytes);
    if (source === null) {
      const object = decodeKubernetes(bytes);
      [shown, readable, format.hidden] = [null, object && (() => object.text), true];
      binary.replaceChildren(h("span", hexDump(bytes)));
      drawMode();
      return patch(status, `${object?.title ?? "Binary"} · ${size(bytes.length)}`);
    }
    const bom = source.startsWith(BOM) ? BOM : "";
    shown = { bom, lines: splitLines(source.slice(bom.length)) };
    const normalized = shown.lines.map((line) => line.text).join("\n");
    // Another client may replace the value that the user chose to edit.
    if (normalized !== draftText && preview(normalized) !== normalized) isReading = true;
    draftText = normalized;
    decorate();
  }

  input.oninput = () => {
    isReading = false;
    draftText = input.value;
    setDraft(encode(shown.bom + withEndings(input.value, shown.lines)));
    decorate();
    onchange();
  };
  input.onscroll = () => {
    colors.scrollTop = input.scrollTop;
  };

  function reformat() {
    const formatted = formatJson(input.value, "  ", MAX_FORMATTED_CHARS);
    if (formatted.length > MAX_FORMATTED_CHARS) throw new Error("this value is too large to format");
    input.value = formatted + (input.value.endsWith("\n") ? "\n" : "");
    input.oninput();
  }

  async function upload() {
    const [file] = chooser.files;
    if (file.size > MAX_UPLOAD_BYTES)
      throw new Error(`this file has ${size(file.size)}, which is too large for a value`);
    show(new Uint8Array(await file.arrayBuffer()));
    chooser.value = "";
    onchange();
  }

  function onkeydown(event) {
    if (event.key !== "s" || !(event.ctrlKey || event.metaKey)) return;
    event.preventDefault();
    onsave();
  }

  const chooser = h("input", { type: "file", hidden: true, onchange: reporting(upload) });
  const format = button("Format", reformat, { class: "small quiet" });
  const mode = button("Edit", toggleMode, { class: "small" });
  const tools = [
    mode,
    format,
    button("Download", () => download(fileName, [draft]), { class: "small quiet" }),
    isWritable && [button("Upload", () => chooser.click(), { class: "small quiet" }), chooser],
  ];
  return {
    element: h(
      "div.editor",
      { onkeydown },
      reader,
      text,
      binary,
      h("div.editor-bar", status, h("div.actions", tools), actions),
    ),
    actions,
    load(bytes) {
      saved = bytes;
      show(bytes);
    },
    value: () => draft,
    focus: () => [reader, input, binary].find((part) => part.checkVisibility())?.focus(),
    isDirty: () => isDirty,
  };
}
