// The key browser: searches page by page, and shows the key that is chosen.
import { ask, DENIED, withQuery } from "./api.js";
import { $, bytes, count, el, fill, note, plural, show, span, sum, table } from "./dom.js";
import { holderOf } from "./keys.js";

const PAGE_KEYS = 25;
/** The bytes in a line of a hex dump. A phone has no room for more. */
const DUMP_BYTES = 8;
/** For each type but strings and JSON: what its length counts, and the headings of its rows. */
const TYPES = {
  hash: [["field"], ["Field", "Value"]],
  list: [["element"], ["Element"]],
  set: [["member"], ["Member"]],
  zset: [["member"], ["Member", "Score"]],
  stream: [["entry", "entries"], ["Entry, latest first", "Field", "Value"]],
  "MBbloom--": [["item"], ["Figure", "Value"]],
};

const form = $("#browser form");
/** The latest search: its query, the keys so far, the next cursor, and the page that is shown. */
let search;
/** The latest request for a key. The answers to earlier ones are dropped. */
let chosen;
/** Whether the user has begun to use the form. From then on, only the user changes the database. */
let isFormTouched = false;

/** Offers the databases that an answer of /api/session allows. */
export function offerDatabases({ may, caches }) {
  const all = [...new Set([...may.keys, ...may.tags])].sort((a, b) => a - b);
  const name = (db) => caches.find((cache) => cache.db === db)?.name ?? `database ${db}`;
  const selected = form.elements.db.value;
  fill("#browser select", ...all.map((db) => new Option(name(db), db)));
  if (form.elements.db.value !== selected && all.includes(Number(selected || NaN))) form.elements.db.value = selected;
  form.hidden = all.length === 0;
  form.elements.tag.hidden = may.tags.length === 0;
  if (!search) show("browser", form.hidden && note(DENIED));
}

/** Selects the offered database with the most keys, according to the INFO of `nodes`. */
export function suggestDatabase(nodes) {
  if (isFormTouched) return;
  const keysIn = ({ value: db }) => sum(nodes, ({ info }) => info[`db${db}`]?.keys);
  const [largest] = [...form.elements.db.options].sort((a, b) => keysIn(b) - keysIn(a));
  if (largest) largest.selected = true;
}

for (const event of ["focusin", "input", "submit"]) form.addEventListener(event, () => (isFormTouched = true));

form.onsubmit = (event) => {
  event.preventDefault();
  search = { query: Object.fromEntries([...new FormData(form)].filter(([, value]) => value)), keys: [] };
  chosen = undefined;
  $("#key").hidden = true;
  turnTo(0);
};

function closeSearch() {
  search = undefined;
  chosen = undefined;
  $("#key").hidden = true;
  show("browser");
}

/** Shows a page, and searches on until that is full. */
async function turnTo(page) {
  const current = Object.assign(search, { page, failure: null, isStopped: false });
  if (current.isRunning) return showKeys();
  current.isRunning = true;
  try {
    // One key more tells whether there is a next page.
    while (current === search && !current.isStopped && current.cursor !== "0" && current.keys.length <= (current.page + 1) * PAGE_KEYS) {
      showKeys();
      const { cursor, keys } = await ask(withQuery("keys", { ...current.query, cursor: current.cursor ?? 0 }));
      // A scan begins again when a region is made.
      const known = new Set(current.keys.map(({ id }) => id));
      current.keys.push(...keys.filter(({ id }) => id === null || !known.has(id)));
      current.cursor = cursor;
    }
  } catch (error) {
    current.failure = error.message;
  }
  current.isRunning = false;
  if (current === search) showKeys();
}

/** A button whose `data` the section's handler of clicks acts on. */
function control(name, text, data) {
  const element = el(name, text);
  Object.assign(element.dataset, data);
  return element;
}

const size = ({ type, length }) => (length === undefined ? "–" : TYPES[type] ? plural(length, ...TYPES[type][0]) : bytes(length));
const ttl = (ms) => (ms === undefined ? "–" : ms === null ? "none" : span(ms));

function showKeys() {
  const { keys, page, cursor, isRunning, failure } = search;
  const [from, to] = [page * PAGE_KEYS, Math.min(keys.length, (page + 1) * PAGE_KEYS)];
  const name = ({ key, id, lock }) => el(
    "span",
    id === null ? el("code", key) : control("button.link", el("code", key || '""'), { id }),
    lock ? el("span.pill.warn", "locked") : null,
    id === null && el("small", "Its name is too long to open it here."),
  );
  const columns = [["Key", name], ["Type", ({ type }) => type ?? "–", "number"], ["Size", size, "number"], ["TTL", (key) => ttl(key.left_ms), "number"]];
  const isDone = cursor === "0";
  const found = to > from ? `Keys ${from + 1}–${to}${isDone ? ` of ${keys.length}` : ""}.` : `No keys found${isDone ? "" : " so far"}.`;
  const controls = [
    page > 0 && control("button", "Previous", { page: page - 1 }),
    keys.length > to && control("button", "Next", { page: page + 1 }),
    isRunning ? control("button", "Stop", { stop: "" }) : !isDone && keys.length === to && control("button", "Go on", { page }),
    !isRunning && control("button", "Close", { close: "" }),
  ];
  show("browser", el("div.controls", note(failure ?? (isRunning ? `Searching… ${found}` : found)), ...controls), to > from && table(columns, keys.slice(from, to)));
}

async function open(id) {
  const request = (chosen = ask(withQuery("key", { db: search.query.db, id })));
  const parts = await request.then(describe, (error) => [note(error.message)]);
  if (request !== chosen) return;
  fill("#key", ...parts);
  $("#key").hidden = false;
  $("#key").scrollIntoView({ block: "nearest" });
}

function describe(key) {
  // The node leaves out what the user may not see.
  const fact = (name, value, format) => [el("dt", name), el("dd", value === undefined ? el("span.muted", DENIED) : format(value))];
  const tags = (all) => el("span", ...all.map((tag) => el("code.tag", tag)), key.tag_count > all.length && `and ${count(key.tag_count - all.length)} more`);
  const lock = (lock) => `held for ${span(lock.held_ms)} by client ${lock.client}${lock.node && ` of ${holderOf(lock)}`}; ends in ${span(lock.left_ms)}`;
  const title = el("h3", el("code", key.key));
  if (key.type === "none") return [title, note("This key no longer exists.")];
  const facts = [
    ...fact("Type", key.type, (type) => [type, key.length >= 0 && size(key), key.bytes && `${bytes(key.bytes)} of memory`].filter(Boolean).join(" · ")),
    ...fact("TTL", key.left_ms, ttl),
    ...fact("Tags", key.tags, (all) => (all.length > 0 ? tags(all) : "none")),
    ...fact("Lock", key.lock, (held) => (held ? lock(held) : "none")),
    ...fact("Node", key.node, (node) => `${node ?? "this node"} · partition ${key.partition}`),
  ];
  return [title, el("dl", ...facts), key.value ? valueOf(key) : note("Your user may not read its value."), key.has_more && note(`Cut off: it has ${size(key)}.`)];
}

function valueOf({ type, value, value_hex: hex }) {
  if (!TYPES[type]) return hex?.[0][0] ? hexDump(hex[0][0]) : el("pre.value", value[0][0]);
  const cell = (row, column) => {
    const digits = hex?.[row][column];
    return digits ? el("span", el("small", "hex "), el("code", digits.match(/..?/g).join(" "))) : el("code", value[row][column]);
  };
  return el("div.value", table(TYPES[type][1].map((heading, column) => [heading, (row) => cell(row, column)]), [...value.keys()]));
}

/** Lines of bytes in hex, each beside its printable characters. */
function hexDump(digits) {
  const pairs = digits.match(/../g);
  const printable = (pair) => String.fromCharCode(parseInt(pair, 16)).replace(/[^ -~]/, ".");
  const dump = el("pre.value");
  for (let at = 0; at < pairs.length; at += DUMP_BYTES) {
    const line = pairs.slice(at, at + DUMP_BYTES);
    dump.append(el("span.hex", el("span", line.join(" ").padEnd(3 * DUMP_BYTES - 1)), el("span", line.map(printable).join(""))));
  }
  return dump;
}

$("#browser .body").onclick = ({ target }) => {
  const data = target.closest("button")?.dataset ?? {};
  if ("id" in data) open(data.id);
  if ("page" in data) turnTo(Number(data.page));
  if ("stop" in data) search.isStopped = true;
  if ("close" in data) closeSearch();
};
