// What the node has recorded: the charts of the last hour, and the events.
import { Chart, linear, LOGARITHMIC } from "./charts.js";
import { numberOf } from "./cluster.js";
import { $, bytes, clock, count, el, fold, micros, percent, perSecond, note, show, sum, unfold } from "./dom.js";

const HOUR_MS = 3_600_000;
/** With more nodes, a chart has one line for all. */
const MAX_LINES = 6;
/** The colours of the error codes that get a line of their own. */
const ERROR_COLOURS = [2, 0, 1, 4, 5];
/** The verdict on speed looks back over this many points, ten seconds, for one with requests. */
const RECENT_POINTS = 5;

const charts = {
  requests: new Chart("requests", count, linear(10)),
  latency: new Chart("latency", micros, LOGARITHMIC),
  errors: new Chart("errors", perSecond, linear(1)),
  hits: new Chart("hits", percent, linear(1, 1)),
  memory: new Chart("memory", bytes, linear(1024), Array.from({ length: 50 }, (_, power) => 2 ** power)),
};

let points = [];

/** The query for the points that the page lacks. */
export const newerPoints = () => ({ since_ms: points.at(-1)?.time_ms ?? 0 });

/** Takes an answer of /api/history, and returns what it says about the present. */
export function addPoints({ now_ms: nowMs, points: fresh, refusals }) {
  // The node's clock may have been set back.
  points = [...points, ...fresh].filter(({ time_ms: ms }) => ms > nowMs - HOUR_MS && ms <= nowMs);
  if (fresh.length > 0) draw();
  return { latest: points.slice(-RECENT_POINTS).findLast((point) => point.p99_us) ?? points.at(-1), refusals };
}

const line = (name, number, value) => ({ name, number, value });

/** The lines of the error chart: all errors, the most frequent codes among the `shown` points, and refused writes. */
function errorLines(shown) {
  // Scripts can make up codes, such as "constructor", which every object inherits.
  const rate = ({ error_codes: rates = {} }, code) => (Object.hasOwn(rates, code) ? rates[code] : 0);
  const totals = new Map();
  for (const point of shown) {
    for (const code of Object.keys(point.error_codes ?? {})) totals.set(code, (totals.get(code) ?? 0) + rate(point, code));
  }
  const frequent = [...totals.keys()].sort((a, b) => totals.get(b) - totals.get(a)).slice(0, ERROR_COLOURS.length);
  // By name, so that two codes do not swap colours when one overtakes the other.
  const byCode = frequent.sort().map((code, at) => line(code || "no code", ERROR_COLOURS[at], (point) => rate(point, code)));
  const refused = shown.some((point) => point.refused > 0) ? [line("refused writes", 3, (point) => point.refused)] : [];
  return [line("all", 6, (point) => point.errors), ...refused, ...byCode];
}

function draw() {
  const fromMs = points.at(-1)?.time_ms - 60_000 * $("#range").value;
  const shown = points.filter((point) => point.time_ms > fromMs);
  const addresses = [...new Set(shown.flatMap(({ nodes }) => nodes.map(({ address }) => address)))].filter(Boolean).sort();
  const isOneHost = new Set(addresses.map((address) => address.replace(/\d+$/, ""))).size === 1;
  const byNode = (figure, together) => {
    if (addresses.length < 2 || addresses.length > MAX_LINES) return [together];
    return addresses.map((address) => {
      const value = ({ nodes }) => nodes.find((node) => node.address === address)?.[figure];
      return line(isOneHost ? address.match(/\d+$/)[0] : address, numberOf(address), value);
    });
  };
  const upstream = shown.some((point) => point.upstream_reads > 0) ? [line("from upstream", 3, (point) => point.upstream_hits / point.upstream_reads)] : [];

  if (shown.some((point) => point.errors > 0)) unfold("errors");
  else fold("errors", "errors");
  if (shown.some((point) => point.hits + point.misses + point.upstream_reads > 0)) unfold("hits");
  else fold("hits", "reads");

  charts.requests.draw(shown, byNode("requests", line("all", 0, ({ nodes }) => sum(nodes, (node) => node.requests))));
  charts.latency.draw(shown, [line("median", 0, (point) => point.median_us), line("99 %", 3, (point) => point.p99_us), line("slowest", 6, (point) => point.longest_us)]);
  charts.errors.draw(shown, errorLines(shown));
  charts.hits.draw(shown, [line("hits", 1, ({ hits, misses }) => hits / (hits + misses)), ...upstream]);
  charts.memory.draw(shown, byNode("bytes", line(addresses.length > 1 ? "fullest node" : "used", 0, ({ nodes }) => Math.max(...nodes.map((node) => node.bytes)))));
}

$("#range").onchange = draw;

export function showEvents({ events }) {
  const day = (ms) => new Date(ms).toLocaleDateString([], { month: "short", day: "numeric" });
  const today = day(Date.now());
  const item = ({ tone, text, time_ms: ms }) => el(`li.${tone}`, el("time", day(ms) !== today && `${day(ms)} `, clock(ms)), el("span", text));
  show("events", events.length > 0 ? el("ol", ...events.map(item)) : note("None."));
}
