// @ts-check
// The rows of the table of settings: the keys of a folder, those that its schema names, and their overrides.

import { ApiError, describe, get } from "./api.js";
import { asText } from "./diff.js";
import { count, decode, keyOf, keyToBytes, size, textToKey, valueOf as valueIn } from "./format.js";
import { now, session } from "./session.js";

/** A folder is held in the browser's memory. One with a schema is always smaller. */
const MAX_KEYS = 25_000;
const MAX_BYTES = 16 << 20;

/**
 * @typedef {object} Pair
 * @property {string} key
 * @property {Uint8Array} value
 * @property {string | null} text Null if the value is binary.
 * @property {string} type
 * @property {number} revision
 * @property {boolean} isLeased
 *
 * @typedef {Pair & { folder: string }} Override
 * @typedef {{ key: string, name: string, stored?: Pair, overrides: Override[] }} Row
 * @typedef {{ prefix: string, overrides?: string }} Schema
 * @typedef {{ pairs: Pair[], revision: number }} Listing
 */

/** @param {string} type */
export const kindOf = (type) => type.split(/[?:]/)[0];

/** @param {Pair} pair */
export const isNull = ({ type, text }) => kindOf(type) === "null" && text === "";

/**
 * The parts of a prefix that the user may read.
 * @param {string} prefix
 */
export function readableParts(prefix) {
  /** @type {string[]} */
  const readable = session.me.read;
  return readable.some((own) => prefix.startsWith(own)) ? [prefix] : readable.filter((own) => own.startsWith(prefix));
}

/**
 * Reads the keys with a prefix, in no order. Returns `known` if they have not changed since.
 * @param {string} prefix
 * @param {Listing | undefined} known
 * @param {AbortSignal} signal
 * @returns {Promise<Listing>}
 */
export async function readFolder(prefix, known, signal) {
  const { keys, size_bytes, header } = await get("/v1/tree", { prefix, limit: 1 }, signal);
  if (keys > MAX_KEYS || size_bytes > MAX_BYTES) {
    const message = `a table can have ${count(MAX_KEYS)} keys and ${size(MAX_BYTES)}: choose a smaller folder`;
    throw new ApiError(413, { message, reason: "REQUEST_TOO_LARGE" });
  }
  if (known && known.revision <= header.revision) {
    const written = await readSince(prefix, known.revision, signal);
    const pairs = new Map([...known.pairs, ...written.pairs].map((pair) => [pair.key, pair]));
    // A deletion shows only in the number of keys.
    if (pairs.size === keys) return written.pairs.length ? { ...written, pairs: [...pairs.values()] } : known;
  }
  return readSince(prefix, 0, signal);
}

/**
 * Reads the keys that were written after a revision.
 * @param {string} prefix
 * @param {number} since
 * @param {AbortSignal} signal
 * @returns {Promise<Listing>}
 */
async function readSince(prefix, since, signal) {
  /** @type {Pair[]} */
  const pairs = [];
  for (let revision; ; ) {
    const query = { prefix, min_mod_revision: since + 1, start_after: pairs.at(-1)?.key, large_page: true };
    /** @type {any} */
    const page = await get("/v1/kv", { ...query, revision }, signal);
    for (const kv of page.kvs) {
      const value = valueIn(kv);
      const metadata = { type: kv.type ?? "", revision: kv.mod_revision, isLeased: Boolean(kv.lease) };
      pairs.push({ key: keyOf(kv), value, text: asText(value), ...metadata });
    }
    revision ??= page.header.revision;
    if (!page.more) return { pairs, revision };
  }
}

/**
 * The folders around a name, without their last slash.
 * @param {string} name
 */
const ancestors = (name) => [...name.matchAll(/\//g)].map(({ index }) => name.slice(0, index));

/**
 * Whether an import has stored a null or an empty mapping, which gives way to the settings in it.
 * @param {Pair} pair
 */
const isPlaceholder = (pair) => isNull(pair) || (kindOf(pair.type) === "json" && pair.text === "{}");

export class Settings {
  /** @type {Map<string, Row>} By name, in order. */
  rows = new Map();
  /** The prefix of the overrides, or nothing. */
  overrides = "";
  /** What lies between a folder of overrides and the name of a row. */
  subfolder = "";
  /** Whether the schema names more settings than the node has listed. */
  isCut = false;
  /** The schema, as a text that changes with it. */
  schema = "";
  /** @type {Map<string, number>} When each override with a lease or a TTL ends. */
  deadlines = new Map();
  /** @type {Map<string, Listing>} */
  #listings = new Map();
  /** @type {string[]} */
  #named = [];

  /** @param {string} prefix */
  constructor(prefix) {
    this.prefix = prefix;
  }

  /**
   * @param {boolean} withSchema False without a quorum, which the schemas and the TTLs need.
   * @param {AbortSignal} signal
   */
  async load(withSchema, signal) {
    const isSchemaNew = withSchema && (await this.#loadSchema(signal));
    const listings = new Map();
    for (const prefix of [this.prefix, ...(this.overrides ? readableParts(this.overrides) : [])])
      listings.set(prefix, await readFolder(prefix, this.#listings.get(prefix), signal));
    const hasChanged = isSchemaNew || [...listings].some(([prefix, listing]) => listing !== this.#listings.get(prefix));
    this.#listings = listings;
    if (hasChanged) this.#buildRows();
    if (withSchema) await this.#loadDeadlines(signal);
  }

  /** @param {AbortSignal} signal */
  async #loadSchema(signal) {
    /** @type {{ schemas: Schema[] }} */
    const { schemas } = await get("/v1/schemas", { prefix: this.prefix }, signal);
    const text = JSON.stringify(schemas);
    if (text === this.schema) return false;
    const own = schemas.find(({ prefix }) => this.prefix.startsWith(textToKey(prefix)));
    const folder = own && decode(keyToBytes(this.prefix));
    /** @type {{ names?: string[], more_names?: boolean }} */
    const { names = [], more_names = false } = folder ? await describe({ prefix: folder }, signal) : {};
    this.#named = names.map(textToKey);
    this.isCut = more_names;
    this.overrides = textToKey(own?.overrides ?? "");
    this.subfolder = own ? this.prefix.slice(textToKey(own.prefix).length) : "";
    this.schema = text;
    return true;
  }

  /** @param {AbortSignal} signal */
  async #loadDeadlines(signal) {
    const deadlines = new Map();
    for (const [prefix, { pairs }] of this.#listings) {
      if (prefix === this.prefix || !pairs.some(({ isLeased }) => isLeased)) continue;
      for (let start, more = true; more; ) {
        /** @type {{ keys: { left_ms?: number }[], more: boolean }} */
        const page = await get("/v1/ttls", { prefix, start }, signal);
        for (const listed of page.keys) if (listed.left_ms) deadlines.set(keyOf(listed), now() + listed.left_ms);
        more = page.more;
        start = more ? `${keyOf(page.keys.at(-1))}\0` : undefined;
      }
    }
    this.deadlines = deadlines;
  }

  #buildRows() {
    /** @type {Map<string, Row>} */
    const rows = new Map();
    /** @param {string} name */
    const rowOf = (name) => {
      const row = rows.get(name) ?? { key: this.prefix + name, name, overrides: [] };
      rows.set(name, row);
      return row;
    };
    const [own, ...others] = [...this.#listings.values()];
    for (const pair of own.pairs) rowOf(pair.key.slice(this.prefix.length)).stored = pair;

    // A setting is not missing if a list or a mapping is stored in another form.
    const folders = new Set([...rows.keys()].flatMap(ancestors));
    /** @param {string} name */
    const isValue = (name) => [rows.get(name)?.stored].some((pair) => pair && !isPlaceholder(pair));
    for (const name of this.#named) if (!folders.has(name) && !ancestors(name).some(isValue)) rowOf(name);

    for (const pair of others.flatMap(({ pairs }) => pairs)) {
      const name = this.nameOf(pair.key);
      if (name === undefined) continue;
      const row = rowOf(name);
      const isSame = row.stored?.text === pair.text && (!pair.type || kindOf(pair.type) === kindOf(row.stored.type));
      if (!isSame) row.overrides.push({ ...pair, folder: this.#folderOf(pair.key) });
    }
    for (const { overrides } of rows.values()) overrides.sort((one, other) => (one.key < other.key ? -1 : 1));
    this.rows = new Map([...rows].sort(([one], [other]) => (one < other ? -1 : 1)));
  }

  /** @param {string} key */
  #folderOf(key) {
    return key.slice(this.overrides.length).split("/")[0];
  }

  /**
   * The name of the row to which a key or an override belongs, if it has one.
   * @param {string} key
   */
  nameOf(key) {
    const isOverride = this.overrides && key.startsWith(this.overrides);
    const start = isOverride ? this.overrideKey(this.#folderOf(key), "") : this.prefix;
    return key.startsWith(start) ? key.slice(start.length) : undefined;
  }

  /**
   * @param {string} folder
   * @param {string} name
   */
  overrideKey(folder, name) {
    return `${this.overrides}${folder}/${this.subfolder}${name}`;
  }

  /** All overrides that the user may read, even those that do not differ. */
  allOverrides() {
    const pairs = [...this.#listings.values()].slice(1).flatMap((listing) => listing.pairs);
    return pairs.map((pair) => ({ ...pair, folder: this.#folderOf(pair.key) }));
  }

  /**
   * The placeholders that must be deleted for a row to be set.
   * @param {string} name
   */
  placeholdersAbove(name) {
    const above = ancestors(name).map((folder) => this.rows.get(folder)?.stored);
    return above.flatMap((pair) => (pair && isPlaceholder(pair) ? [pair] : []));
  }
}
