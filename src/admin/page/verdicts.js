// The answers to the three questions at the top of the page. Each is a tone, a few words, and the reason.
import { isGone } from "./cluster.js";
import { $, bytes, count, micros, percent, plural } from "./dom.js";
import { linksOf } from "./replication.js";
import { NEARLY_FULL } from "./stats.js";

/** Commands are slow if one in a hundred takes longer. */
const SLOW_US = 10_000;
/** Workers that are busy for a greater share of the time make requests queue. */
const BUSY = 0.9;

export function showVerdict(section, [tone, answer, reason]) {
  $(`#${section}`).className = `verdict third ${tone}`;
  $(`#${section} strong`).textContent = answer;
  $(`#${section} p`).textContent = reason;
}

export function isSafe(cluster, stats) {
  const gone = cluster.nodes.filter(isGone);
  const loss = gone.length > 0 ? `${gone.map((node) => `${node.address} is ${node.state}`).join(", ")}. ` : "";
  const having = (test) => stats?.nodes.find(({ info }) => test(info));
  const failing = having((info) => info.rdb_last_bgsave_status === "err" || info.aof_last_write_status === "err");
  const voters = cluster.nodes.filter((node) => node.votes);
  const copies = `Every partition has ${plural(cluster.copies, "copy", "copies")}`;
  const disk = cluster.keeps_data ? "Data is saved to disk." : "Nothing is saved to disk.";

  if (cluster.not_ready) return ["bad", "Not serving", `${loss}This node is not ready (${cluster.not_ready}).`];
  if (cluster.unserved > 0) return ["bad", "Keys are unavailable", `${loss}Nobody serves ${plural(cluster.unserved, "partition")}.`];
  if (failing) return ["bad", "Saving fails", `${failing.address} cannot write to its disk.`];
  if (cluster.degraded > 0) {
    const answer = cluster.moving > 0 ? "Rebuilding copies" : "Copies are missing";
    return ["warn", answer, `${loss}${cluster.degraded} of 256 partitions have too few copies; all are served.`];
  }
  const behind = linksOf(stats?.nodes ?? []).find((link) => !link.isCurrent);
  if (behind) return ["warn", "Replication is behind", `${loss}The link with ${behind.address} is not current (${behind.state}).`];
  if (cluster.copies === 1) return ["warn", "One copy only", `${cluster.id ? copies : "No other node has joined this one"}. ${disk}`];
  if (voters.filter((node) => !isGone(node)).length - 1 <= voters.length / 2) {
    return ["warn", "Yes, with no node to spare", `${loss}${copies}, but the loss of a voter would stop the cluster.`];
  }
  if (having((info) => info.shoal_zones_critical > 0)) {
    return ["warn", "Yes, unless a zone fails", `${copies}, but the cluster cannot do without one of its zones.`];
  }
  const moves = cluster.moving > 0 ? `; ${cluster.moving} are moving` : "";
  return [gone.length > 0 ? "warn" : "good", "Yes", `${loss}${copies}${moves}. ${disk}`];
}

export function isFast(stats, cluster) {
  if (cluster?.unserved > 0) return ["bad", "Requests wait", "Those for keys that nobody serves fail after ten seconds."];
  const silent = cluster?.nodes.find((node) => isGone(node) && node.serves > 0);
  if (silent) return ["warn", "Requests wait", `Those for the keys of ${silent.address} wait for its replicas to take over.`];
  if (!(stats.requests >= 0)) return ["", "…", "Measuring."];
  const load = `${count(stats.requests)} requests per second`;
  const times = stats.p99 > 0 ? `; 99 % run within ${micros(stats.p99)}.` : ".";
  const busy = stats.nodes.find((node) => node.load > BUSY);
  if (stats.p99 > SLOW_US) return ["warn", "Some commands are slow", load + times];
  if (busy) return ["warn", "At its limit", `The workers of ${busy.address} are hardly ever idle. ${load}${times}`];
  return ["good", "Yes", load + times];
}

export function isFull(stats) {
  const share = (node) => node.info.used_memory / node.limit;
  const [fullest] = stats.nodes.toSorted((a, b) => share(b) - share(a));
  if (!fullest) return ["", "Unknown", "No node has answered."];
  const limit = fullest.info.maxmemory ? bytes(fullest.limit) : `its machine's ${bytes(fullest.limit)}`;
  const usage = `${stats.nodes.length > 1 ? "The fullest node" : "The node"} uses ${percent(share(fullest))} of ${limit}.`;
  const cache = stats.caches.find(({ memory, quota }) => quota && memory / quota > NEARLY_FULL);
  const evictions = `${count(stats.evictions)} keys are evicted per second.`;

  if (share(fullest) > NEARLY_FULL && fullest.refusesWhenFull) {
    return ["bad", share(fullest) < 0.99 ? "Nearly" : "Yes", `${usage} It evicts nothing to make room.`];
  }
  if (share(fullest) > NEARLY_FULL) return ["warn", stats.evictions > 0 ? "Yes, and evicting" : "Nearly", `${usage} ${evictions}`];
  if (cache) return ["warn", "One cache is", `${cache.name} uses ${percent(cache.memory / cache.quota)} of its quota. ${usage}`];
  return ["good", "No", `${usage} There are ${count(stats.keys)} keys.`];
}
