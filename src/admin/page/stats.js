// Turns the counters of all nodes into rates, and shows the charts and the named caches.
import { Chart } from "./charts.js";
import { button, bytes, count, el, gauge, micros, note, percent, show, sum, table } from "./dom.js";

/** From this share of a limit on, memory is nearly full. */
export const NEARLY_FULL = 0.9;
/** With more nodes, the chart of requests has only their sum. */
const MAX_LINES = 6;

const charts = {
  requests: new Chart("requests", count, 10),
  latency: new Chart("latency", micros, 4),
  hits: new Chart("hits", percent, 1, 1),
};

/** The latest answer of each node, by its address. */
let before = new Map();

/** The figures of the nodes in an answer of /api/nodes, and of all together. */
export function digest(answer) {
  const answered = answer.nodes.filter((node) => node.info);
  const nodes = answered.map((node) => digestNode(node, before.get(node.address)));
  before = new Map(answered.map((node) => [node.address, node]));
  const rate = (field) => sum(nodes, (node) => node.rate((info) => info[field]));
  const times = nodes.flatMap((node) => node.times).sort(([a], [b]) => a - b);
  return {
    nodes,
    addresses: answer.nodes.map((node) => node.address),
    requests: nodes.some((node) => node.requests >= 0) ? rate("total_commands_processed") : NaN,
    evictions: rate("evicted_keys"),
    hitRatio: rate("keyspace_hits") / (rate("keyspace_hits") + rate("keyspace_misses")),
    isWarming: nodes.some((node) => "upstream_reads" in node.info),
    upstreamRatio: rate("upstream_hits") / rate("upstream_reads"),
    median: percentile(times, 0.5),
    p99: percentile(times, 0.99),
    keys: sum(nodes, (node) => node.keys),
    caches: digestCaches(nodes),
  };
}

function digestNode({ address, info, latency_us: times }, last) {
  // A node that has started again counts from 0.
  const isSameRun = last?.info.run_id === info.run_id;
  const seconds = isSameRun ? (info.server_time_usec - last.info.server_time_usec) / 1e6 : NaN;
  const rate = (figure) => (seconds > 0 ? Math.max(0, figure(info) - figure(last.info)) / seconds : NaN);
  const since = ([bound, calls]) => [Number(bound), Math.max(0, calls - (last.latency_us[bound] ?? 0))];
  const databases = Object.keys(info).filter((field) => /^db\d+$/.test(field));
  return {
    address,
    info,
    rate,
    databases: databases.map((field) => Number(field.slice(2))),
    requests: rate((info) => info.total_commands_processed),
    traffic: rate((info) => info.total_net_input_bytes + info.total_net_output_bytes),
    load: rate((info) => info.used_cpu_user + info.used_cpu_sys) / info.workers,
    times: isSameRun && times && last.latency_us ? Object.entries(times).map(since) : [],
    keys: info.shoal_keys_served ?? sum(databases, (field) => info[field].keys),
    limit: info.maxmemory || info.total_system_memory,
    refusesWhenFull: !info.maxmemory || info.maxmemory_policy === "noeviction",
  };
}

/** The bound of the bucket up to which `share` of the commands lie. */
function percentile(times, share) {
  let left = share * sum(times, ([, calls]) => calls);
  return left > 0 ? times.find(([, calls]) => (left -= calls) <= 0)?.[0] : NaN;
}

function digestCaches(nodes) {
  const isCache = (field, value) => field.startsWith("cache_") && value.db !== undefined;
  const fields = nodes.flatMap(({ info }) => Object.keys(info).filter((field) => isCache(field, info[field])));
  return [...new Set(fields)].sort().map((field) => {
    const own = nodes.map((node) => node.info[field]).filter(Boolean);
    const rate = (figure) => sum(nodes, (node) => node.rate((info) => info[field]?.[figure]));
    return {
      name: field.slice("cache_".length),
      db: own[0].db,
      quota: own[0].maxmemory,
      memory: Math.max(...own.map((figures) => figures.memory)),
      keys: sum(own, (figures) => figures.keys),
      reads: rate("hits") + rate("misses"),
      hitRatio: rate("hits") / (rate("hits") + rate("misses")),
      evictions: rate("evictions"),
    };
  });
}

/** Adds the latest figures to the charts. `numberOf` gives the colour of a node's address. */
export function chart(stats, numberOf) {
  const ofNode = (address) => {
    const value = stats.nodes.find((node) => node.address === address)?.requests;
    const isOneHost = stats.addresses.every((other) => other.startsWith(address.replace(/\d+$/, "")));
    return { name: isOneHost ? address.match(/\d+$/)[0] : address, number: numberOf(address), value };
  };
  const isFew = stats.addresses.length > 1 && stats.addresses.length <= MAX_LINES;
  charts.requests.add(isFew ? stats.addresses.map(ofNode) : [{ name: "all", number: 0, value: stats.requests }]);
  charts.latency.add([
    { name: "median", number: 0, value: stats.median },
    { name: "99 %", number: 3, value: stats.p99 },
  ]);
  const upstream = stats.isWarming ? [{ name: "from upstream", number: 3, value: stats.upstreamRatio }] : [];
  charts.hits.add([{ name: "hits", number: 1, value: stats.hitRatio }, ...upstream]);
}

export function showCaches(caches, flushable) {
  if (caches.length === 0) return show("caches", note("None. CACHE SET makes one."));
  const usage = ({ memory, quota }) => {
    if (!quota) return `${bytes(memory)}, no quota`;
    return gauge(`${bytes(memory)} of ${bytes(quota)}`, memory / quota, memory / quota > NEARLY_FULL ? "warn" : "");
  };
  const columns = [
    ["Cache", (cache) => el("span", el("span.name", cache.name), el("small", `database ${cache.db}`))],
    ["Memory on the fullest node", usage],
    ["Keys", (cache) => count(cache.keys), "number"],
    ["Reads/s", (cache) => count(cache.reads), "number"],
    ["Hit ratio", (cache) => percent(cache.hitRatio), "number"],
    ["Evictions/s", (cache) => count(cache.evictions), "number"],
    ["", ({ name }) => flushable.includes(name) && button("Flush", "flush", name), "number"],
  ];
  show("caches", table(columns, caches));
}
