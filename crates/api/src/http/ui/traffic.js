// The view Traffic: the busiest keys, prefixes, users and clients.

import { get, href, keyHref, poll } from "./api.js";
import { h, patch } from "./dom.js";
import { count, keyOf, showKey, size } from "./format.js";
import { card, empty, heading, loading, notice, outdated, segmented, table } from "./widgets.js";

const POLL_MS = 5000;
const KINDS = ["reads", "writes", "events", "queued"];
const ORDERS = { "": "All", reads: "Reads", writes: "Writes", events: "Watch events", queued: "Queued writes" };

function keyLink(row) {
  const key = keyOf(row, "name");
  const link = row.is_prefix ? href("keys", key, { prefix: true }) : keyHref("keys", key);
  return h("a", { href: link }, h("code.key", showKey(key), row.is_prefix && "*"));
}

function rateLimits(limits) {
  const row = ({ user, address, requests_per_s, bytes_per_s, refusals = 0 }) => ({
    cells: [
      user ? `User ${user}` : address,
      requests_per_s ? `${count(requests_per_s)}/s` : "–",
      bytes_per_s ? `${size(bytes_per_s)}/s` : "–",
      count(refusals),
    ],
  });
  const list = table("Rate limits", ["Client", ">Requests", ">Written", ">Refused"], limits.map(row));
  return card("Rate limits", {}, null, list);
}

export function trafficView(root, route, signal) {
  const kind = KINDS.find((one) => one === route.query.get("by"));
  const link = ([by, label]) => [label, href("traffic", "", { by: by || undefined }), by === (kind ?? "")];
  const [problem, lists] = [h("div"), h("div.columns.single", { id: "traffic" }, loading())];
  root.append(
    heading("Traffic", segmented("Order", Object.entries(ORDERS).map(link))),
    h("p.soft", "The last five minutes, on all members. Large counts are estimates. You see the keys that you may read."),
    h("p.soft", "To slow a client down, use ", h("code", "lograft limit set"), "."),
    problem,
    lists,
  );
  const ranking = (title, all, name = (row) => row.name) => {
    const rows = kind ? all.filter((row) => row[kind]).sort((a, b) => b[kind] - a[kind]) : all;
    const source = ({ user, client }) => (user ? `${user} at ${client}` : client);
    const cells = (row) => ({ cells: [name(row), source(row), ...KINDS.map((one) => count(row[one]))] });
    const titles = ["Name", "Mostly from", ">Reads", ">Writes", ">Events", ">Queued"];
    const list = table(title, titles, rows.slice(0, 10).map(cells));
    return card(title, {}, null, rows.length ? list : empty("ok", "None stands out"));
  };
  const load = async () => {
    const { keys, prefixes, users, clients, unreachable, rate_limits } = await get("/v1/top", {}, signal);
    patch(problem, unreachable.length > 0 && notice("warning", `The traffic of ${unreachable.join(", ")} is missing.`));
    patch(
      lists,
      rate_limits?.length > 0 && rateLimits(rate_limits),
      ranking("Keys", keys, keyLink),
      ranking("Prefixes", prefixes, keyLink),
      users.length > 0 && ranking("Users", users),
      ranking("Clients", clients),
    );
  };
  poll(signal, POLL_MS, load, (error) => patch(problem, outdated("This is", error)));
}
