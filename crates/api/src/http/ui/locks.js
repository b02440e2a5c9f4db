// The view Locks and leases.

import { get, href, poll, send } from "./api.js";
import { h, icon, patch } from "./dom.js";
import { count, keyOf, plural, showKey, timeLeft, ttl, valueOf } from "./format.js";
import { canRead } from "./session.js";
import {
  button,
  card,
  empty,
  facts,
  failed,
  heading,
  loading,
  notice,
  openDialog,
  outdated,
  searchBox,
  table,
  time,
  toast,
} from "./widgets.js";

const POLL_MS = 2000;
const ROWS = 20;
/** How many of the server's pages a list loads at first, and with each "Load more". */
const PAGES = 5;
const MAX_WAITERS = 5;
const MAX_VALUE_CHARS = 40;

const leaseHref = (id) => href("locks", "", { lease: id });

/**
 * A card with a live table, which is searched and paged in the browser. `load(after)` returns a page of the server's
 * list as `{ items, more }`. An item has a `key` to continue after, and the `text` to search and sort by.
 */
function pagedList({ noun, title, columns, load, cells, none, enrich }, signal) {
  const [body, total] = [h("div", loading()), h("span.count")];
  let { items, isPartial, error, page, pages } = { items: null, isPartial: false, error: null, page: 0, pages: PAGES };
  let shown = [];
  const turnTo = (next) => {
    page = next;
    draw();
    refresh();
  };
  const search = searchBox(`Search ${noun}s`, () => turnTo(0));

  function draw() {
    if (!items) return patch(body, error ? failed(error) : loading());
    const words = search.input.value.trim().toLowerCase();
    const matches = items.filter(({ text }) => text.toLowerCase().includes(words));
    const lastPage = Math.max(Math.ceil(matches.length / ROWS) - 1, 0);
    page = Math.min(page, lastPage);
    shown = matches.slice(page * ROWS, (page + 1) * ROWS);
    const pager = (label, symbol, next) =>
      button(icon(symbol), () => turnTo(next), {
        class: "small square",
        "aria-label": `${label} ${noun}s`,
        disabled: next < 0 || next > lastPage,
      });
    const loadMore = () => {
      pages += PAGES;
      refresh();
    };
    patch(total, `${count(items.length)}${isPartial ? "+" : ""}`);
    patch(
      body,
      h("div", outdated("This list is", error)),
      h(
        "div",
        shown.length
          ? table(
              title,
              columns,
              shown.map((item) => ({ key: item.key, cells: cells(item) })),
            )
          : items.length
            ? empty("search", `No ${noun} matches`)
            : none(),
      ),
      (lastPage > 0 || isPartial) &&
        h(
          "div.card-foot",
          h(
            "span",
            isPartial && [
              `There are more ${noun}s, which the search does not cover. `,
              button("Load more", loadMore, { class: "small" }),
            ],
          ),
          h(
            "span",
            `${count(page * ROWS + Math.min(shown.length, 1))}–${count(page * ROWS + shown.length)} of ${plural(matches.length, noun)}`,
          ),
          h("div.actions", pager("Previous", "back", page - 1), pager("Next", "chevron", page + 1)),
        ),
    );
  }

  async function reload() {
    const found = [];
    let more = true;
    for (let loaded = 0; more && loaded < pages; loaded += 1) {
      const next = await load(found.at(-1)?.key);
      found.push(...next.items);
      more = next.more;
    }
    [items, isPartial, error] = [found.sort((a, b) => (a.text < b.text ? -1 : 1)), more, null];
    draw();
    await enrich?.(shown);
    draw();
  }

  const refresh = poll(signal, POLL_MS, reload, (failure) => {
    error = failure;
    draw();
  });
  return { element: card([title, " ", total], { id: `${noun}s` }, search, body), refresh };
}

function lockList(signal) {
  const load = async (start_after) => {
    const { locks, more } = await get("/v1/locks", { start_after }, signal);
    const item = (lock) => {
      const name = showKey(keyOf(lock, "name"));
      // Lograft's clients put the name of the lock before their process id and host.
      const label = ({ lease, lease_name }) => lease_name?.replace(`${name}, `, "") || `Lease ${lease}`;
      const clients = lock.candidates.map((client) => ({ ...client, label: label(client) }));
      const value = new TextDecoder()
        .decode(valueOf(clients[0]))
        .replace(/^lograft-slots=([1-9]\d*)$/, (_, slots) => plural(Number(slots), "slot"));
      return {
        key: keyOf(lock, "name"),
        name,
        value,
        clients,
        count: lock.candidate_count,
        holding: lock.holder_count,
        text: [name, value, ...clients.map((client) => client.label)].join("\n"),
      };
    };
    return { items: locks.map(item), more };
  };
  const cells = ({ name, value, clients, count: candidates, holding }) => {
    const [holders, waiters] = [clients.slice(0, holding), clients.slice(holding)];
    const link = ({ lease, label }) => h("a", { href: leaseHref(lease) }, label);
    const more = (unlisted) => unlisted > 0 && h("small", `and ${count(unlisted)} more`);
    return [
      h("code.key", name),
      [
        holders.map((holder) => h("div", link(holder), holder.owner && h("small", ` ${holder.owner}`))),
        more(holding - holders.length),
      ],
      value ? h("code", value.length > MAX_VALUE_CHARS ? `${value.slice(0, MAX_VALUE_CHARS)}…` : value) : "–",
      holders[0].since_ms ? time(holders[0].since_ms, true) : "–",
      candidates > holding
        ? [
            h(
              "ol.queue",
              waiters.slice(0, MAX_WAITERS).map((waiter) => h("li", link(waiter))),
            ),
            more(candidates - holding - Math.min(waiters.length, MAX_WAITERS)),
          ]
        : h("span.soft", "None"),
      holding > 1
        ? h("small", "To revoke, choose a holder")
        : button("Revoke…", () => (location.hash = leaseHref(holders[0].lease)), {
            class: "small quiet danger-text",
            "aria-label": `Revoke the holder of ${name}`,
          }),
    ];
  };
  const none = () =>
    empty(
      "locks",
      canRead("") ? "No lock is held" : "No lock is held among the keys that you may use",
      "Run ",
      h("code", "lograft lock NAME -- COMMAND"),
      " to take one.",
    );
  return pagedList(
    {
      noun: "lock",
      title: "Locks",
      columns: ["Name", "Holder", "Value", ">Age", "Waiters, in order", ">Actions"],
      load,
      cells,
      none,
    },
    signal,
  );
}

function leaseList(signal) {
  /** The remaining TTL of the leases on screen. Only the leader has it, so each takes a request. */
  let leftMs = new Map();
  const load = async (start_after) => {
    const { leases, more } = await get("/v1/leases", { start_after }, signal);
    return {
      items: leases.map((lease) => ({
        ...lease,
        key: lease.id,
        text: [lease.name ?? "\uffff", lease.owner, lease.id].join("\n"),
      })),
      more,
    };
  };
  const enrich = async (shown) => {
    const found = new Map();
    for (const { id } of shown)
      found.set(id, (await get(`/v1/leases/${id}`, {}, signal).catch(unlessExpired))?.left_ms);
    leftMs = found;
  };
  const cells = ({ id, name, owner, keys, ttl_ms, granted_s }) => [
    h("a", { href: leaseHref(id) }, name ?? "Unnamed"),
    h("code.id", id),
    owner ?? "–",
    keys === undefined ? "–" : count(keys),
    leftMs.get(id) === undefined ? "–" : ttl(leftMs.get(id)),
    ttl(ttl_ms),
    granted_s ? time(granted_s * 1000) : "–",
    button("Revoke…", () => (location.hash = leaseHref(id)), {
      class: "small quiet danger-text",
      "aria-label": `Revoke ${name ?? id}`,
    }),
  ];
  const none = () => empty("history", "No leases", "A lease deletes its keys when its holder stops renewing it.");
  const columns = ["Name", "ID", "Owner", ">Keys", ">Time left", ">TTL", ">Granted", ">Actions"];
  return pagedList({ noun: "lease", title: "Leases", columns, load, cells, none, enrich }, signal);
}

function unlessExpired(error) {
  if (error.status !== 404) throw error;
}

/** Shows a lease and its keys, and offers to revoke it. */
function leaseDialog(id, revoked) {
  const dialog = openDialog("Lease");
  const read = async () => {
    const { kvs = [], more, ttl_ms, left_ms } = await get(`/v1/leases/${id}`, { keys: true }, dialog.signal);
    const { leases } = await get("/v1/leases", { start_after: BigInt(id) - 1n, limit: 1 }, dialog.signal);
    const lease = leases.find((listed) => listed.id === id) ?? {};
    return { lease, keys: kvs.map((kv) => keyOf(kv)), more, total: more ? lease.keys : kvs.length, ttl_ms, left_ms };
  };
  const content = ({ lease, keys, more, total, ttl_ms, left_ms }, hasChanged = false) => {
    const run = async () => {
      const [latest, listed] = [await read(), new Set(keys)];
      const hasNewKeys = latest.total > total || latest.keys.some((key) => !listed.has(key));
      // The warning comes once, because a lease that keeps getting keys could otherwise never be revoked.
      if (hasNewKeys && !hasChanged) return dialog.show(content(latest, true));
      toast(`Revoked the lease, and deleted ${plural((await send("DELETE", `/v1/leases/${id}`)).deleted, "key")}`);
      revoked();
    };
    const doomed = total === undefined ? `more than ${count(keys.length)} keys` : plural(total, "key");
    return {
      title: lease.name ? `Lease ${lease.name}` : "Lease",
      body: [
        facts("", [
          ["ID", h("code", id)],
          lease.owner && ["Owner", lease.owner],
          ["Time left", timeLeft({ left_ms, ttl_ms })],
        ]),
        hasChanged &&
          notice(
            "warning",
            "The lease has new keys, so it was not revoked. Revoking it now also deletes keys that are added meanwhile.",
          ),
        h("p", `Revoking it deletes ${doomed}. This cannot be undone.`),
        keys.length > 0 &&
          h(
            "ul.key-list",
            keys.map((key) => h("li", showKey(key))),
          ),
        more && h("p.soft", `These are the first ${count(keys.length)}.`),
      ],
      cancel: "Close",
      actions: [{ label: "Revoke lease", tone: "danger", run }],
    };
  };
  dialog.prepare(async () => content(await read()));
  return dialog;
}

export function locksView(root, route, signal) {
  const lists = [lockList(signal), leaseList(signal)];
  root.append(heading("Locks and leases"), ...lists.map((list) => list.element));

  function update({ query }) {
    const id = query.get("lease");
    if (!/^[1-9]\d*$/.test(id)) return;
    const [hash, dialog] = [location.hash, leaseDialog(id, () => lists.forEach((list) => list.refresh()))];
    dialog.signal.addEventListener("abort", () => location.hash === hash && location.replace(href("locks")));
  }

  update(route);
  return { update };
}
