// The clients of all nodes: how many each application has, and the connections that stand out.
import { $, bytes, count, el, note, plural, show, span, table } from "./dom.js";

const ROWS = 10;
/** What the flags of CLIENT LIST mean. */
const FLAGS = { b: "blocked", P: "subscribed", x: "in a transaction", O: "monitor", S: "replica" };

/** The query for the clients that the form asks for. */
export const wantedClients = () => Object.fromEntries(new FormData($("#clients form")));

export function showClients({ count: all, matching, groups, clients, silent }) {
  const ofGroups = [
    ["From", ({ host, user, library }) => el("span", el("span.name", host), el("small", [user, library].filter(Boolean).join(" · ")))],
    ["Connections", (group) => group.count, "number"],
  ];
  const doing = ({ db, flags }) => [`database ${db}`, ...[...flags].map((flag) => FLAGS[flag])].filter(Boolean).join(" · ");
  const ofClients = [
    ["Connection", ({ name, address, id, user, node }) => el("span", el("span.name", name ? `${name} (${address})` : address), el("small", `${user} at ${node} · id ${id}`))],
    ["Last command", (client) => el("span", el("code", client.command === "NULL" ? "–" : client.command), el("small", doing(client))), "broad"],
    ["Requests", (client) => count(client.requests), "number"],
    ["Memory", (client) => bytes(client.bytes), "number"],
    ["Idle", (client) => el("span", span(1000 * client.idle_s), el("small", `of ${span(1000 * client.age_s)}`)), "number"],
  ];
  show(
    "clients",
    matching > 0 && el("div.panes", table(ofGroups, groups.slice(0, ROWS)), table(ofClients, clients.slice(0, ROWS))),
    note(`${matching < all ? `${matching} of ` : ""}${plural(all, "connection")}${matching > ROWS ? `; the first ${ROWS} are listed` : ""}.`),
    silent.length > 0 && note(`No answer from ${silent.join(", ")}.`),
  );
}
