// The answers to the three questions at the top of the page. Each yields its findings, the gravest of a tone first: a tone, a few
// words, and the reason.
import { isGone } from "./cluster.js";
import { $, bytes, count, el, fill, micros, percent, plural, span, sum } from "./dom.js";
import { linksOf } from "./replication.js";
import { NEARLY_FULL, worstFirst } from "./stats.js";

/** Requests are slow if one in a hundred takes longer. This leaves time for a few round trips between zones. */
const SLOW_US = 10_000;
/** Workers that are busy for a greater share of the time make requests queue. */
const BUSY = 0.9;
/** A certificate with less time left is flagged. */
const CERTIFICATE_S = { warn: 14 * 86_400, bad: 2 * 86_400 };
const CERTIFICATES = { server: "certificate", client: "client certificate", ca: "certificate authority" };
const TONES = ["bad", "warn", "good", ""];
/** The answers which say that requests fail now. They come before other bad ones. */
const FAILING = ["Not serving", "Keys are unavailable", "Writes are refused"];
/** How many further findings are listed below the worst. */
const MAX_FURTHER = 3;

export function showVerdict(section, findings) {
  const [[tone, answer, reason], ...rest] = [...findings].sort(([a], [b]) => TONES.indexOf(a) - TONES.indexOf(b));
  const further = rest.filter(([tone]) => tone === "bad" || tone === "warn");
  $(`#${section}`).className = `verdict third ${tone}`;
  $(`#${section}`).toggleAttribute("data-failing", FAILING.includes(answer));
  fill(`#${section} strong`, answer);
  fill(`#${section} p`, reason);
  const unlisted = further.length > MAX_FURTHER && el("li", `And ${further.length - MAX_FURTHER} more.`);
  fill(`#${section} ul`, ...further.slice(0, MAX_FURTHER).map(([tone, , reason]) => el(`li.${tone}`, reason)), unlisted);
  document.title = [($(".verdict[data-failing] strong") ?? $(".verdict.bad strong"))?.textContent, "Shoal"].filter(Boolean).join(" · ");
}

export function* isSafe(cluster, stats, { refusals }) {
  const nodes = stats?.nodes ?? [];
  const gone = cluster.nodes.filter(isGone);
  const loss = gone.length > 0 ? `${gone.map((node) => `${node.address} is ${node.state}`).join(", ")}. ` : "";
  const failing = nodes.find(({ info }) => info.rdb_last_bgsave_status === "err" || info.aof_last_write_status === "err")
    ?? cluster.nodes.find(({ disk }) => disk?.failure || disk?.has_save_failed);
  const behind = linksOf(nodes).find((link) => !link.isCurrent);
  const outage = outageOf(cluster, loss);

  if (outage) yield outage;
  if (refusals.includes("disk")) yield ["bad", "Writes are refused", "Writes are refused, as they cannot be saved."];
  if (refusals.includes("replicas")) yield ["bad", "Writes are refused", "There are fewer replicas than min-replicas-to-write."];
  if (failing) yield ["bad", "Saving fails", `${failing.address ?? "This node"} cannot write to its disk.`];
  if (behind) yield ["warn", "Replication is behind", `The link with ${behind.address} is not current (${behind.state}).`];
  yield* endingCertificate(nodes);
  if (nodes.some(({ info }) => info.cluster_files_disagree > 0)) {
    yield ["warn", "Files disagree", "The nodes' files differ in users or shared settings. CLUSTER STATUS names them."];
  }
  if (!outage) yield reserveOf(cluster, nodes, loss);
}

function outageOf(cluster, loss) {
  if (cluster.not_ready) return ["bad", "Not serving", `${loss}This node is not ready (${cluster.not_ready}).`];
  if (cluster.unserved > 0) return ["bad", "Keys are unavailable", `${loss}Nobody serves ${plural(cluster.unserved, "partition")}.`];
  if (cluster.degraded === 0) return null;
  const answer = cluster.moving > 0 ? "Rebuilding copies" : "Copies are missing";
  const waits = cluster.nodes.filter((node) => node.waited_for).map(({ address }) => ` The cluster waits for ${address} before it rebuilds its copies.`);
  return ["warn", answer, `${loss}${cluster.degraded} of 256 partitions have too few copies; all are served.${waits.join("")}`];
}

/** What a cluster that has all its copies could still lose. */
function reserveOf(cluster, nodes, loss) {
  const voters = cluster.nodes.filter((node) => node.votes);
  const copies = `Every partition has ${plural(cluster.copies, "copy", "copies")}`;
  const disk = cluster.keeps_data ? "Data is saved to disk." : "Nothing is saved to disk.";
  if (cluster.copies === 1) return ["warn", "One copy only", `${cluster.id ? copies : "No other node has joined this one"}. ${disk}`];
  if (voters.filter((node) => !isGone(node)).length - 1 <= voters.length / 2) {
    return ["warn", "Yes, with no node to spare", `${loss}${copies}, but the loss of a voter would stop the cluster.`];
  }
  if (nodes.some(({ info }) => info.shoal_zones_critical > 0)) {
    return ["warn", "Yes, unless a zone fails", `${copies}, but the cluster cannot do without one of its zones.`];
  }
  const moves = cluster.moving > 0 ? `; ${cluster.moving} are moving` : "";
  return [loss ? "warn" : "good", "Yes", `${loss}${copies}${moves}. ${disk}`];
}

function* endingCertificate(nodes) {
  const ofNode = ({ address, info }) => Object.entries(CERTIFICATES)
    // Without such a certificate, its time is 0.
    .filter(([kind]) => info[`tls_${kind}_cert_serial`] !== "none")
    .map(([kind, noun]) => ({ name: `The ${noun} of ${address}`, seconds: info[`tls_${kind}_cert_expires_in_seconds`] }));
  const [first] = nodes.flatMap(ofNode).filter(({ seconds }) => seconds < CERTIFICATE_S.warn).sort((a, b) => a.seconds - b.seconds);
  if (!first) return;
  if (first.seconds <= 0) yield ["bad", "A certificate has expired", `${first.name} has expired.`];
  else yield [first.seconds < CERTIFICATE_S.bad ? "bad" : "warn", "A certificate ends soon", `${first.name} expires in ${span(1000 * first.seconds)}.`];
}

export function* isFast(cluster, stats, { latest }) {
  const silent = cluster?.nodes.find((node) => isGone(node) && node.serves > 0);
  if (cluster?.unserved > 0) yield ["bad", "Requests wait", "Those for keys that nobody serves fail after ten seconds."];
  else if (silent) yield ["warn", "Requests wait", `Those for the keys of ${silent.address} wait for its replicas to take over.`];
  if (!latest) return yield ["", "…", "Measuring."];
  const times = latest.p99_us ? `; 99 % are answered within ${micros(latest.p99_us)}` : "";
  const load = `${count(sum(latest.nodes, (node) => node.requests))} requests per second${times}.`;
  const busy = stats.nodes.find((node) => node.load > BUSY);
  if (latest.median_us > SLOW_US) yield ["warn", "Most requests are slow", `${load} Most take over ${micros(SLOW_US)}.`];
  else if (latest.p99_us > SLOW_US) yield ["warn", "Some requests are slow", `${load} More than 1 % take over ${micros(SLOW_US)}.`];
  if (busy) yield ["warn", "At its limit", `The workers of ${busy.address} are hardly ever idle.`];
  yield latest.p99_us ? ["good", "Yes", load] : ["", "Idle", "No request of a client has been timed lately."];
}

export function* hasRoom(stats, { refusals }) {
  const nodes = stats.nodes.toSorted((a, b) => b.share - a.share);
  if (nodes.length === 0) return yield ["", "Unknown", "No node has answered."];
  const ofNode = ({ address, info, limit, share }, name = address) => {
    return `${name} uses ${percent(share)} of ${info.maxmemory ? bytes(limit) : `the ${bytes(limit)} that it can get`}.`;
  };
  const ofCache = ({ name, share }) => `${name} uses ${percent(share)} of its quota`;
  const caches = worstFirst(stats.caches, refusals);
  // A cache also counts the writes that are refused for other reasons than memory.
  const refusing = caches.filter((cache) => cache.isRefusing && refusals.includes("memory"));
  const tight = caches.filter((cache) => cache.share > NEARLY_FULL && !refusing.includes(cache));
  const [rigid, evicting] = [false, true].map((evicts) => nodes.find((node) => node.share > NEARLY_FULL && node.evicts === evicts));

  for (const cache of refusing) {
    yield ["bad", "Writes are refused", cache.share > NEARLY_FULL ? `${ofCache(cache)}, and refuses writes.` : `${cache.name} has had no room for writes. ${ofNode(nodes[0])}`];
  }
  if (refusing.length === 0 && refusals.includes("memory")) yield ["bad", "Writes are refused", `Clients get OOM. ${ofNode(rigid ?? nodes[0])}`];
  for (const cache of tight.filter(({ evicts, share }) => !evicts && share >= 1)) yield ["bad", "Writes are refused", `${ofCache(cache)}, and refuses writes.`];
  if (rigid) yield ["bad", rigid.share < 0.99 ? "Nearly full" : "Full", `${ofNode(rigid)} It evicts nothing to make room.`];
  for (const cache of tight.filter(({ evicts, share }) => !evicts && share < 1)) yield ["bad", "Nearly full", `${ofCache(cache)}, and will refuse writes when it is full.`];
  const squeezed = !rigid && nodes.find((node) => node.shareOutsideQuotas > NEARLY_FULL && !node.evicts);
  if (squeezed) yield ["bad", "Nearly full", `${squeezed.address} uses ${percent(squeezed.shareOutsideQuotas)} of what the quotas leave, and evicts nothing.`];
  if (evicting) yield ["warn", stats.evictions > 0 ? "Full, and evicting" : "Nearly full", `${ofNode(evicting)} ${count(stats.evictions)} keys are evicted per second.`];
  for (const cache of tight.filter(({ evicts }) => evicts)) yield ["warn", "A cache is evicting", `${ofCache(cache)}, and evicts keys to make room.`];
  yield ["good", "Yes", `${ofNode(nodes[0], nodes.length > 1 ? "The fullest node" : "The node")} There are ${count(stats.keys)} keys.`];
}
