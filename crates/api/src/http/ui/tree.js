// The left pane of the view Keys: a search box and the tree. Only the rows on screen have elements.

import { href, keyHref, poll } from "./api.js";
import { h, icon, patch } from "./dom.js";
import { parseKey, plural, size } from "./format.js";
import { session } from "./session.js";
import { SearchModel, TreeModel, rowId } from "./tree-model.js";
import { outdated, searchBox } from "./widgets.js";

/** Must equal the height of `.tree-row`. */
const ROW_PX = 30;
const OVERSCAN_ROWS = 6;
const POLL_MS = 1500;
const TYPING_PAUSE_MS = 200;

/** Whether only one pane fits. Must match the style sheet. */
const isNarrow = () => matchMedia("(max-width: 760px)").matches;

/** Returns the pane's `element`, `select(key, isFolder)` and `refresh()`. `tools` are shown beside the totals. */
export function createTree(tools, signal) {
  const folders = new TreeModel(session.me.read, signal);
  const [canvas, totals, problem] = [h("div.tree-canvas", { role: "presentation" }), h("span"), h("div")];
  const tree = h(
    "div.tree",
    { role: "tree", "aria-label": "Keys", tabindex: 0, onscroll: render, onkeydown, onfocus: render },
    canvas,
  );
  const search = searchBox("Search key names", startSearch);
  let [model, rows, searching] = [folders, [], null];
  /** The ids of the row that the right pane shows, and of the row that the keyboard is on. */
  let [selected, active] = [null, null];

  const indexOf = (id) => rows.findIndex((row) => row.id === id);
  const firstVisible = () => Math.floor(tree.scrollTop / ROW_PX);
  const endVisible = () => Math.ceil((tree.scrollTop + tree.clientHeight) / ROW_PX);
  const nearScreen = () => rows.slice(Math.max(firstVisible() - OVERSCAN_ROWS, 0), endVisible() + OVERSCAN_ROWS);

  function rowElement(row) {
    const { id, kind, level, isOpen, keys, bytes, lease } = row;
    const name = row.name ?? model.nameOf(row);
    const details = [
      keys !== undefined && plural(keys, "key"),
      bytes !== undefined && size(bytes),
      lease && "has a lease",
    ];
    const attributes = {
      id,
      "data-key": id,
      class: `${kind}${id === active ? " active" : ""}`,
      style: `top: ${row.at * ROW_PX}px; padding-left: ${Math.min(level, 12) * 16 - 10}px`,
      role: "treeitem",
      title: name,
      "aria-label": [name, ...details].filter(Boolean).join(", "),
      "aria-level": level,
      "aria-selected": String(id === selected),
      "aria-expanded": kind === "folder" && String(isOpen),
      onclick: () => activate(row),
    };
    const twisty = h("span.twisty", kind === "folder" && icon("chevron"));
    if (row.key === undefined) return h("div.tree-row", attributes, twisty, h("span.tree-note", name));
    return h(
      "div.tree-row",
      attributes,
      twisty,
      icon(kind === "folder" ? "folder" : "file"),
      h("span.tree-name", name),
      lease && h("span.badge", "lease"),
      keys !== undefined && h("span.tree-count", plural(keys, "key")),
      h("span.tree-size", { title: kind === "folder" && "Names and values" }, bytes !== undefined && size(bytes)),
    );
  }

  function render() {
    const shown = nearScreen();
    for (const { kind, parent } of shown) if (kind === "more" && !parent.loading) parent.extend().then(update);
    const current = rows[indexOf(active)] ?? rows[firstVisible()];
    // Until the user has chosen a row, the keyboard starts at the first one on screen.
    if (document.activeElement === tree && current?.key !== undefined) active = current.id;
    if (current && !shown.includes(current)) shown.splice(current.at < firstVisible() ? 0 : shown.length, 0, current);
    patch(canvas, shown.map(rowElement));
    if (current) tree.setAttribute("aria-activedescendant", current.id);
    else tree.removeAttribute("aria-activedescendant");
  }

  /** Takes the rows from the model again. What is on screen stays in place, even if rows were added above it. */
  function update() {
    if (signal.aborted) return;
    const visible = rows.slice(firstVisible(), endVisible());
    const afterGap = visible[visible.findIndex((row) => row.kind === "earlier" && row.id === active) + 1];
    const anchors = [
      afterGap !== visible[0] && afterGap,
      tree.scrollTop > 0 && [visible.find(({ id }) => id === selected), visible],
    ];
    const scrollTop = tree.scrollTop;
    rows = model.rows();
    rows.forEach((row, at) => (row.at = at));
    canvas.style.height = `${rows.length * ROW_PX}px`;
    const anchor = anchors.flat(2).find((row) => row?.key !== undefined && indexOf(row.id) >= 0);
    const shift = anchor ? indexOf(anchor.id) - anchor.at : 0;
    if (shift) tree.scrollTop = scrollTop + shift * ROW_PX;
    patch(totals, model.summary());
    render();
  }

  function moveTo(at, isCentered = false) {
    const row = rows[Math.min(Math.max(at, 0), rows.length - 1)];
    if (!row) return;
    active = row.id;
    const [highest, lowest] = [row.at * ROW_PX, (row.at + 1) * ROW_PX - tree.clientHeight];
    if (tree.scrollTop > highest || tree.scrollTop < lowest) {
      tree.scrollTop = isCentered ? (highest + lowest) / 2 : Math.min(Math.max(tree.scrollTop, lowest), highest);
    }
    render();
  }

  function toggle(row) {
    folders.toggle(row.key);
    update();
  }

  function activate(row) {
    active = row.id;
    if (row.kind === "earlier") row.parent.extend(true).then(update);
    if (row.kind === "key") location.hash = keyHref("keys", row.key);
    if (row.kind !== "folder") return render();
    // The first click on an open folder only selects it.
    if (isNarrow() || !row.isOpen || row.id === selected) toggle(row);
    if (!isNarrow()) location.hash = href("keys", row.key, { prefix: !row.key.endsWith("/") });
  }

  function onkeydown(event) {
    if (event.ctrlKey || event.metaKey || event.altKey) return;
    const row = rows[indexOf(active)] ?? rows[firstVisible()];
    const pageRows = endVisible() - firstVisible() - 2;
    const action = {
      ArrowDown: () => moveTo(row.at + 1),
      ArrowUp: () => moveTo(row.at - 1),
      PageDown: () => moveTo(row.at + pageRows),
      PageUp: () => moveTo(row.at - pageRows),
      Home: () => moveTo(0),
      End: () => moveTo(rows.length - 1),
      ArrowRight: () => row.kind === "folder" && (row.isOpen ? moveTo(row.at + 1) : toggle(row)),
      ArrowLeft: () =>
        row.isOpen ? toggle(row) : row.level > 1 && moveTo(indexOf(rowId("folder", row.parent.prefix))),
      Enter: () => activate(row),
      " ": () => activate(row),
    }[event.key];
    if (action && row) {
      event.preventDefault();
      active = row.id;
      action();
    } else if (event.key.length === 1) {
      search.input.focus();
    }
  }

  function startSearch() {
    searching?.abort();
    searching = new AbortController();
    const [text, running] = [parseKey(search.input.value), AbortSignal.any([signal, searching.signal])];
    const begin = () => {
      if (running.aborted) return;
      model = text ? new SearchModel(session.me.read, text, running, () => running.aborted || update()) : folders;
      tree.scrollTop = 0;
      update();
      if (!text) moveTo(indexOf(selected), true);
    };
    setTimeout(begin, text ? TYPING_PAUSE_MS : 0);
  }

  async function select(key, isFolder) {
    const id = rowId(isFolder ? "folder" : "key", key);
    if (id === selected) return;
    selected = id;
    // The poll reports errors.
    await folders.reveal(key, isFolder).catch(() => {});
    update();
    if (selected === id && indexOf(id) >= 0) moveTo(indexOf(id), true);
  }

  async function reload() {
    if (model === folders) await folders.refresh(nearScreen());
    patch(problem);
    update();
  }

  search.input.onkeydown = (event) => {
    if (event.key === "ArrowDown") tree.focus();
    if (event.key === "Enter") startSearch();
  };
  const refresh = poll(signal, POLL_MS, reload, (error) => patch(problem, outdated("The list is", error)));
  const resizes = new ResizeObserver(update);
  resizes.observe(tree);
  signal.addEventListener("abort", () => resizes.disconnect());
  const element = h(
    "section.browser.card",
    { "aria-label": "Key browser" },
    search,
    h("div.browser-bar", totals, tools),
    problem,
    tree,
  );
  return { element, select, refresh };
}
