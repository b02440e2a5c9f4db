// The view Overview: the verdict, the members, and the last hour of charts, events and slow requests.

import { describeKeys } from "./access.js";
import { get, href, poll } from "./api.js";
import { createChart } from "./chart.js";
import { h, icon, patch } from "./dom.js";
import { capitalize, count, latency, plural, rate, sentence, size } from "./format.js";
import { endpointsFlag, members, newestStatus, onCluster, session, verdict } from "./session.js";
import {
  badge,
  card,
  command,
  empty,
  facts,
  failed,
  heading,
  loading,
  notice,
  outdated,
  segmented,
  table,
  time,
  withCode,
} from "./widgets.js";

const POLL_MS = 2500;
const HOUR_MS = 3_600_000;
/** Each poll asks again for this much, because the members' clocks may differ. */
const OVERLAP_MS = 30_000;
/** Members that report the same event within this time have seen one event. */
const SAME_EVENT_MS = 10_000;
const MAX_LISTED = 50;
const RANGES = { 5: "5 min", 15: "15 min", 60: "1 hour" };
const STAGES = ["mailbox", "append", "flush", "majority", "apply", "answer"];
const MEMORY_COLORS = {
  data: "series-0",
  history: "series-1",
  records: "series-2",
  buffers: "series-3",
  other: "series-5",
};

const stageOf = (sample, name) => sample?.stages?.find(({ stage }) => stage === name);
const sumRate = (field) => (samples) =>
  samples.reduce((sum, sample) => sum + (sample[field] ?? 0) / (sample.duration_us / 1e6), 0);
const highest = (field) => (samples) => Math.max(0, ...samples.map((sample) => sample[field] ?? 0)) || undefined;
const stageMean = (stage) => (samples) => {
  const leader = samples.find((sample) => stageOf(sample, "majority"));
  // A forwarded write passes the mailbox and the answer stage on its follower.
  return leader && [leader, ...samples].map((sample) => stageOf(sample, stage)).find(Boolean)?.mean_us;
};
const flushP99 = (name) => (samples) =>
  stageOf(
    samples.find((sample) => sample.member === name),
    "flush",
  )?.p99_us;

/** `series(names)` returns pairs of a name and a function of all members' samples at one time. */
const CHARTS = [
  {
    title: "Requests",
    subtitle: "per second, all members",
    format: rate,
    series: () => [
      ["Reads", sumRate("reads")],
      ["Writes", sumRate("writes")],
    ],
  },
  {
    title: "Write latency",
    subtitle: "at the slowest member",
    format: latency,
    series: () => [
      ["p50", highest("write_p50_us")],
      ["p99", highest("write_p99_us")],
    ],
  },
  {
    title: "Time by stage",
    subtitle: "mean",
    format: latency,
    series: () => STAGES.map((stage) => [stage, stageMean(stage)]),
  },
  {
    title: "Flush time",
    subtitle: "p99, by member",
    format: latency,
    series: (names) => names.map((name) => [name, flushP99(name)]),
  },
];

function banner() {
  const { cluster, clusterError } = session;
  if (!cluster) return h("div.card", clusterError ? failed(clusterError) : loading());
  const [{ label, tone }, status] = [verdict(cluster), newestStatus()];
  const titles = {
    Healthy: "The cluster is healthy",
    "Needs attention": `The cluster works, with ${plural(cluster.findings.length, "warning")}`,
    Degraded: "The cluster is degraded, but accepts writes",
    Unhealthy: "The cluster is unhealthy: writes may fail",
  };
  // A finding is a problem, a colon, and the remedy.
  const finding = ({ text }) => {
    const [problem, ...remedy] = text.split(/: (?![^(]*\))/);
    const startsWithName = cluster.nodes.some(({ name }) => text.startsWith(name));
    return h(
      "li",
      h("strong", withCode(startsWithName ? problem : capitalize(problem))),
      h("div", withCode(remedy.join(": "))),
    );
  };
  const summary = [
    cluster.leader ? `${cluster.leader} leads in term ${count(status.header.term)}` : "No leader",
    plural(status.keys, "key"),
    `revision ${count(status.header.revision)}`,
  ];
  return h(
    "div.banner",
    { class: tone },
    icon(tone),
    h("div.banner-text", h("h2", titles[label]), h("p", summary.join(" · "))),
    command(`lograft doctor ${endpointsFlag()}`),
    cluster.findings.length > 0 && h("ul", cluster.findings.map(finding)),
  );
}

const sizeOf = (bytes, limit) => (limit ? `${size(bytes)} of ${size(limit)}` : size(bytes));

/** A stacked bar whose full width is the memory limit. It expands to a legend with the figures. */
function memoryBar(memory) {
  const parts = Object.entries(MEMORY_COLORS).map(([name, color]) => {
    const bytes = memory[`${name}_bytes`];
    const figure = name === "data" ? sizeOf(bytes, memory.data_limit_bytes) : size(bytes);
    return { name: capitalize(name), color, bytes, figure };
  });
  // The parts are estimates, so their sum may exceed the limit.
  const sumBytes = parts.reduce((sum, { bytes }) => sum + bytes, 0);
  const fullBytes = Math.max(memory.limit_bytes, sumBytes, 1);
  const stateBytes = memory.data_bytes + memory.history_bytes + memory.records_bytes;
  const rows = [
    ...parts,
    { name: "Data, history and records", figure: sizeOf(stateBytes, memory.capacity_bytes) },
    { name: "Limit", figure: memory.limit_bytes ? `${size(memory.limit_bytes)} (${memory.limit_source})` : "none" },
  ];

  const segment = ({ color, bytes }) => h("span", { class: color, style: `width: ${(100 * bytes) / fullBytes}%` });
  const row = ({ name, color, figure }) =>
    h("li", color && h("span.swatch", { class: color }), h("span.soft", name), " ", h("b", figure));
  const title = rows.map(({ name, figure }) => `${name}: ${figure}`).join("\n");
  const bar = h("span.memory-bar", parts.map(segment));
  return h(
    "details.memory",
    h("summary", { title }, "Memory", bar, icon("chevron")),
    h("ul", rows.map(row)),
  );
}

function memberCard({ name, status, error, member, role }, sample) {
  const head = h("div.card-head", h("h2", name), badge(role));
  if (!status) return h("section.card.member.unreachable", { "data-key": name }, head, h("p.error", sentence(error)));
  const flushUs = status.p99_us.flush;
  const lag = Math.max(newestStatus().commit_index - status.applied_index, 0);
  const memoryBytes = status.memory?.used_bytes ?? sample?.memory_bytes;
  const numbers = facts("", [
    ["Lag", plural(lag, "entry", "entries")],
    [h("span", { title: "Over the last 30 to 60 seconds" }, "Flush p99"), flushUs ? latency(flushUs) : "idle"],
    [
      "Free disk",
      status.disk_full
        ? h("span.error", "full")
        : sample?.free_disk_bytes === undefined
          ? "–"
          : size(sample.free_disk_bytes),
    ],
    ["Memory", memoryBytes ? size(memoryBytes) : "–"],
  ]);
  const newest = status.backup?.newest_write_ms;
  const backup = newest ? h("p.soft", { title: status.backup.url }, "Newest backed-up write: ", time(newest)) : null;
  const checked = status.backup?.checked_ms;
  const check = newest ? h("p.soft", {}, "Last good check of the backup: ", checked ? time(checked) : "none yet") : null;
  const memory = status.memory ? memoryBar(status.memory) : null;
  const hasPriorities = newestStatus().members.some(({ priority = 1 }) => priority !== 1);
  const priority = hasPriorities && member ? h("p.soft", `Leader priority: ${member.priority}`) : null;
  return h("section.card.member", { "data-key": name }, head, numbers, memory, priority, backup, check);
}

function eventList(events) {
  const lastSeen = new Map();
  const distinct = events.filter(({ text, time_ms, member }) => {
    const last = lastSeen.get(text);
    if (last && last.member !== member && time_ms - last.time_ms < SAME_EVENT_MS) return false;
    return lastSeen.set(text, { time_ms, member });
  });
  if (!distinct.length)
    return empty("ok", "No events in the last hour", "Elections, membership changes and disk problems appear here.");
  const item = ({ time_ms, text, problem }) =>
    h("li", h("span.dot", { class: problem && "warning" }), h("span", text), time(time_ms));
  return h("ol.events", { tabindex: 0, "aria-label": "Events" }, distinct.slice(-MAX_LISTED).reverse().map(item));
}

function slowRequestTable(requests) {
  if (!requests.length)
    return empty(
      "ok",
      "No slow requests in the last hour",
      "Requests that exceed ",
      h("code", "--slow-request"),
      " appear here.",
    );
  const row = ({ time_ms, method, keys, user, client, member, stage, waitedFor, duration_us }) => ({
    cells: [
      time(time_ms),
      [method, keys && [": ", describeKeys(keys)]],
      [user, client].filter(Boolean).join(" at ") || "–",
      member,
      waitedFor ? `${stage} (${waitedFor})` : stage,
      latency(duration_us),
    ],
  });
  return table(
    "Slow requests",
    ["When", "Request", "From", "Member", "Slowest stage", ">Duration"],
    requests.slice(-MAX_LISTED).reverse().map(row),
  );
}

const newRecords = () => ({ samples: new Map(), events: new Map(), slow_requests: new Map() });

export function overviewView(root, route, signal) {
  const [ranges, problem, memberCards] = [h("div"), h("div"), h("div.members", { id: "members" })];
  const [verdictBox, events, slowRequests] = [h("div", { id: "verdict" }), h("div", loading()), h("div", loading())];
  const charts = CHARTS.map((chart) => createChart({ ...chart, emptyText: "No writes in this period" }, signal));
  root.append(
    heading("Overview", ranges),
    verdictBox,
    memberCards,
    problem,
    h(
      "div.columns",
      { id: "charts" },
      charts.map((chart) => chart.element),
    ),
    h(
      "div.columns.single",
      card("Events", { id: "events" }, null, events),
      card("Slow requests", { id: "slow-requests" }, null, slowRequests),
    ),
  );

  /** The records of each member, by its name. Those of a member that restarts or fails stay until they are old. */
  const recorded = new Map();
  let [latest, hasGap, minutes] = [null, false, 15];
  const all = (kind) =>
    [...recorded.values()].flatMap((records) => [...records[kind].values()]).sort((a, b) => a.time_ms - b.time_ms);

  function merge({ now_ms, nodes }) {
    for (const { name: member, ...node } of nodes) {
      if (!recorded.has(member)) recorded.set(member, newRecords());
      for (const [kind, records] of Object.entries(recorded.get(member))) {
        for (const record of node[kind] ?? []) {
          records.set(`${record.time_ms} ${record.text ?? record.method}`, {
            ...record,
            waitedFor: record.member,
            member,
          });
        }
      }
    }
    for (const records of [...recorded.values()].flatMap(Object.values)) {
      for (const [id, { time_ms }] of records) if (time_ms <= now_ms - HOUR_MS) records.delete(id);
    }
  }

  function drawCharts() {
    if (!latest) return;
    const { now_ms: to, interval_ms: intervalMs, nodes } = latest;
    const byTime = Map.groupBy(
      all("samples").filter(({ time_ms }) => time_ms > to - minutes * 60_000),
      ({ time_ms }) => time_ms,
    );
    // The sum of a time for which some members have yet to report would look like a drop.
    const answering = nodes.filter(({ error }) => !error).length;
    const times = [...byTime.keys()].filter((ms) => ms < to - intervalMs || byTime.get(ms).length >= answering);
    // The charts begin with the first sample, because a new cluster has too few for the whole period.
    const from = Math.min(times[0] ?? to, to - intervalMs);
    const names = nodes.map(({ name }) => name);
    CHARTS.forEach((chart, at) => {
      const series = chart
        .series(names)
        .map(([name, value]) => ({ name, values: times.map((ms) => value(byTime.get(ms))) }));
      charts[at].draw({ from, to, intervalMs, times, series });
    });
  }

  function drawMembers() {
    patch(verdictBox, banner());
    const lastSample = (name) => [...(recorded.get(name)?.samples.values() ?? [])].at(-1);
    patch(
      memberCards,
      members().map((member) => memberCard(member, lastSample(member.name))),
    );
  }

  async function load() {
    const since_time_ms = latest && !hasGap ? latest.now_ms - OVERLAP_MS : undefined;
    const next = await get("/v1/samples", { since_time_ms }, signal);
    // A member that answers again may have recorded samples that are older than the last poll.
    const answered = ({ name }) => latest.nodes.some((node) => node.name === name && !node.error);
    hasGap = since_time_ms !== undefined && next.nodes.some((node) => !node.error && !answered(node));
    latest = next;
    merge(latest);
    const down = latest.nodes.filter(({ error }) => error).map(({ name }) => name);
    const gap = `For ${down.join(", ")}, the charts end with the last samples that this node has copied.`;
    patch(problem, down.length > 0 && notice("warning", gap));
    patch(events, eventList(all("events")));
    patch(slowRequests, slowRequestTable(all("slow_requests")));
    drawCharts();
    drawMembers();
  }

  function update({ query }) {
    minutes = Object.hasOwn(RANGES, query.get("minutes")) ? Number(query.get("minutes")) : 15;
    const link = ([value, label]) => [label, href("overview", "", { minutes: value }), Number(value) === minutes];
    patch(ranges, segmented("Period of the charts", Object.entries(RANGES).map(link)));
    drawCharts();
  }

  update(route);
  onCluster(signal, drawMembers);
  poll(signal, POLL_MS, load, (error) => patch(problem, outdated("Charts and events are", error)));
  return { update };
}
