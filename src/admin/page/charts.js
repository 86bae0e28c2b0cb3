// Live charts of the last few minutes.
/* global uPlot */
import { $, clock } from "./dom.js";

const HEIGHT = 140;
/** The time that a chart covers grows from the first to the second of these. */
const SPAN_S = [30, 300];
/** A longer time between two samples, as while the page was hidden, is drawn as a gap. */
const GAP_S = 10;

const colour = (name) => getComputedStyle(document.documentElement).getPropertyValue(name).trim();

export class Chart {
  /** For each time, the values by the names of their series. */
  #samples = [];
  #plot;
  #signature;

  /** `format` turns a value into text; the axis goes at least up to `top`, and at most to `limit`. */
  constructor(section, format, top, limit = Infinity) {
    Object.assign(this, { element: $(`#${section} .chart`), format, top, limit });
    new ResizeObserver(() => this.#plot?.setSize(this.#size())).observe(this.element);
    matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => this.#plot?.redraw());
  }

  /** Adds a sample. Each of `series` has a name, the number of its colour, and a value, which may be missing. */
  add(series) {
    const time = Date.now() / 1000;
    const last = this.#samples.at(-1)?.time ?? time;
    this.#samples = this.#samples.filter((sample) => sample.time > time - SPAN_S[1] && sample.time < time);
    if (time - last > GAP_S) this.#samples.push({ time: time - 1, values: new Map() });
    const known = series.filter(({ value }) => Number.isFinite(value));
    this.#samples.push({ time, values: new Map(known.map(({ name, value }) => [name, value])) });

    const signature = JSON.stringify(series.map(({ name, number }) => [name, number]));
    if (signature !== this.#signature) {
      this.#signature = signature;
      this.#plot?.destroy();
      this.#plot = new uPlot(this.#options(series), [], this.element);
    }
    const values = series.map(({ name }) => this.#samples.map((sample) => sample.values.get(name) ?? null));
    this.#plot.setData([this.#samples.map((sample) => sample.time), ...values]);
  }

  #size() {
    return { width: this.element.clientWidth, height: HEIGHT };
  }

  #options(series) {
    const axis = { stroke: () => colour("--muted"), font: "11px Inter, system-ui, sans-serif", ticks: { show: false } };
    const line = ({ name, number }) => ({
      label: name,
      width: 2,
      points: { show: false },
      stroke: () => colour(`--c${number % 8}`),
      fill: () => `${colour(`--c${number % 8}`)}14`,
      // Without the pointer on the chart, the legend has the latest value.
      value: (plot, value, at, index) => this.format(index == null ? plot.data[at]?.at(-1) : value),
    });
    return {
      ...this.#size(),
      padding: [8, 24, 0, 0],
      cursor: { y: false, drag: { x: false } },
      legend: { markers: { width: 0, fill: (plot, at) => plot.series[at].stroke() } },
      scales: {
        x: { range: (_, first, last) => [Math.min(first, last - SPAN_S[0]), last] },
        y: { range: (_, __, most) => [0, Math.min(this.limit, Math.max(this.top, 1.1 * (most ?? 0)))] },
      },
      axes: [
        { ...axis, size: 24, space: 70, grid: { show: false }, values: (_, all) => all.map((s) => clock(s * 1000)) },
        {
          ...axis,
          size: 52,
          space: 28,
          grid: { stroke: () => colour("--line"), width: 1 },
          values: (_, all) => all.map(this.format),
        },
      ],
      series: [{}, ...series.map(line)],
    };
  }
}
