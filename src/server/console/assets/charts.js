// The graphs of `history.json`, drawn by uPlot.

import { byId } from "./dom.js";
import { UNKNOWN, clock, compact, latency, number } from "./format.js";

// The time axis grows from five minutes to an hour as samples arrive.
const SPAN_SECONDS_MIN = 300;
const TICK_SECONDS = [60, 120, 300, 600, 900, 1200, 1800, 3600];
const HEIGHT = 150;

// Each line has a field of the history, a label and the CSS variable of its colour.
const CHARTS = [
  { id: "requests-chart", lines: [["reads", "Reads", "--series-1"], ["writes", "Writes", "--series-2"]] },
  {
    id: "latency-chart",
    format: latency,
    lines: [["p50_ms", "p50", "--series-2"], ["p95_ms", "p95", "--series-1"], ["p99_ms", "p99", "--series-3"]],
  },
  { id: "errors-chart", lines: [["errors", "Errors", "--critical"]] },
];

// A canvas cannot use CSS variables, so uPlot reads them whenever it draws.
const colour = (name) => () => getComputedStyle(document.body).getPropertyValue(name);

// The samples that no line reaches.
function isolatedSamples(plot, index) {
  const values = plot.data[index];
  return [...values.keys()].filter((at) => values[at] != null && values[at - 1] == null && values[at + 1] == null);
}

function series([, label, variable], format = number) {
  return {
    label,
    stroke: colour(variable),
    width: 1.5,
    points: { show: true, size: 4, fill: colour(variable), filter: isolatedSamples },
    // Without a cursor, the legend shows the latest sample.
    value: (plot, value, index, at) => format(at == null ? plot.data[index]?.at(-1) : value),
  };
}

function create({ id, lines, format }) {
  const host = byId(id);
  const axis = {
    stroke: colour("--faint"),
    font: `11px ${getComputedStyle(host).fontFamily}`,
    ticks: { show: false },
    grid: { stroke: colour("--line"), width: 1 },
  };
  const minutes = (_, times) => times.map((time) => clock(time).slice(0, 5));
  const plot = new uPlot({
    width: host.clientWidth,
    height: HEIGHT,
    padding: [8, 16, 0, 0],
    cursor: { y: false, drag: { x: false, y: false }, bind: { dblclick: () => null }, sync: { key: "history" } },
    legend: { markers: { width: 0, fill: (_, index) => `var(${lines[index - 1]?.[2]})` } },
    scales: { y: { range: (_, __, highest) => (highest > 0 ? uPlot.rangeNum(0, highest, 0.1, true) : [0, 1]) } },
    axes: [
      { ...axis, grid: { show: false }, size: 24, space: 60, incrs: TICK_SECONDS, values: minutes },
      { ...axis, size: format ? 58 : 44, space: 28, values: (_, values) => values.map(format ?? compact) },
    ],
    series: [
      { label: "Time", value: (plot, time) => (time ?? plot.data[0]?.at(-1) ? clock(time ?? plot.data[0].at(-1)) : UNKNOWN) },
      ...lines.map((line) => series(line, format)),
    ],
  }, [[], ...lines.map(() => [])], host);
  plot.over.setAttribute("role", "img");
  new ResizeObserver(() => plot.setSize({ width: host.clientWidth, height: HEIGHT })).observe(host);
  matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => plot.redraw());
  return plot;
}

function description(history, { lines, format = number }) {
  const peak = (values) => (values.some((it) => it != null) ? format(Math.max(...values)) : "unknown");
  return `Peaks in the last hour: ${lines.map(([field, label]) => `${label} ${peak(history[field])}`).join(", ")}`;
}

export function showHistory(history) {
  const end = history.time.at(-1);
  const firstKnown = history.time.find((_, at) => history.reads[at] != null) ?? end;
  const start = Math.min(firstKnown, end - SPAN_SECONDS_MIN);
  for (const chart of CHARTS) {
    const plot = (chart.plot ??= create(chart));
    const values = chart.lines.map(([field]) => history[field]);
    plot.batch(() => {
      plot.setData([history.time, ...values]);
      plot.setScale("x", { min: start, max: end });
    });
    plot.over.setAttribute("aria-label", description(history, chart));
    plot.over.classList.toggle("no-samples", values.flat().every((it) => it == null));
  }
}
