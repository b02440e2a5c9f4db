// The view Keys: the tree on the left, and a folder, a key or a new key on the right.
//
// A path that is empty or ends with a slash is a folder. The parameters `key` and `prefix` override that. With `new`,
// the pane creates a key in the folder, and with `duplicate`, a copy of the key. A folder shows its `settings`,
// its `changes` or its `sizes`: by default the first, unless it is too large for that.

import { href } from "./api.js";
import { h, icon } from "./dom.js";
import { folderPane } from "./folder.js";
import { parentOf } from "./format.js";
import { keyPane, newKeyPane } from "./key.js";
import { session } from "./session.js";
import { createTree } from "./tree.js";

export function keysView(root, route, signal) {
  const newKey = h("a.button.small", icon("plus"), "New key");
  const sizes = h("a.button.small.quiet", "Largest");
  const tree = createTree(h("div.actions", sizes, session.me.write.length > 0 && newKey), signal);
  sizes.href = href("keys", session.me.read[0], { prefix: true, sizes: true });
  const split = h("div.split", tree.element, h("div"));
  root.append(h("h1.unseen", "Keys"), split);
  let [closer, pane] = [null, null];

  function update({ key, query }) {
    closer?.abort();
    closer = new AbortController();
    const isFolder = !key || query.has("prefix") || (key.endsWith("/") && !query.has("key"));
    const element = h("section.pane.card", { "aria-label": "Details" });
    split.lastChild.replaceWith(element);
    split.classList.toggle("has-selection", Boolean(key) || query.has("new") || query.has("sizes"));
    newKey.href = href("keys", isFolder ? key : parentOf(key), { new: true });
    const context = { element, changed: tree.refresh, signal: AbortSignal.any([signal, closer.signal]) };
    if (query.has("new") || query.has("duplicate")) pane = newKeyPane(key, query.has("duplicate"), context);
    else pane = isFolder ? folderPane(key, query, context) : keyPane(key, context);
    tree.select(key, isFolder);
  }

  update(route);
  return { update, isDirty: () => pane?.isDirty() };
}
