// The server or site that this cluster follows, and those that follow it.
import { $, bytes, el, micros, show, table } from "./dom.js";

/** A link that is further behind than this is flagged. */
const BEHIND_MS = 10_000;

/** All links, by the INFO of all `nodes`. */
export function linksOf(nodes) {
  const source = nodes.find(({ info }) => info.role === "slave");
  const links = [...(source ? [toSource(source.info)] : []), ...nodes.flatMap(toFollowers)];
  return links.map((link) => ({ ...link, isCurrent: ["following", "online"].includes(link.state) && link.lagMs < BEHIND_MS }));
}

const toSource = (info) => ({
  address: `${info.master_host}:${info.master_port}`,
  role: info.shoal_standby ? "this site is its standby" : "imported from",
  state: info.shoal_import_state,
  lagMs: info.shoal_import_lag_ms,
  lagBytes: info.shoal_import_lag_bytes,
  remark: info.shoal_import_error ?? info.shoal_import_warning,
});

function toFollowers({ address, info }) {
  return Object.entries(info).filter(([name]) => /^shoal_follower\d/.test(name)).map(([, follower]) => {
    const lacking = Object.keys(follower).filter((name) => name.startsWith("left_out_") && follower[name] > 0);
    return {
      address: follower.addr,
      role: `${follower.dialect === "shoal" ? "a standby site" : "a replica"}, fed by ${address}`,
      state: follower.state,
      lagMs: follower.lag_ms,
      lagBytes: follower.lag_bytes,
      remark: lacking.length > 0 && `Left out: ${lacking.map((name) => name.slice("left_out_".length).replace("_", " ")).join(", ")}`,
    };
  });
}

export function showReplication(nodes) {
  const links = linksOf(nodes);
  $("#replication").hidden = links.length === 0;
  const columns = [
    ["Server", ({ address, role }) => el("span", el("span.name", address), el("small", role))],
    ["State", ({ state, isCurrent, remark }) => el("span", el(`span.pill.${isCurrent ? "good" : "warn"}`, state), el("small", remark || ""))],
    ["Lag", ({ lagMs, lagBytes }) => el("span", micros(lagMs * 1000), el("small", bytes(lagBytes))), "number"],
  ];
  show("replication", table(columns, links));
}
