// The lists of hot keys, big keys, slow commands and locks.
import { ask } from "./api.js";
import { $, bytes, clock, el, fold, gauge, micros, note, percent, show, span, table } from "./dom.js";

const ROWS = 10;
/** A cursor names its partition above these bits. */
const CURSOR_STEP = 2 ** 32;
/** Longer commands are cut off. */
const MAX_COMMAND_LENGTH = 120;

const key = ({ key, db }) => el("span", el("code", key), db > 0 && el("small", `database ${db}`));

export function showHotKeys({ sample }) {
  $("#hotkeys button").disabled = Boolean(sample?.is_running);
  if (!sample) return show("hotkeys", note("No sample has been taken."));
  const traffic = new Map(sample.by_traffic.map(({ key, bytes }) => [key, bytes]));
  const share = ({ us }) => (us >= 0 && sample.total_us ? gauge(percent(us / sample.total_us), us / sample.total_us) : "–");
  const columns = [["Key", key], ["Share of the time", share], ["Traffic", ({ key }) => bytes(traffic.get(key)), "number"]];
  const rows = (sample.by_time.length > 0 ? sample.by_time : sample.by_traffic).slice(0, ROWS);
  const when = sample.is_running ? "Sampling…" : `Sampled for ${span(sample.duration_ms)} at ${clock(sample.began_ms)}.`;
  show("hotkeys", rows.length > 0 && table(columns, rows), note(when));
}

let isSearching = false;

/** Searches `databases` step by step, and shows the biggest keys so far. A second call stops it. */
export async function searchBigKeys(databases) {
  if (isSearching) return void (isSearching = false);
  const [search, failures] = [$("#bigkeys button"), []];
  let biggest = [];
  const draw = (text) => {
    const columns = [["Key", key], ["Type", ({ type }) => type], ["Memory", (row) => gauge(bytes(row.bytes), row.bytes / biggest[0].bytes)]];
    show("bigkeys", biggest.length > 0 && table(columns, biggest), note(text), ...failures.map(note));
  };
  isSearching = true;
  search.textContent = "Stop";
  for (const db of databases) {
    try {
      for (let cursor = null; cursor !== 0 && isSearching; ) {
        const step = await ask(`bigkeys?db=${db}&cursor=${cursor ?? 0}`);
        cursor = step.cursor;
        biggest = [...biggest, ...step.keys.map((row) => ({ ...row, db }))].sort((a, b) => b.bytes - a.bytes).slice(0, ROWS);
        draw(`Searching database ${db}: ${percent(cursor ? cursor / CURSOR_STEP / 256 : 1)}`);
      }
    } catch (error) {
      failures.push(`Database ${db}: ${error.message}`);
    }
  }
  draw(`${isSearching ? "Searched" : "Stopped"} at ${clock(Date.now())}${biggest.length > 0 ? "." : "; no keys found."}`);
  isSearching = false;
  search.textContent = "Search";
}

export function showSlowCommands({ commands }) {
  if (commands.length === 0) return fold("slowlog", "slow commands");
  const command = ({ command, client, client_name: name, node }) => {
    const text = command.join(" ");
    const short = text.length > MAX_COMMAND_LENGTH ? `${text.slice(0, MAX_COMMAND_LENGTH)}…` : text;
    // A joining node asks on the client port, so the log cannot tell it from a client.
    const hint = text === "CLUSTER NODES" && !name && " · may be a node that was joining";
    return el("span", el("code", short), el("small", `${name ? `${name} (${client})` : client} at ${node}`, hint));
  };
  const columns = [
    ["Command", command],
    ["Took", (row) => micros(row.duration_us), "number"],
    ["When", (row) => `${span(Math.max(0, Date.now() - 1000 * row.time))} ago`, "number"],
  ];
  show("slowlog", table(columns, commands.slice(0, ROWS)));
}

/** The address of the node whose client holds a lock. */
export const holderOf = ({ node }) => node.match(/\((.*)\)/)?.[1] ?? node;

export function showLocks({ count, locks }) {
  if (count === 0) return fold("locks", "held locks");
  const columns = [
    ["Key", key],
    ["Client", (lock) => el("span", lock.client, el("small", holderOf(lock))), "broad"],
    ["Held for", (lock) => span(lock.held_ms), "number"],
    ["Ends in", (lock) => span(lock.left_ms), "number"],
    ["Waiting", (lock) => lock.waiters, "number"],
  ];
  const more = count > ROWS && note(`The oldest ${ROWS} of ${count}.`);
  show("locks", table(columns, locks.slice(0, ROWS)), more);
}
