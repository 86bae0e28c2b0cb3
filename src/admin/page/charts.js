// A chart of lines over time.
/* global uPlot */
import { $, clock } from "./dom.js";

const HEIGHT = 140;
/** A folded chart has no width, but its axes need one. */
const FOLDED_WIDTH = 300;
/** The shortest time that a chart covers. */
const MIN_SPAN_S = 30;
/** A longer time between two points, as while the node was stopped, is drawn as a gap. */
const GAP_MS = 10_000;

const colour = (name) => getComputedStyle(document.documentElement).getPropertyValue(name).trim();

/** A scale that goes at least up to `top`, and at most to `limit`. */
export const linear = (top, limit = Infinity) => ({ range: (_, __, most) => [0, Math.min(limit, Math.max(top, 1.1 * (most ?? 0)))] });
/** A scale for times in µs, on which one failover does not flatten the rest of the hour. */
export const LOGARITHMIC = { distr: 3, range: (_, __, most) => [10, Math.max(1000, 2 * (most ?? 0))] };
const powersOfTen = (_, __, ___, most) => Array.from({ length: Math.log10(most) }, (_, at) => 10 ** (at + 1));

/** The places of the values without a neighbour, which no line would show: one slow request on an idle node, say. */
function lonePoints(plot, series) {
  return plot.data[series].flatMap((value, at, all) => (value !== null && all[at - 1] == null && all[at + 1] == null ? [at] : []));
}

export class Chart {
  #plot;
  #signature;

  /** `format` turns a value into text. `scale` is one of those above, and `steps` are the possible distances of the axis' labels. */
  constructor(section, format, scale, steps) {
    Object.assign(this, { element: $(`#${section} .chart`), format, scale, steps });
    new ResizeObserver(() => this.#plot?.setSize(this.#size())).observe(this.element);
    matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => this.#plot?.redraw());
  }

  /** Each of `series` has a name, the number of its colour, and a function from a point to its value, which may be missing. */
  draw(points, series) {
    const signature = JSON.stringify(series.map(({ name, number }) => [name, number]));
    if (signature !== this.#signature) {
      this.#signature = signature;
      this.#plot?.destroy();
      this.#plot = new uPlot(this.#options(series), [], this.element);
    }
    const gap = (point, at) => (point.time_ms - points[at - 1]?.time_ms > GAP_MS ? [{ time_ms: point.time_ms - 1, isGap: true }] : []);
    const all = points.flatMap((point, at) => [...gap(point, at), point]);
    const known = (value) => (Number.isFinite(value) ? value : null);
    const values = series.map(({ value }) => all.map((point) => (point.isGap ? null : known(value(point)))));
    this.#plot.setData([all.map((point) => point.time_ms / 1000), ...values]);
  }

  #size() {
    return { width: this.element.clientWidth || FOLDED_WIDTH, height: HEIGHT };
  }

  #options(series) {
    const axis = { stroke: () => colour("--muted"), font: "11px Inter, system-ui, sans-serif", ticks: { show: false } };
    const line = ({ name, number }) => ({
      label: name,
      width: 1.5,
      points: { show: false, filter: lonePoints },
      stroke: () => colour(`--c${number % 8}`),
      fill: () => `${colour(`--c${number % 8}`)}14`,
      // Without the pointer on the chart, the legend has the latest value.
      value: (plot, value, at, index) => this.format(index == null ? plot.data[at]?.at(-1) : value),
    });
    return {
      ...this.#size(),
      padding: [8, 28, 0, 0],
      cursor: { y: false, drag: { x: false }, sync: { key: "time" } },
      legend: { markers: { width: 0, fill: (plot, at) => plot.series[at].stroke() } },
      scales: {
        x: { range: (_, first, last) => [Math.min(first, last - MIN_SPAN_S), last] },
        y: this.scale,
      },
      axes: [
        { ...axis, size: 24, space: 70, grid: { show: false }, values: (_, all) => all.map((s) => clock(s * 1000)) },
        {
          ...axis,
          size: 58,
          space: 24,
          ...(this.steps && { incrs: this.steps }),
          ...(this.scale === LOGARITHMIC && { splits: powersOfTen, filter: (_, all) => all }),
          grid: { stroke: () => colour("--line"), width: 1 },
          values: (_, all) => all.map(this.format),
        },
      ],
      series: [{}, ...series.map(line)],
    };
  }
}
