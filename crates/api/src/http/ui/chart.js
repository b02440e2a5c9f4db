// A line chart over time. Its axis starts at zero, and the pointer or the arrow keys show the values at a point.

import { h, patch, svg } from "./dom.js";

const HEIGHT = 176;
const MARGIN = { top: 10, right: 26, bottom: 24, left: 60 };
const COLORS = 6;
/** The possible distances between the labels of the time axis. */
const LABEL_STEPS_MS = [5, 10, 15, 30, 60, 120, 300, 600, 900, 1800].map((seconds) => seconds * 1000);
const LABEL_WIDTH = 64;

/** The distance between grid lines: 1, 2 or 5 times a power of ten. */
function tickStep(max) {
  const power = 10 ** Math.floor(Math.log10(max / 4));
  return power * [1, 2, 5, 10].find((factor) => factor * power >= max / 4);
}

const clock = (ms, options) =>
  new Date(ms).toLocaleTimeString([], { hour: "2-digit", minute: "2-digit", hourCycle: "h23", ...options });
const swatch = (at) => h("span.swatch", { class: `series-${at % COLORS}` });

/**
 * Returns a chart's `element`, and `draw({ from, to, intervalMs, times, series })`. A series has a `name`, and `values`
 * with a number or undefined for each time.
 */
export function createChart({ title, subtitle, format, emptyText }, signal) {
  const [legend, tooltip, drawing] = [
    h("ul.legend"),
    h("div.tooltip", { hidden: true, role: "status" }),
    svg("svg", { "aria-hidden": "true" }),
  ];
  const plot = h(
    "div.plot",
    { tabindex: 0, role: "group", "aria-label": `${title}. The arrow keys show values.` },
    drawing,
    tooltip,
  );
  let data = null;
  /** The time whose values are shown. */
  let cursor = null;

  function render() {
    if (!data) return;
    const { from, to, intervalMs, times, series } = data;
    const [right, bottom] = [plot.clientWidth - MARGIN.right, HEIGHT - MARGIN.bottom];
    const highest = Math.max(0, ...series.flatMap(({ values }) => values.filter(Boolean)));
    const step = tickStep(Math.max(highest, 1));
    const lines = Math.ceil(Math.max(highest, 1) / step);
    const x = (ms) => (MARGIN.left + ((ms - from) / (to - from)) * (right - MARGIN.left)).toFixed(1);
    const y = (value) => (bottom - (value / (lines * step)) * (bottom - MARGIN.top)).toFixed(1);
    const hasValues = series.some(({ values }) => values.some((value) => value !== undefined));

    const grid = Array.from({ length: hasValues ? lines + 1 : 1 }, (_, at) => [
      svg("line.grid", { x1: MARGIN.left, x2: right, y1: y(at * step), y2: y(at * step) }),
      svg("text", { x: MARGIN.left - 8, y: y(at * step), dy: 4, "text-anchor": "end" }, at ? format(at * step) : "0"),
    ]);
    const labelMs = LABEL_STEPS_MS.find((ms) => x(from + ms) - x(from) > LABEL_WIDTH) ?? LABEL_STEPS_MS.at(-1);
    const precision = labelMs < 60_000 ? { second: "2-digit" } : {};
    const labels = [];
    for (let ms = Math.ceil(from / labelMs) * labelMs; ms <= to; ms += labelMs) {
      labels.push(svg("text", { x: x(ms), y: HEIGHT - 6, "text-anchor": "middle" }, clock(ms, precision)));
    }
    // A missing sample leaves a gap, and a lone one is a dash.
    const segment = (values) => (value, at) => {
      if (value === undefined) return "";
      const joins = (other) => values[other] !== undefined && Math.abs(times[at] - times[other]) <= intervalMs;
      return `${joins(at - 1) ? "L" : "M"}${x(times[at])} ${y(value)}${joins(at - 1) || joins(at + 1) ? "" : "m-1.5 0h3"}`;
    };
    const paths = series.map(({ values }, at) =>
      svg("path.line", { class: `series-${at % COLORS}`, d: values.map(segment(values)).join("") }),
    );
    const picked = times.indexOf(cursor);
    const marks = picked >= 0 && [
      svg("line.cursor", { x1: x(cursor), x2: x(cursor), y1: MARGIN.top, y2: bottom }),
      series.map(
        ({ values }, at) =>
          values[picked] !== undefined &&
          svg("circle", { class: `series-${at % COLORS}`, cx: x(cursor), cy: y(values[picked]), r: 3.5 }),
      ),
    ];
    const note =
      !hasValues &&
      svg(
        "text.note",
        { x: x((from + to) / 2), y: bottom / 2, "text-anchor": "middle" },
        times.length ? emptyText : "No samples yet",
      );
    patch(drawing, grid, labels, paths, marks, note);

    const item =
      (tag, index) =>
      ({ name, values }, at) =>
        h(tag, swatch(at), h("span", name), " ", h("b", values[index] === undefined ? "–" : format(values[index])));
    patch(legend, series.map(item("li", times.length - 1)));
    tooltip.hidden = picked < 0;
    if (picked < 0) return;
    patch(tooltip, h("strong", clock(cursor, { second: "2-digit" })), series.map(item("div", picked)));
    const side = x(cursor) > plot.clientWidth / 2 ? -tooltip.offsetWidth - 12 : 12;
    tooltip.style.left = `${Number(x(cursor)) + side}px`;
  }

  function pick(ms) {
    cursor = ms;
    render();
  }

  plot.onpointermove = plot.onpointerdown = ({ clientX }) => {
    if (!data?.times.length) return;
    const share =
      (clientX - plot.getBoundingClientRect().left - MARGIN.left) / (plot.clientWidth - MARGIN.left - MARGIN.right);
    const ms = data.from + share * (data.to - data.from);
    pick(data.times.reduce((best, time) => (Math.abs(time - ms) < Math.abs(best - ms) ? time : best)));
  };
  plot.onpointerleave = plot.onblur = () => pick(null);
  plot.onkeydown = (event) => {
    const times = data?.times ?? [];
    const at = cursor === null ? times.length : times.indexOf(cursor);
    const next = { ArrowLeft: at - 1, ArrowRight: at + 1, Home: 0, End: times.length - 1 }[event.key];
    if (next === undefined) return;
    event.preventDefault();
    pick(times[Math.min(Math.max(next, 0), times.length - 1)] ?? null);
  };
  const resizes = new ResizeObserver(render);
  resizes.observe(plot);
  signal.addEventListener("abort", () => resizes.disconnect());

  return {
    element: h("section.card.chart", h("div.card-head", h("h2", title), h("small", subtitle)), plot, legend),
    draw(next) {
      data = next;
      render();
    },
  };
}
