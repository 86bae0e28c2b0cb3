// The key browser: searches page by page, and shows the key that is chosen.
import { ask, DENIED, withQuery } from "./api.js";
import { $, bytes, count, el, fill, note, plural, show, span, table } from "./dom.js";
import { holderOf } from "./keys.js";

const PAGE_KEYS = 25;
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

/** Offers the databases that an answer of /api/session allows. */
export function offerDatabases({ may, caches }) {
  const all = [...new Set([...may.keys, ...may.tags])].sort((a, b) => a - b);
  const name = (db) => caches.find((cache) => cache.db === db)?.name ?? `database ${db}`;
  const selected = form.elements.db.value;
  fill("#browser select", ...all.map((db) => new Option(name(db), db)));
  if (form.elements.db.value !== selected && all.includes(Number(selected || NaN))) form.elements.db.value = selected;
  form.hidden = all.length === 0;
  form.elements.tag.hidden = may.tags.length === 0;
  if (!search) show("browser", note(form.hidden ? DENIED : "Looking at a key does not count as using it."));
}

form.onsubmit = (event) => {
  event.preventDefault();
  search = { query: Object.fromEntries([...new FormData(form)].filter(([, value]) => value)), keys: [] };
  chosen = undefined;
  $("#key").hidden = true;
  turnTo(0);
};

/** Shows a page, and searches on until that is full. */
async function turnTo(page) {
  const own = Object.assign(search, { page, failure: null, isStopped: false });
  if (own.isRunning) return showKeys();
  own.isRunning = true;
  try {
    // One key more tells whether there is a next page.
    while (own === search && !own.isStopped && own.cursor !== "0" && own.keys.length <= (own.page + 1) * PAGE_KEYS) {
      showKeys();
      const { cursor, keys } = await ask(withQuery("keys", { ...own.query, cursor: own.cursor ?? 0 }));
      // A scan begins again when a region is made.
      const known = new Set(own.keys.map(({ id }) => id));
      own.keys.push(...keys.filter(({ id }) => id === null || !known.has(id)));
      own.cursor = cursor;
    }
  } catch (error) {
    own.failure = error.message;
  }
  own.isRunning = false;
  showKeys();
}

/** A button whose `data` the section's handler of clicks acts on. */
function control(name, text, data) {
  const element = el(name, text);
  Object.assign(element.dataset, data);
  return element;
}

const size = ({ type, length }) => (length === undefined ? "–" : TYPES[type] ? plural(length, ...TYPES[type][0]) : bytes(length));
const lifetime = (ms) => (ms === undefined ? "–" : ms === null ? "unlimited" : span(ms));

function showKeys() {
  const { keys, page, cursor, isRunning, failure } = search;
  const [from, to] = [page * PAGE_KEYS, Math.min(keys.length, (page + 1) * PAGE_KEYS)];
  const name = ({ key, id, lock }) => el(
    "span",
    id === null ? el("code", key) : control("button.link", el("code", key || '""'), { id }),
    lock ? el("span.pill.warn", "locked") : null,
    id === null && el("small", "Its name is too long to open it here."),
  );
  const columns = [["Key", name], ["Type", ({ type }) => type ?? "–", "number"], ["Size", size, "number"], ["Lifetime", (key) => lifetime(key.left_ms), "number"]];
  const isDone = cursor === "0";
  const found = to > from ? `Keys ${from + 1}–${to}${isDone ? ` of ${keys.length}` : ""}.` : `No keys found${isDone ? "" : " so far"}.`;
  const controls = [
    page > 0 && control("button", "Previous", { page: page - 1 }),
    keys.length > to && control("button", "Next", { page: page + 1 }),
    isRunning ? control("button", "Stop", { stop: "" }) : !isDone && keys.length === to && control("button", "Go on", { page }),
  ];
  show("browser", el("div.controls", note(failure ?? (isRunning ? `Searching… ${found}` : found)), ...controls), to > from && table(columns, keys.slice(from, to)));
}

async function open(id) {
  const own = (chosen = ask(withQuery("key", { db: search.query.db, id })));
  const parts = await own.then(describe, (error) => [note(error.message)]);
  if (own !== chosen) return;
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
    ...fact("Lifetime", key.left_ms, lifetime),
    ...fact("Tags", key.tags, (all) => (all.length > 0 ? tags(all) : "none")),
    ...fact("Lock", key.lock, (held) => (held ? lock(held) : "none")),
    ...fact("Node", key.node, (node) => `${node ?? "this node"} · partition ${key.partition}`),
  ];
  return [title, el("dl", ...facts), key.value ? valueOf(key) : note("Your user may not read its value."), key.has_more && note(`Cut off: it has ${size(key)}.`)];
}

function valueOf({ type, value }) {
  if (!TYPES[type]) return el("pre.value", value[0][0]);
  return el("div.value", table(TYPES[type][1].map((heading, at) => [heading, (row) => el("code", row[at])]), value));
}

$("#browser .body").onclick = ({ target }) => {
  const data = target.closest("button")?.dataset ?? {};
  if ("id" in data) open(data.id);
  if ("page" in data) turnTo(Number(data.page));
  if ("stop" in data) search.isStopped = true;
};
