// The dashboard: polls the node, passes the answers to the parts of the page, and handles its buttons.
import { act, ask, repeat, sleep, toast } from "./api.js";
import { numberOf, showEvents, showNodes, showPartitions } from "./cluster.js";
import { $, clock, note, plural, show } from "./dom.js";
import { searchBigKeys, showHotKeys, showLocks, showSlowCommands } from "./keys.js";
import { showReplication } from "./replication.js";
import { chart, digest, showCaches } from "./stats.js";
import { isFast, isFull, isSafe, showVerdict } from "./verdicts.js";

const FAST_MS = 1000;
const SLOW_MS = 5000;
/** A node that takes longer to tell its own state counts as not answering. */
const OFFLINE_MS = 5000;
/** With at most this many keys, big ones are searched without being asked for. */
const FEW_KEYS = 100_000;
const DENIED = "Your user may not see this.";

/** The latest answers. */
let may, cluster, stats;

/** Polls `route` while the user may use it. Its failure is shown in `sections`. */
function follow(route, sections, use, pauseMs) {
  repeat(async () => {
    let answer;
    try {
      if (!may[route]) throw new Error(DENIED);
      answer = await ask(route);
      use(answer);
    } catch (error) {
      // While the node does not answer at all, the last figures stay.
      if (error.name === "Error") sections.forEach((section) => showFailure(section, error.message));
    }
    return pauseMs(answer);
  });
}

function showFailure(section, why) {
  if ($(`#${section} .body`)) show(section, note(why));
  else showVerdict(section, ["", "Unknown", why]);
}

async function refreshSession() {
  try {
    const session = await ask("session", undefined, OFFLINE_MS);
    may = session.may;
    $("#user").textContent = session.logged_in ? session.user : "";
    $("#login").hidden = session.logged_in || Object.values(may).every(Boolean);
    $("#save").hidden = !may.save;
    $("#hotkeys button").hidden = !may.sample;
    $("#bigkeys button").hidden = !may.bigkeys;
    $("#offline").hidden = true;
  } catch (error) {
    const why = error.name === "Error" ? error.message : "This node does not answer";
    if ($("#offline").hidden) $("#offline").textContent = `${why}. The figures are those of ${clock(Date.now())}.`;
    $("#offline").hidden = false;
  }
  return FAST_MS;
}

function useCluster(answer) {
  showEvents(cluster, answer);
  cluster = answer;
  $("#about").textContent = cluster.id ? `cluster ${cluster.id} · ${plural(cluster.nodes.length, "node")}` : "a single node";
  $("#rebalance").hidden = !may.rebalance || !cluster.id;
  showVerdict("safe", isSafe(cluster, stats));
  showNodes(cluster, stats, may.drain);
  showPartitions(cluster);
}

function useNodes(answer) {
  const isFirst = !stats;
  stats = digest(answer);
  showVerdict("fast", isFast(stats, cluster));
  showVerdict("full", isFull(stats));
  showNodes(cluster, stats, may.drain);
  showReplication(stats.nodes);
  showCaches(stats.caches, may.flush);
  chart(stats, numberOf);
  if (isFirst && may.bigkeys && stats.keys <= FEW_KEYS) searchBigKeys(databases());
}

/** The databases that have keys. */
const databases = () => new Set(stats?.nodes.flatMap((node) => node.databases) ?? [0]);

const ACTIONS = {
  drain: (node) => ({
    question: `Drain ${node}?`,
    effect: "Its partitions move to the other nodes, and it is given no more. Clients see no errors.",
    verb: "Drain",
    route: "drain",
    body: { node },
    hasDryRun: true,
  }),
  undrain: (node) => ({
    question: `Undrain ${node}?`,
    effect: "It is given its share of the partitions again.",
    verb: "Undrain",
    route: "drain",
    body: { node, cancel: true },
  }),
  rebalance: () => ({
    question: "Rebalance the cluster?",
    effect: "Partitions that were placed by hand are spread evenly again.",
    verb: "Rebalance",
    route: "rebalance",
    hasDryRun: true,
  }),
  save: () => ({
    question: "Save a snapshot?",
    effect: "Every node writes its data to disk in the background, and replaces its last snapshot.",
    verb: "Save",
    route: "save",
  }),
  flush: (cache) => ({
    question: `Flush ${cache}?`,
    effect: "All keys of this cache are removed, on all nodes. This cannot be undone.",
    verb: "Flush",
    route: "flush",
    body: { cache },
  }),
};

document.addEventListener("click", ({ target }) => {
  const { action, argument } = target.dataset ?? {};
  if (action) act(ACTIONS[action](argument));
});
$("#bigkeys button").onclick = () => searchBigKeys(databases());
$("#hotkeys button").onclick = async () => {
  try {
    await ask("hotkeys", {});
    showHotKeys(await ask("hotkeys"));
  } catch (error) {
    toast(`Sampling failed: ${error.message}`, "bad");
  }
};

for (await refreshSession(); !may; await refreshSession()) await sleep(FAST_MS);
repeat(refreshSession);
show("bigkeys", note(may.bigkeys ? "No search has been made." : DENIED));
if (!may.cluster && !may.nodes) show("nodes", note(DENIED));
follow("cluster", ["safe", "partitions", "events"], useCluster, () => FAST_MS);
follow("nodes", ["fast", "full", "caches"], useNodes, () => FAST_MS);
follow("hotkeys", ["hotkeys"], showHotKeys, () => SLOW_MS);
follow("slowlog", ["slowlog"], showSlowCommands, () => SLOW_MS);
// Listing very many locks takes long, so each adds a millisecond to the pause.
follow("locks", ["locks"], showLocks, (answer) => SLOW_MS + Math.min(answer?.count ?? 0, 12 * SLOW_MS));
