// The rows of the key tree and of a search.
//
// Only a window of each open folder is loaded. It grows as the user scrolls, and a refresh reads only the part on
// screen, so the cost does not depend on the number of keys.
//
// A row has an `id`, a `level` from 1, and a `kind`: "key" or "folder" with the fields of an entry, or "earlier",
// "more" or "message", which stand for the rest of their `parent` folder.

import { get } from "./api.js";
import { count, keyOf, percentEncode, plural, sentence, showKey, size } from "./format.js";

const PAGE = 200;
const MAX_WINDOW = 5000;
/** A refresh reads this many entries more than are on screen, to find new ones. */
const SPARE = 30;
const MAX_MATCHES = 1000;
/** Each level takes a request. Deeper folders are opened by hand. */
const MAX_REVEALED_LEVELS = 32;

export const rowId = (kind, key) => `${kind}:${percentEncode(key)}`;

function toEntry(entry) {
  const [key, kind] = [keyOf(entry), entry.keys ? "folder" : "key"];
  return { id: rowId(kind, key), kind, key, keys: entry.keys, bytes: entry.size_bytes, lease: entry.lease };
}

/** An open folder, with consecutive `entries` in key order. */
class Folder {
  entries = [];
  hasEarlier = false;
  hasMore = true;
  loading = null;
  error = null;

  constructor(prefix, signal) {
    Object.assign(this, { prefix, signal });
  }

  /** Reads a page, and replaces the entries in the range that it covers. */
  async read({ start, start_after, reverse = false, limit = PAGE }) {
    const page = await get("/v1/tree", { prefix: this.prefix, start, start_after, reverse, limit }, this.signal);
    const found = page.entries.map(toEntry);
    const follows = (key, other) => (reverse ? key < other : key > other);
    const isBefore = ({ key }) =>
      start === undefined ? start_after !== undefined && !follows(key, start_after) : follows(start, key);
    const old = reverse ? this.entries.toReversed() : this.entries;
    // If the page ends with a new entry, any number of unknown ones may follow, so the window ends there.
    const last = page.more ? old.findIndex(({ key }) => key === found.at(-1).key) : -1;
    const after = last < 0 ? [] : old.slice(last + 1);
    const entries = [...old.filter(isBefore), ...found, ...after];
    const [behind, ahead] = reverse ? ["hasMore", "hasEarlier"] : ["hasEarlier", "hasMore"];
    if (!after.length) this[ahead] = page.more;
    if (entries.length > MAX_WINDOW && !after.length) {
      entries.splice(0, entries.length - MAX_WINDOW);
      this[behind] = true;
    }
    Object.assign(this, {
      entries: reverse ? entries.reverse() : entries,
      error: null,
      total: { keys: page.keys, bytes: page.size_bytes },
    });
  }

  /** Loads the next page at one end of the window. */
  extend(reverse = false) {
    this.loading ??= this.read({ start_after: this.entries.at(reverse ? 0 : -1)?.key, reverse })
      .catch((error) => (this.error = error))
      .finally(() => (this.loading = null));
    return this.loading;
  }

  /** Reads the entries of these rows again. */
  async refresh(rows) {
    await this.loading;
    const isAtTop = !this.hasEarlier && (!rows.length || rows[0].key === this.entries[0]?.key);
    return this.read({ start: isAtTop ? undefined : (rows[0] ?? this.entries[0])?.key, limit: rows.length + SPARE });
  }

  covers(key) {
    return (!this.hasEarlier || key >= this.entries[0]?.key) && (!this.hasMore || key <= this.entries.at(-1)?.key);
  }
}

/** The keys and folders below `prefixes`, which are those that the user may read. */
export class TreeModel {
  #open = new Map();
  #totals = new Map();

  constructor(prefixes, signal) {
    Object.assign(this, { prefixes, signal });
    if (prefixes.length === 1) this.toggle(prefixes[0]);
  }

  toggle(prefix) {
    if (!this.#open.delete(prefix)) this.#open.set(prefix, new Folder(prefix, this.signal));
  }

  rows() {
    const rows = [];
    const addFolder = (entry, level, parent) => {
      const folder = this.#open.get(entry.key);
      rows.push({ ...entry, level, parent, isOpen: Boolean(folder) });
      if (folder) addChildren(folder, level + 1);
    };
    const addChildren = (parent, level) => {
      const special = (kind, name) => rows.push({ id: rowId(kind, parent.prefix), kind, name, level, parent });
      if (parent.hasEarlier) special("earlier", "Show earlier keys");
      for (const entry of parent.entries) {
        if (entry.kind === "folder") addFolder(entry, level, parent);
        else rows.push({ ...entry, level, parent });
      }
      if (parent.error) special("message", sentence(parent.error.message));
      else if (parent.hasMore) special("more", "Loading…");
      else if (!parent.entries.length) special("message", "No keys");
    };
    for (const key of this.prefixes) {
      if (key) addFolder({ id: rowId("folder", key), kind: "folder", key, ...this.#totals.get(key) }, 1, null);
      else addChildren(this.#open.get(key), 1);
    }
    return rows;
  }

  nameOf({ key, kind, parent }) {
    if (!parent) return showKey(key) + (key.endsWith("/") ? "" : "*");
    const name = key.slice(parent.prefix.lastIndexOf("/") + 1);
    return kind === "key" && !name ? "(same name as the folder)" : showKey(name);
  }

  summary() {
    const totals = [...this.#totals.values()];
    const sum = (field) => totals.reduce((all, total) => all + total[field], 0);
    return totals.length === this.prefixes.length ? `${plural(sum("keys"), "key")} · ${size(sum("bytes"))}` : "";
  }

  /** Reads the totals and the rows on screen again. */
  async refresh(visible) {
    const byFolder = Map.groupBy(
      visible.filter(({ parent }) => parent),
      ({ parent }) => parent,
    );
    for (const [folder, rows] of byFolder) await folder.refresh(rows.filter(({ key }) => key !== undefined));
    for (const prefix of this.prefixes) {
      const folder = this.#open.get(prefix);
      const page = byFolder.has(folder) ? null : await get("/v1/tree", { prefix, limit: 1 }, this.signal);
      this.#totals.set(prefix, page ? { keys: page.keys, bytes: page.size_bytes } : folder.total);
    }
  }

  /** Opens the folders that lead to a key or a folder, and loads the part of each that has it. */
  async reveal(key, isFolder) {
    let prefix = this.prefixes.find((readable) => key.startsWith(readable));
    for (let level = 0; level < MAX_REVEALED_LEVELS; level += 1) {
      if (prefix === undefined || (isFolder && prefix === key)) return;
      const slash = key.indexOf("/", prefix.length);
      const child = slash < 0 ? key : key.slice(0, slash + 1);
      if (!this.#open.has(prefix)) this.toggle(prefix);
      let folder = this.#open.get(prefix);
      if (!folder.entries.length) await folder.extend();
      if (!folder.covers(child)) {
        folder = new Folder(prefix, this.signal);
        await folder.read({ start_after: child, reverse: true });
        await folder.read({ start: child });
        this.#open.set(prefix, folder);
      }
      prefix = slash < 0 ? undefined : child;
    }
  }
}

/** The keys below `prefixes` whose name contains `text`. The result is not live, because a search reads every name. */
export class SearchModel {
  #entries = [];
  #state = "running";

  constructor(prefixes, text, signal, changed) {
    this.#run(prefixes, text, signal, changed)
      .catch((error) => (this.#state = error))
      .then(changed);
  }

  async #run(prefixes, text, signal, changed) {
    for (const prefix of prefixes) {
      for (let page; page?.more !== false; changed()) {
        const limit = MAX_MATCHES - this.#entries.length;
        if (limit === 0) return (this.#state = "full");
        page = await get("/v1/search", { text, prefix, start_after: page && keyOf(page, "last_key"), limit }, signal);
        this.#entries.push(...page.entries.map(toEntry));
      }
    }
    this.#state = "done";
  }

  rows() {
    const rows = this.#entries.map((entry) => ({ ...entry, level: 1 }));
    const name =
      this.#state instanceof Error
        ? sentence(this.#state.message)
        : this.#state === "done" && !rows.length && "No key name contains this text";
    return name ? [...rows, { id: "search-message", kind: "message", name, level: 1 }] : rows;
  }

  nameOf({ key }) {
    return showKey(key);
  }

  summary() {
    const found = this.#entries.length;
    if (this.#state === "full") return `The first ${count(found)} matches`;
    return this.#state === "running" ? `Searching… ${count(found)} so far` : plural(found, "match", "matches");
  }
}
