// The nodes, the map of partitions, and the events that follow from their changes.
import { button, bytes, clock, coloured, count, el, gauge, note, plural, show, table } from "./dom.js";
import { NEARLY_FULL } from "./stats.js";

const SLOTS_PER_PARTITION = 64;
const MAX_EVENTS = 100;
const TONES = { up: "good", witness: "good", draining: "warn", drained: "warn", unreached: "bad", down: "bad" };

/** The addresses of all nodes that have been seen, so that each keeps its colour. */
const seen = [];

export function numberOf(address) {
  if (!seen.includes(address)) seen.push(address);
  return seen.indexOf(address);
}

export const isGone = (node) => TONES[node.state] === "bad";

/** `cluster` or `stats` may be missing, if the user may not see them. */
export function showNodes(cluster, stats, mayDrain) {
  const members = cluster?.nodes ?? stats.nodes.map(({ address }) => ({ address, state: "up" }));
  const rows = members.map((member) => {
    // A lone node is not listed by its address.
    const figures = stats?.nodes.find(({ address }) => address === (member.address ?? address));
    return { ...member, address: member.address ?? figures?.address, figures: isGone(member) ? undefined : figures };
  });
  const columns = [
    ["Node", describe],
    ["State", ({ state }) => el(`span.pill.${TONES[state]}`, state)],
    ["Memory", ({ figures }) => (figures ? memory(figures) : "–")],
    ["Keys", ({ figures }) => count(figures?.keys), "number"],
    ["Traffic", ({ figures }) => (figures?.requests >= 0 ? traffic(figures) : "–"), "number"],
    ["Partitions", (node) => (cluster ? el("span", node.serves, el("small", plural(node.copies, "copy", "copies"))) : "–"), "number"],
    ["", (node) => mayDrain && rows.length > 1 && drainButton(node), "number"],
  ];
  show("nodes", table(columns, rows));
}

function describe(node) {
  const facts = [node.zone && `zone ${node.zone}`, node.leads && "leader", node.is_self && "this node"];
  const dot = coloured(el("i.dot"), node.address ? numberOf(node.address) : 0);
  return el("span", el("span.name", dot, node.address ?? "this node"), el("small", facts.filter(Boolean).join(" · ")));
}

function memory({ info, limit }) {
  const share = info.used_memory / limit;
  return gauge(`${bytes(info.used_memory)} of ${bytes(limit)}`, share, share > NEARLY_FULL ? "warn" : "");
}

const traffic = (figures) => el("span", `${count(figures.requests)} req/s`, el("small", `${bytes(figures.traffic)}/s`));

function drainButton({ state, address }) {
  if (state === "up") return button("Drain", "drain", address);
  return state.startsWith("drain") && button("Undrain", "undrain", address);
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
      ...replicas.map((place) => `a copy at ${name(place)}`),
      ...joining.map((place) => `being copied to ${name(place)}`),
      heir !== null && `being handed over to ${name(heir)}`,
      lacks > 0 && `lacks ${plural(lacks, "copy", "copies")}`,
    ];
    element.title = lines.filter(Boolean).join("\n");
    return element;
  };
  show("partitions", el("div.map", ...partitions.map(cell)));
}

const events = [];

/** Shows the events, after adding those that lie between two answers of /api/cluster. */
export function showEvents(before, now) {
  for (const [tone, text] of before ? changes(before, now) : []) events.unshift({ tone, text, ms: Date.now() });
  events.splice(MAX_EVENTS);
  const line = ({ tone, text, ms }) => el(`li.${tone}`, el("time", clock(ms)), el("span", text));
  show("events", events.length > 0 ? el("ol", ...events.map(line)) : note("Nothing has happened since this page was opened."));
}

function* changes(before, now) {
  for (const node of now.nodes.filter(({ id }) => id)) {
    const old = before.nodes.find(({ id }) => id === node.id);
    if (!old && !node.is_self) yield ["good", `${node.address} has joined`];
    else if (old && old.state !== node.state) yield [TONES[node.state], `${node.address} is ${node.state}`];
    if (old && node.leads && !old.leads) yield ["", `${node.address} leads the cluster`];
  }
  for (const node of before.nodes.filter((old) => old.id && !now.nodes.some(({ id }) => id === old.id))) {
    yield ["", `${node.address} has been forgotten`];
  }
  const hasFailedOver = now.failovers > before.failovers;
  if (hasFailedOver) yield ["warn", "Failover: replicas have taken over the partitions of a node"];
  if (now.unserved > 0 && before.unserved === 0) yield ["bad", `Nobody serves ${plural(now.unserved, "partition")}`];
  if (now.unserved === 0 && before.unserved > 0) yield ["good", "All partitions are served again"];
  if (now.degraded > 0 && before.degraded === 0) yield ["warn", "Some partitions lack a copy"];
  if (now.degraded === 0 && (before.degraded > 0 || hasFailedOver)) {
    yield ["good", `Copies rebuilt: every partition has ${plural(now.copies, "copy", "copies")}`];
  }
}
