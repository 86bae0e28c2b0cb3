// The dashboard: polls the node, passes the answers to the parts of the page, and handles its buttons.
import { act, ask, DENIED, repeat, sleep, toast, withQuery } from "./api.js";
import { offerDatabases, suggestDatabase } from "./browser.js";
import { showClients, wantedClients } from "./clients.js";
import { showGateways, showNodes, showPartitions, showRegions } from "./cluster.js";
import { $, clock, note, plural, show, sum } from "./dom.js";
import { addPoints, newerPoints, showEvents } from "./history.js";
import { searchBigKeys, showHotKeys, showLocks, showSlowCommands } from "./keys.js";
import { showReplication } from "./replication.js";
import { digest, showCaches, worstFirst } from "./stats.js";
import { hasRoom, isFast, isSafe, showVerdict } from "./verdicts.js";

const FAST_MS = 1000;
const SLOW_MS = 5000;
/** A node that takes longer to tell its own state counts as not answering. */
const OFFLINE_MS = 5000;
/** With at most this many keys, big ones are searched without being asked for. */
const FEW_KEYS = 100_000;

/** The latest answers. */
let may, cluster, stats;
let recent = { refusals: [] };

/** Polls `route` while the user may use it. Its failure is shown in `sections`. Returns a function that asks at once. */
function follow(route, sections, use, pauseMs, query = () => null) {
  // After a failure, the last answer still tells how costly it is to ask.
  let asked = 0;
  let answer;
  const step = async () => {
    const request = ++asked;
    try {
      if (!may[route]) throw new Error(DENIED);
      answer = await ask(withQuery(route, query()));
      if (request === asked) use(answer);
    } catch (error) {
      // While the node does not answer at all, the last figures stay.
      if (error.name === "Error") sections.forEach((section) => showFailure(section, error.message));
    }
    return pauseMs(answer);
  };
  repeat(step);
  return step;
}

function showFailure(section, why) {
  if ($(`#${section} .body`)) show(section, note(why));
  else showVerdict(section, [["", "Unknown", why]]);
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
    $("#clients form").hidden = !may.clients;
    $("#charts").hidden = $("#range").hidden = !may.history;
    offerDatabases(session);
    $("#offline").hidden = true;
  } catch (error) {
    const why = error.name === "Error" ? error.message : "This node does not answer";
    if ($("#offline").hidden) $("#offline").textContent = `${why}. The figures are those of ${clock(Date.now())}.`;
    $("#offline").hidden = false;
  }
  return FAST_MS;
}

function useCluster(answer) {
  cluster = answer;
  $("#about").textContent = cluster.id ? `cluster ${cluster.id} · ${plural(cluster.nodes.length, "node")}` : "a single node";
  $("#rebalance").hidden = !may.rebalance || !cluster.id;
  showVerdict("safe", isSafe(cluster, stats, recent));
  showNodes(cluster, stats, may);
  showGateways(cluster);
  showPartitions(cluster);
}

function useNodes(answer) {
  const isFirst = !stats;
  stats = digest(answer);
  showVerdict("fast", isFast(cluster, stats, recent));
  showVerdict("full", hasRoom(stats, recent));
  showNodes(cluster, stats, may);
  suggestDatabase(stats.nodes);
  showReplication(stats.nodes);
  showCaches(worstFirst(stats.caches, recent.refusals), may.flush);
  if (isFirst && may.bigkeys && stats.keys <= FEW_KEYS) searchBigKeys(databases());
}

function useHistory(answer) {
  recent = addPoints(answer);
  // The verdict quotes the latency chart, so both change together.
  if (stats) showVerdict("fast", isFast(cluster, stats, recent));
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
  forget: (node) => ({
    question: `Forget ${cluster.nodes.find(({ id }) => id === node).address}?`,
    effect: "It is removed from the cluster for good. This is refused if it has the only copy of any keys.",
    verb: "Forget",
    route: "forget",
    body: { node },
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
follow("cluster", ["safe", "partitions"], useCluster, () => FAST_MS);
follow("nodes", ["fast", "full", "caches"], useNodes, () => FAST_MS);
follow("history", [], useHistory, () => FAST_MS, newerPoints);
follow("events", ["events"], showEvents, () => 2 * FAST_MS);
follow("hotkeys", ["hotkeys"], showHotKeys, () => SLOW_MS);
follow("slowlog", ["slowlog"], showSlowCommands, () => SLOW_MS);
// Listing very many locks takes long, so each adds a millisecond to the pause.
follow("locks", ["locks"], showLocks, (answer) => SLOW_MS + Math.min(answer?.count ?? 0, 12 * SLOW_MS));
// The nodes visit every key of a region to count them, and write a long line for each client.
follow("regions", ["regions"], showRegions, (answer) => SLOW_MS + sum(answer?.regions ?? [], ({ keys }) => keys) / 10);
const listClients = follow("clients", ["clients"], showClients, (answer) => SLOW_MS + 5 * (answer?.count ?? 0), wantedClients);
$("#clients form").onsubmit = $("#clients select").onchange = (event) => {
  event.preventDefault();
  listClients();
};
