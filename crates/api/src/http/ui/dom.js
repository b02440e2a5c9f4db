// Builds and updates elements. All data becomes text nodes or attribute values, and is never parsed as HTML.

import { visible } from "./format.js";

const flatten = (children) =>
  children
    .flat(Infinity)
    .filter((child) => child || child === 0)
    .map((child) => (typeof child === "string" ? visible(child) : child));

function fill(element, classes, rest) {
  const attributes = rest[0]?.constructor === Object ? rest.shift() : {};
  const { class: extra, style, ...others } = attributes;
  if (classes.length || extra) element.setAttribute("class", [...classes, extra].filter(Boolean).join(" "));
  // The content security policy forbids the attribute, but not the property.
  if (style) element.style.cssText = style;
  for (const [name, value] of Object.entries(others)) {
    if (name.startsWith("on")) element[name] = value;
    else if (value !== undefined && value !== false) element.setAttribute(name, value === true ? "" : value);
  }
  for (const child of flatten(rest)) element.append(child);
  return element;
}

/** `h("p.class", { attribute: value }, ...children)`. Attributes are optional, and false children are left out. */
export function h(selector, ...rest) {
  const [tag, ...classes] = selector.split(".");
  return fill(document.createElement(tag), classes, rest);
}

export function svg(selector, ...rest) {
  const [tag, ...classes] = selector.split(".");
  return fill(document.createElementNS("http://www.w3.org/2000/svg", tag), classes, rest);
}

const identity = (node) => node.dataset?.key;

/**
 * Makes the children of `parent` equal to `children`, but keeps the existing elements, and with them focus, selection and
 * hover. Elements are matched by `data-key`, or else by position. Of the event handlers, only `onclick` is updated.
 */
export function patch(parent, ...children) {
  const wanted = flatten(children).map((child) => (child instanceof Node ? child : new Text(child)));
  const keys = new Set(wanted.map(identity));
  const existing = new Map();
  for (const child of [...parent.childNodes]) {
    if (identity(child) === undefined) continue;
    if (keys.has(identity(child))) existing.set(identity(child), child);
    else child.remove();
  }
  let cursor = parent.firstChild;
  for (const next of wanted) {
    const isPositional = identity(next) === undefined && cursor && identity(cursor) === undefined;
    const old = isPositional ? cursor : existing.get(identity(next));
    existing.delete(identity(next));
    if (old && old === cursor) cursor = cursor.nextSibling;
    else parent.insertBefore(old ?? next, cursor);
    if (old) morph(old, next);
  }
  while (cursor) {
    const extra = cursor;
    cursor = cursor.nextSibling;
    extra.remove();
  }
}

function morph(old, next) {
  if (old.nodeName !== next.nodeName) return old.replaceWith(next);
  if (old instanceof Text) {
    if (old.data !== next.data) old.data = next.data;
    return;
  }
  // What the user has expanded stays so.
  if (old instanceof HTMLDetailsElement) next.open = old.open;
  for (const name of old.getAttributeNames()) if (!next.hasAttribute(name)) old.removeAttribute(name);
  for (const { name, value } of next.attributes) {
    if (old.getAttribute(name) === value) continue;
    if (name === "style") old.style.cssText = value;
    else old.setAttribute(name, value);
  }
  old.onclick = next.onclick;
  patch(old, [...next.childNodes]);
}

const RING = "M12 3a9 9 0 1 0 0 18 9 9 0 0 0 0-18";
const ICONS = {
  overview: "M3 12h4l3-8 4 16 3-8h4",
  traffic: "M4 6h16M4 12h11M4 18h6",
  keys: "M8 11a4.5 4.5 0 1 0 0 9 4.5 4.5 0 0 0 0-9M11.3 12.4 20 4M16 8l3 3",
  history: "M4 12a8.5 8.5 0 1 0 2.5-6L4 8.5M4 4v4.5h4.5M12.5 8v4.5l3 2",
  locks: "M5 11h14v9H5zM8 11V8a4 4 0 0 1 8 0v3",
  cluster: "M4 4h16v7H4zM4 13h16v7H4zM7.5 7.5h.01M7.5 16.5h.01",
  folder: "M3 5h6l2 3h10v11H3z",
  file: "M6 3h8l5 5v13H6zM14 3v5h5",
  chevron: "m9 6 6 6-6 6",
  back: "m15 6-6 6 6 6",
  search: "M11 4a7 7 0 1 0 0 14 7 7 0 0 0 0-14M16 16l4.5 4.5",
  plus: "M12 5v14M5 12h14",
  close: "M6 6l12 12M18 6 6 18",
  copy: "M9 9h11v11H9zM5 15H4V4h11v1",
  ok: `${RING}M8 12.5l3 3 5-6`,
  warning: "M12 4 2.5 20h19zM12 10v4.5M12 17.3h.01",
  error: `${RING}M12 7.5V13M12 16.3h.01`,
};

export const icon = (name) =>
  svg("svg.icon", { viewBox: "0 0 24 24", "aria-hidden": "true" }, svg("path", { d: ICONS[name] }));

/** Offers bytes to the user as a file. `parts` is what a Blob takes. */
export function download(name, parts) {
  const url = URL.createObjectURL(new Blob(parts, { type: "application/octet-stream" }));
  h("a", { href: url, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(url), 60_000);
}
