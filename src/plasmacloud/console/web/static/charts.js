// Draws the charts that the server describes, with uPlot. Times are local, as everywhere in the console.

import uPlot from "./vendor/uplot/dist/uPlot.esm.js";
import { bytes, element, visible } from "./widgets.js";

const DARK = matchMedia("(prefers-color-scheme: dark)");
const BINARY_STEPS = Array.from({ length: 60 }, (_, power) => 2 ** power);
const number = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 4 });
const FORMATS = { "cores": (value) => `${Number(value.toFixed(2))}`, "bytes": bytes, "bytes/s": (value) => `${bytes(value)}/s`,
  "share": (value) => `${Math.round(100 * value)}%`, "ms": (value) => `${number.format(Number(value.toPrecision(3)))} ms`, "1/s": (value) => `${number.format(Number(value.toPrecision(3)))}/s`, "": number.format };
const exact = new Intl.NumberFormat("en", { maximumSignificantDigits: 15 }); // The axis rounds, but the legend does not.
const LEAST_TOP = { "cores": 1, "bytes": 1024, "bytes/s": 1024, "share": 1, "ms": 1, "1/s": 10 };

const colour = (name) => getComputedStyle(document.documentElement).getPropertyValue(name);
const lineColour = (index) => `hsl(${(212 + 173 * (index % 2) + 47 * Math.floor(index / 2)) % 360} 62% ${DARK.matches ? 68 : 40}%)`;

function timeLabels(_plot, splits, _axis, _space, step) {
  const date = (at) => new Date(at * 1000), day = { day: "numeric", month: "short" };
  return splits.map((at) => localTime(date(at)).endsWith("00:00:00") || step >= 86400 ? date(at).toLocaleDateString("en-GB", day) : localTime(date(at)).slice(11, 16));
}

class ChartView {
  constructor(chart, height) {
    this.chart = chart;
    this.title = element("h3");
    this.note = element("p", { className: "soft" });
    const holder = element("div", { className: "plot" });
    this.element = element("div", { className: "chart" }, this.title, holder, this.note);
    const format = FORMATS[chart.unit], suffix = chart.unit === "cores" ? " cores" : "";
    const axis = { stroke: () => colour("--soft"), grid: { stroke: () => colour("--rule"), width: 1 }, ticks: { show: false }, font: "12px system-ui, sans-serif" };
    const latest = (plot, series) => plot.data[series].findLast((value) => value !== null) ?? null;
    this.plot = new uPlot({
      width: 300, height, padding: [8, 16, 0, 0],
      cursor: { y: false, drag: { x: false }, sync: { key: "charts" } },
      scales: {
        x: { range: () => this.span ?? [0, 1] },
        y: { range: (_plot, low, high) => chart.unit
          ? [0, Math.max(this.chart.top ?? LEAST_TOP[chart.unit], 1.05 * (high ?? 0))]
          : uPlot.rangeNum(Math.min(0, low ?? 0), Math.max(0, high ?? 1), 0.1, true) },
      },
      axes: [
        { ...axis, size: 26, space: 60, values: timeLabels },
        { ...axis, size: chart.unit === "cores" ? 36 : 72, space: 28, values: (_plot, splits) => splits.map((value) => format(value)),
          ...(chart.unit.startsWith("bytes") && { incrs: BINARY_STEPS }) },
      ],
      series: [
        { label: "time", value: (_plot, at) => at === null ? "latest" : localTime(new Date(at * 1000)) },
        ...chart.lines.map((line, index) => ({
          label: visible(line.label), stroke: () => lineColour(index), width: 1.5, dash: line.dashed ? [6, 4] : undefined,
          points: { show: false, filter: isolatedPoints, size: 4, fill: () => lineColour(index) },
          value: (plot, value, series, at) => (value = at === null ? latest(plot, series) : value) === null ? "–" : (chart.unit ? format : exact.format)(value) + suffix,
        })),
      ],
    }, [[], ...chart.lines.map(() => [])], holder);
    this.sizes = new ResizeObserver(() => holder.clientWidth && this.plot.setSize({ width: holder.clientWidth, height }));
    this.sizes.observe(holder);
  }

  show(chart, span) {
    [this.chart, this.span] = [chart, span];
    const limit = chart.top === null ? null : chart.unit === "cores" ? `${chart.top} ${chart.top === 1 ? "core" : "cores"}` : bytes(chart.top);
    this.title.replaceChildren(visible(chart.title), " ", element("small", {}, limit ? `of ${limit}` : ""));
    this.note.textContent = chart.note;
    this.plot.setData([chart.times, ...chart.lines.map((line) => line.values)]);
  }

  destroy() {
    this.sizes.disconnect();
    this.plot.destroy();
  }
}

function isolatedPoints(plot, series) { // A value between two gaps has no line.
  const values = plot.data[series];
  return [...values.keys()].filter((at) => values[at] !== null && (values[at - 1] ?? null) === null && (values[at + 1] ?? null) === null);
}

// Returns a function that shows the server's `Charts` in `container`. Charts are rebuilt only if their lines change.
export function chartsIn(container, signal, height) {
  let views = [], shape = "", shown = null;
  const show = (answer) => {
    shown = answer;
    const wanted = JSON.stringify([DARK.matches, answer.charts.map((chart) => chart.lines.map((line) => line.label))]);
    if (wanted !== shape) {
      views.forEach((view) => view.destroy());
      [views, shape] = [answer.charts.map((chart) => new ChartView(chart, height)), wanted];
      container.replaceChildren(...views.map((view) => view.element));
    }
    views.forEach((view, index) => view.show(answer.charts[index], [answer.from_s, answer.to_s]));
  };
  DARK.addEventListener("change", () => shown && show(shown), { signal });
  signal.addEventListener("abort", () => views.forEach((view) => view.destroy()));
  return show;
}
