// Turns the counters of all nodes into rates, and shows the named caches.
import { button, bytes, count, el, fold, gauge, percent, show, sum, table } from "./dom.js";

/** From this share of a limit on, memory is nearly full. */
export const NEARLY_FULL = 0.9;

/** The latest answer of each node, by its address. */
let before = new Map();

const isCache = (field, value) => field.startsWith("cache_") && value.db !== undefined;

/** The figures of the nodes in an answer of /api/nodes, and of all together. */
export function digest(answer) {
  const answered = answer.nodes.filter((node) => node.info);
  const nodes = answered.map((node) => digestNode(node, before.get(node.address)));
  before = new Map(answered.map((node) => [node.address, node]));
  return {
    nodes,
    evictions: sum(nodes, (node) => node.rate((info) => info.evicted_keys)),
    keys: sum(nodes, (node) => node.keys),
    caches: digestCaches(nodes),
  };
}

function digestNode({ address, info }, last) {
  // A node that has started again counts from 0.
  const isSameRun = last?.info.run_id === info.run_id;
  const seconds = isSameRun ? (info.server_time_usec - last.info.server_time_usec) / 1e6 : NaN;
  const rate = (figure) => (seconds > 0 ? Math.max(0, figure(info) - figure(last.info)) / seconds : NaN);
  const limit = info.maxmemory || info.memory_limit || info.total_system_memory;
  const databases = Object.keys(info).filter((field) => /^db\d+$/.test(field));
  // Quotas are set aside, used or not.
  const quotas = Object.keys(info).filter((field) => isCache(field, info[field]) && info[field].maxmemory > 0).map((field) => info[field]);
  const left = quotas.length > 0 ? info.maxmemory - sum(quotas, (cache) => cache.maxmemory) : 0;
  return {
    address,
    info,
    rate,
    databases: databases.map((field) => Number(field.slice(2))),
    requests: rate((info) => info.total_commands_processed),
    traffic: rate((info) => info.total_net_input_bytes + info.total_net_output_bytes),
    load: rate((info) => info.used_cpu_user + info.used_cpu_sys) / info.workers,
    keys: info.shoal_keys_served ?? sum(databases, (field) => info[field].keys),
    limit,
    share: info.used_memory / limit,
    shareOutsideQuotas: left > 0 ? (info.used_memory - sum(quotas, (cache) => cache.memory)) / left : 0,
    evicts: info.maxmemory > 0 && info.maxmemory_policy !== "noeviction",
  };
}

function digestCaches(nodes) {
  const fields = nodes.flatMap(({ info }) => Object.keys(info).filter((field) => isCache(field, info[field])));
  return [...new Set(fields)].sort().map((field) => {
    const perNode = nodes.map((node) => node.info[field]).filter(Boolean);
    const rate = (figure) => sum(nodes, (node) => node.rate((info) => info[field]?.[figure]));
    const [name, quota, memory] = [field.slice("cache_".length), perNode[0].maxmemory, Math.max(...perNode.map((figures) => figures.memory))];
    const saved = perNode.find((figures) => figures.memory === memory).compression_saved_bytes;
    return {
      name,
      db: perNode[0].db,
      quota,
      memory,
      saved,
      share: quota ? memory / quota : 0,
      evicts: perNode.every((figures) => figures.evicts !== 0),
      refused: rate("refused_writes"),
      keys: sum(perNode, (figures) => figures.keys),
      reads: rate("hits") + rate("misses"),
      hitRatio: rate("hits") / (rate("hits") + rate("misses")),
      evictions: rate("evictions"),
    };
  });
}

/** The caches in order of gravity. `refusals` are those of /api/history. */
export function worstFirst(caches, refusals) {
  const mark = (row) => ({ ...row, isRefusing: refusals.some(({ cache }) => cache === row.name) });
  const gravity = ({ isRefusing, share, evicts }) => (isRefusing ? 3 : share <= NEARLY_FULL ? 0 : evicts ? 1 : 2);
  return caches.map(mark).sort((a, b) => gravity(b) - gravity(a));
}

/** The tone of a node's or a cache's memory. */
export const toneOf = ({ share, evicts }) => (share <= NEARLY_FULL ? "" : evicts ? "warn" : "bad");

/** A `figure` of memory, with the bytes that compression has `saved` there, if any. */
export const withSavings = (figure, saved) => (saved > 0 ? el("div", figure, el("small", `compression saves ${bytes(saved)}`)) : figure);

export function showCaches(caches, flushable) {
  if (caches.length === 0) return fold("caches", "named caches");
  const usage = (cache) => {
    if (!cache.quota) return `${bytes(cache.memory)}, no quota`;
    return gauge(`${bytes(cache.memory)} of ${bytes(cache.quota)}`, cache.share, toneOf(cache));
  };
  const describe = ({ name, db, evicts, isRefusing }) => {
    return el("span", el("span.name", name), isRefusing && el("span.pill.bad", "refuses writes"), el("small", `database ${db}`, !evicts && " · evicts nothing"));
  };
  const columns = [
    ["Cache", describe],
    ["Memory on the fullest node", (cache) => withSavings(usage(cache), cache.saved), "broad"],
    ["Keys", (cache) => count(cache.keys), "number"],
    ["Reads/s", (cache) => count(cache.reads), "number"],
    ["Hit ratio", (cache) => percent(cache.hitRatio), "number"],
    ["Evictions/s", (cache) => count(cache.evictions), "number"],
    ["Refused/s", (cache) => count(cache.refused), "number"],
    ["", ({ name }) => flushable.includes(name) && button("Flush", "flush", name), "number"],
  ];
  show("caches", table(columns, caches));
}
