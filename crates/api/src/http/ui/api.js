// Requests to the node that served the console. URLs are relative, so that a proxy can add a sub-path.
//
// Views poll rather than hold streams open, because a browser allows only six HTTP/1.1 connections for all of its tabs.
// The token is kept until the tab is closed. It is sent in a header rather than a cookie, so other sites cannot use it.

import { bytesToKey, keyOf, percentEncode, textToKey, valueOf } from "./format.js";

const TOKEN = "lograft-token";

/** Longer than the default `--request-timeout`, so that the node's own explanation arrives first. */
const READ_TIMEOUT_MS = 20_000;
const WRITE_TIMEOUT_MS = 60_000;

/** A longer query is sent as the body, because nodes and proxies limit the head of a request. */
const MAX_QUERY_LENGTH = 4096;

export const token = {
  get: () => sessionStorage.getItem(TOKEN),
  set: (value) => sessionStorage.setItem(TOKEN, value),
  clear: () => sessionStorage.removeItem(TOKEN),
};

/** A failed request. `status` is 0 if there was no response. */
export class ApiError extends Error {
  constructor(status, { message, reason }) {
    super(message);
    Object.assign(this, { status, reason });
  }
}

/** The reads that a node can serve from its own state, and those that it cannot serve without a quorum. */
const SERIALIZABLE_READS = /^\/v1\/(kv|tree|usage|search|history)$/;
const QUORUM_READS = /^\/v1\/(locks|leases|ttl|auth|schemas|rollout|history\/status)/;
const KEY_WRITES = /^\/v1\/(kv|txn|apply|import|copy|undo|leases|ttl)/;

/** Aborted while the node reaches no quorum, which ends the reads that wait for one. */
let quorum = new AbortController();

export const hasQuorum = () => !quorum.signal.aborted;

const noQuorum = (effect) => new ApiError(503, { message: `this node cannot reach a quorum, so ${effect}` });

/** Updates `hasQuorum`. The probe needs no permission, and fails much sooner than a read. */
export async function checkQuorum() {
  const signal = AbortSignal.timeout(READ_TIMEOUT_MS);
  const response = await fetch("../readyz/linearizable_read", { signal }).catch(() => null);
  if (!response) return;
  // The status alone could come from a proxy.
  if ((await response.text()).startsWith("[-]linearizable_read")) quorum.abort();
  else if (!hasQuorum()) quorum = new AbortController();
}

/** Encodes query parameters. Strings are keys; undefined and false are left out. */
function queryString(query) {
  const given = Object.entries(query).filter(([, value]) => value !== undefined && value !== false);
  return given.map(([name, value], at) => `${at ? "&" : "?"}${name}=${percentEncode(String(value))}`).join("");
}

/** The console's URL of a view, with a key as its path. A parameter that is true has no value. */
export const href = (view, key = "", query = {}) =>
  `#/${view}${key && `/${percentEncode(key).replaceAll("%2F", "/")}`}${queryString(query).replace(/=true(?=&|$)/g, "")}`;

/** The URL of a single key, even if it looks like a folder. */
export const keyHref = (view, key, query) => href(view, key, { key: key.endsWith("/"), ...query });

/** Sends a request, and returns the successful response. */
export async function request(method, path, { query = {}, body, signal, isRead = method === "GET" } = {}) {
  if (!hasQuorum() && method === "GET" && QUORUM_READS.test(path)) throw noQuorum("this is not available");
  // Once sent, the write would time out with an unknown outcome.
  if (!hasQuorum() && method !== "GET" && KEY_WRITES.test(path)) throw noQuorum("the change was not sent");
  const headers = {};
  if (token.get()) headers.authorization = `Bearer ${token.get()}`;
  const unknown = isRead ? "" : "; the change may or may not have been made";
  let search = queryString(query);
  if (search.length > MAX_QUERY_LENGTH && body === undefined) {
    headers["x-http-method-override"] = method;
    [method, body, search] = ["POST", search.slice(1), ""];
  }
  // Behind a proxy that replaces `Host`, this type shows the node that a POST is not a cross-site form.
  if (method === "POST") headers["content-type"] = "application/json";
  let response;
  try {
    response = await fetch(`..${path}${search}`, { method, headers, body, signal });
  } catch (error) {
    if (error.name === "AbortError") throw error;
    throw new ApiError(0, { message: `the node does not answer${unknown}` });
  }
  if (response.ok) return response;
  const problem = await response.json().catch(() => ({}));
  problem.message ??= `the request failed with HTTP status ${response.status}${unknown}`;
  throw new ApiError(response.status, problem);
}

/** Returns a JSON response. Throws once `signal` is aborted, so that a late response never reaches another view. */
export async function get(path, query, signal) {
  const serializable = !hasQuorum() && SERIALIZABLE_READS.test(path);
  const needsQuorum = hasQuorum() && (SERIALIZABLE_READS.test(path) || QUORUM_READS.test(path));
  const lost = needsQuorum ? quorum.signal : null;
  const ended = AbortSignal.any([signal, lost, AbortSignal.timeout(READ_TIMEOUT_MS)].filter(Boolean));
  try {
    return await (await request("GET", path, { query: { ...query, serializable }, signal: ended })).json();
  } catch (error) {
    if (!lost?.aborted) throw error;
    return await get(path, query, signal);
  } finally {
    signal?.throwIfAborted();
  }
}

export const send = async (method, path, query, body) =>
  (await request(method, path, { query, body, signal: AbortSignal.timeout(WRITE_TIMEOUT_MS) })).json();

/** Returns the response to the dry run of a request with a JSON body. */
export async function rehearse(path, body, signal) {
  const ended = AbortSignal.any([signal, AbortSignal.timeout(READ_TIMEOUT_MS)]);
  return (await request("POST", path, { body: JSON.stringify({ ...body, dry_run: true }), signal: ended })).json();
}

/** Asks what the schemas say about keys. */
export async function describe(query, signal) {
  const ended = AbortSignal.any([signal, AbortSignal.timeout(READ_TIMEOUT_MS)]);
  const body = JSON.stringify({ ...query, serializable: !hasQuorum() });
  return (await request("POST", "/v1/describe", { body, signal: ended, isRead: true })).json();
}

export const txn = (transaction) => send("POST", "/v1/txn", {}, JSON.stringify(transaction));

/** Yields the documents of a response with Server-Sent Events. */
export async function* events(method, path, query, signal) {
  const response = await request(method, path, { query, signal });
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  for (let rest = "", chunk; !(chunk = await reader.read()).done; ) {
    const blocks = (rest + chunk.value).split("\n\n");
    rest = blocks.pop();
    for (const block of blocks) {
      const data = block.split("\n").find((line) => line.startsWith("data: "));
      if (block.startsWith("event: error")) throw new ApiError(500, JSON.parse(data.slice(6)));
      if (data) yield JSON.parse(data.slice(6));
    }
  }
}

/** Returns a key's metadata and value, or null. The key is a parameter, because browsers remove `..` from paths. */
export async function readKey(key, signal, { keysOnly = false } = {}) {
  const [kv] = (await get("/v1/kv", { prefix: key, keys_only: keysOnly, limit: 1 }, signal)).kvs;
  return kv && keyOf(kv) === key ? { ...kv, value: valueOf(kv) } : null;
}

/** A key as the end of a URL's path; null if browsers or proxies may rewrite that into another key. */
export const keyPath = (key) =>
  /(^|\/)\.{0,2}(\/|$)|[\0\\]/.test(key) ? null : percentEncode(key).replaceAll("%2F", "/");

export const isAt = (key, revision) => ({ key64: btoa(key), mod_revision: revision });

/** A transaction that sets a key if its mod_revision is `revision`, which is 0 for a new key. */
const conditionalSet = (key, value, revision, ttl_ms, keep_lease = revision > 0) => ({
  compare: [isAt(key, revision)],
  success: [{ set: { key64: btoa(key), value64: btoa(bytesToKey(value)), keep_lease, ttl_ms } }],
});

/** Executes `conditionalSet`, and returns the new revision, or 0 if the condition did not hold. */
export async function writeKey(key, value, revision, { ttl_ms, keep_lease = revision > 0, message } = {}) {
  // A path is preferred, because the largest values do not fit into a transaction as base64.
  if (!keyPath(key)) {
    const { succeeded, header } = await txn({ ...conditionalSet(key, value, revision, ttl_ms, keep_lease), message });
    return succeeded ? header.revision : 0;
  }
  try {
    const query = { if_mod_revision: revision, keep_lease, ttl_ms, message: message && textToKey(message) };
    return (await send("PUT", `/v1/kv/${keyPath(key)}`, query, value)).header.revision;
  } catch (error) {
    if (error.reason === "CONDITION_FAILED") return 0;
    throw error;
  }
}

export const polling = { isPaused: false };

/**
 * Calls `load` now, and again `intervalMs` after each call has ended, while the tab is visible and until `signal` is
 * aborted. Errors go to `failed`. Returns a function that skips the next pause.
 */
export function poll(signal, intervalMs, load, failed) {
  let [wake, isDue] = [() => {}, false];
  const refresh = () => {
    isDue = true;
    wake();
  };
  document.addEventListener("visibilitychange", refresh, { signal });
  queueMicrotask(async () => {
    for (let isFirst = true; !signal.aborted; isFirst = false) {
      isDue = false;
      if ((isFirst || !document.hidden) && !polling.isPaused) {
        await load().catch((error) => {
          // Any other exception is a bug, and belongs in the browser's log.
          if (!(error instanceof ApiError || error instanceof DOMException)) reportError(error);
          if (!signal.aborted) failed(error);
        });
      }
      if (!isDue) await new Promise((resolve) => setTimeout((wake = resolve), intervalMs));
    }
  });
  return refresh;
}
