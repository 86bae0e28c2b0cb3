// The nodes, the gateways, the map of partitions, and the regions.
import { $, button, bytes, coloured, count, el, fold, gauge, plural, show, span, table } from "./dom.js";
import { toneOf, withSavings } from "./stats.js";

const SLOTS_PER_PARTITION = 64;
const TONES = { up: "good", witness: "good", draining: "warn", drained: "warn", unreached: "bad", down: "bad" };
const CAUSES = {
  no_copy: "the replica had no copy",
  memory: "the copy was dropped to free memory",
  mostly_changed: "most keys had changed",
};

/** The addresses of all nodes that have been seen, so that each keeps its colour. */
const seen = [];

export function numberOf(address) {
  if (!seen.includes(address)) seen.push(address);
  return seen.indexOf(address);
}

export const isGone = (node) => TONES[node.state] === "bad";

/** `cluster` or `stats` may be missing, if the user may not see them. */
export function showNodes(cluster, stats, may) {
  const members = cluster?.nodes ?? stats.nodes.map(({ address }) => ({ address, state: "up" }));
  const rows = members.map((member) => {
    // A lone node is not listed by its address.
    const figures = stats?.nodes.find(({ address }) => address === (member.address ?? address));
    return { ...member, address: member.address ?? figures?.address, figures: isGone(member) ? undefined : figures };
  });
  const columns = [
    ["Node", describe],
    ["State", (node) => el("div", el(`span.pill.${TONES[node.state]}`, node.state), ...recovery(node).map((fact) => el("small", fact)))],
    ["Version", ({ figures }) => (figures ? version(figures) : "–")],
    ["Memory", ({ figures }) => (figures ? memory(figures) : "–")],
    ["Disk", (node) => (node.disk ? disk(node.disk) : "–"), "broad"],
    ["Clients", ({ figures }) => count(figures?.info.connected_clients), "number"],
    ["Keys", ({ figures }) => count(figures?.keys), "number"],
    ["Traffic", ({ figures }) => (figures?.requests >= 0 ? traffic(figures) : "–"), "number"],
    ["Partitions", (node) => (cluster ? el("span", node.serves, el("small", plural(node.copies, "replica"))) : "–"), "number"],
    ["", (node) => rows.length > 1 && actionFor(node, may), "number"],
  ];
  const sent = causes(cluster?.full_syncs ?? {});
  show("nodes", table(columns, rows), sent !== "" && el("small", `Full syncs sent by the running nodes: ${sent}.`));
}

const causes = (counts) => Object.entries(counts).filter(([, number]) => number > 0).map(([cause, number]) => `${number} as ${CAUSES[cause]}`).join(", ");

/** What there is to say about a node that is waited for, or catches up. */
function recovery({ waited_for: wait, catching_up: left }) {
  if (wait) return [wait.is_loading ? "waited for while it loads" : `waited for, about ${span(1000 * wait.left_s)} more`];
  if (!left) return [];
  const full = causes(left.full_syncs);
  return [
    `catching up: ${plural(left.copies, "copy", "copies")} and about ${count(left.keys)} keys left`,
    left.comparing > 0 && `${left.comparing} being compared`,
    full && `full syncs: ${full}`,
  ].filter(Boolean);
}

function describe(node) {
  const facts = [node.zone && `zone ${node.zone}`, node.leads && "leader", node.is_self && "this node"];
  const dot = coloured(el("i.dot"), node.address ? numberOf(node.address) : 0);
  return el("span", el("span.name", dot, node.address ?? "this node"), el("small", facts.filter(Boolean).join(" · ")));
}

const version = ({ info }) => el("span", info.shoal_version, el("small", `up for ${span(1000 * info.uptime_in_seconds)}`));

function memory(figures) {
  const { used_memory: used, compression_saved_bytes: saved } = figures.info;
  return withSavings(gauge(`${bytes(used)} of ${bytes(figures.limit)}`, figures.share, toneOf(figures)), saved);
}

function disk({ free_bytes: free, appendfsync, save, saved, has_save_failed: hasFailed, failure }) {
  const snapshots = saved ? `saved ${span(Math.max(0, Date.now() - 1000 * saved))} ago` : save && "not saved yet";
  const kept = [appendfsync && "log", snapshots].filter(Boolean).join(" · ") || "keeps nothing";
  return el("span", `${bytes(free)} free`, Boolean(failure || hasFailed) && el("span.pill.bad", failure ? "failing" : "save failed"), el("small", failure ?? kept));
}

const traffic = (figures) => el("span", `${count(figures.requests)} req/s`, el("small", `${bytes(figures.traffic)}/s`));

function actionFor({ state, address, id }, may) {
  // By its id, as a new member may have its address.
  if (state === "down") return may.forget && button("Forget", "forget", id);
  if (!may.drain) return false;
  if (state === "up") return button("Drain", "drain", address);
  return state.startsWith("drain") && button("Undrain", "undrain", address);
}

export function showGateways({ gateways }) {
  const columns = [
    ["Gateway", ({ address, zone }) => el("span", el("span.name", address), el("small", zone && `zone ${zone}`))],
    ["Version", ({ version }) => version],
    ["Memory", ({ used_bytes: used }) => bytes(used), "number"],
    ["Clients", ({ clients }) => count(clients), "number"],
    ["Traffic", ({ requests_per_s: requests }) => `${count(requests)} req/s`, "number"],
  ];
  $("#gateways").hidden = gateways.length === 0;
  show("gateways", table(columns, gateways));
}

export function showPartitions({ nodes, partitions, copies: wanted }) {
  const name = (place) => nodes[place].address ?? "this node";
  const paint = (element, place) => coloured(element, nodes[place].address ? numberOf(nodes[place].address) : 0);
  const cell = ({ primary, copies, joining, moving_to: heir }, number) => {
    const replicas = copies.filter((place) => place !== primary);
    const lacks = Math.max(0, wanted - copies.length);
    const isMoving = joining.length > 0 || heir !== null;
    const marks = [...replicas.map((place) => paint(el("i"), place)), ...Array.from({ length: lacks }, () => el("i.lacking"))];
    const element = primary === null ? el("div.cell.unserved") : paint(el(`div.cell.${isMoving ? "moving" : ""}`, ...marks), primary);
    const lines = [
      `Partition ${number}, slots ${number * SLOTS_PER_PARTITION}–${(number + 1) * SLOTS_PER_PARTITION - 1}`,
      primary === null ? "served by nobody" : `served by ${name(primary)}`,
      ...replicas.map((place) => `a replica at ${name(place)}`),
      ...joining.map((place) => `being copied to ${name(place)}`),
      heir !== null && `being handed over to ${name(heir)}`,
      lacks > 0 && `lacks ${plural(lacks, "copy", "copies")}`,
    ];
    element.title = lines.filter(Boolean).join("\n");
    return element;
  };
  show("partitions", el("div.map", ...partitions.map(cell)));
}

export function showRegions({ regions }) {
  if (regions.length === 0) return fold("regions", "regions");
  const prefix = ({ prefix, db, made, state }) => {
    return el("span", prefix ? el("code", prefix) : "all keys", state !== "ready" && el("span.pill.warn", state), el("small", `database ${db} · made ${made}`));
  };
  const columns = [
    ["Prefix", prefix],
    ["Node", ({ node }) => node ?? "–", "broad"],
    ["Keys", ({ keys }) => count(keys), "number"],
    ["Memory", ({ memory }) => bytes(memory), "number"],
    ["Requests", ({ requests }) => count(requests), "number"],
  ];
  show("regions", table(columns, regions.toSorted((a, b) => b.memory - a.memory)));
}
