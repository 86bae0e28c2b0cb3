// Builds elements and formats numbers. Strings only ever become text, never markup.

export const $ = (selector) => document.querySelector(selector);

/** An element, as in `el("span.pill.good", "up")`. Children that are null or false are left out. */
export function el(name, ...children) {
  const [tag, ...classes] = name.split(".");
  const element = document.createElement(tag);
  element.className = classes.join(" ");
  element.append(...children.filter((child) => child != null && child !== false));
  return element;
}

/** Gives an element the colour of the node or series with this number. */
export function coloured(element, number) {
  element.style.setProperty("--colour", `var(--c${number % 8})`);
  return element;
}

/** A button for `action`, which is a name and its argument. `main.js` handles its clicks. */
export function button(text, action, argument) {
  const element = el("button", text);
  Object.assign(element.dataset, { action, argument });
  return element;
}

export const note = (text) => el("p.note", text);

/** A bar with a caption. `share` is between 0 and 1. */
export function gauge(caption, share, tone = "") {
  const bar = el("i");
  bar.style.width = `${(100 * Math.min(share, 1)).toFixed(1)}%`;
  return el(`div.gauge.${tone}`, caption, el("div", bar));
}

/** A table. Each column is a heading, a function from a row to its cell, and optionally a class. */
export function table(columns, rows) {
  const cell = (row, [heading, value, kind = ""]) => {
    const element = el(`td.${kind}`, value(row));
    element.dataset.label = heading;
    return element;
  };
  return el(
    "table",
    el("thead", el("tr", ...columns.map(([heading, , kind = ""]) => el(`th.${kind}`, heading)))),
    el("tbody", ...rows.map((row) => el("tr", ...columns.map((column) => cell(row, column))))),
  );
}

/** Gives an element these `children`. What is unchanged stays in place, and so do the focus and a selection. */
export const fill = (selector, ...children) => patchChildren($(selector), el("div", ...children));

/** Fills a section's body, and unfolds the section. */
export function show(section, ...children) {
  fill(`#${section} .body`, ...children);
  unfold(section);
}

/** What each folded section would show, by its id. */
const folded = new Map();

/** Hides an empty section. The page's last line then says that there are no `things`. */
export function fold(section, things) {
  $(`#${section}`).hidden = true;
  folded.set(section, things);
  listFolded();
}

export function unfold(section) {
  if (!folded.delete(section)) return;
  $(`#${section}`).hidden = false;
  listFolded();
}

function listFolded() {
  const things = new Intl.ListFormat("en-GB", { type: "disjunction" }).format([...folded.values()].sort());
  fill("#folded", things && `There are no ${things} to show.`);
}

function patchChildren(old, wanted) {
  const fresh = [...wanted.childNodes];
  [...old.childNodes].slice(fresh.length).forEach((child) => child.remove());
  fresh.forEach((child, at) => (old.childNodes[at] ? patch(old.childNodes[at], child) : old.append(child)));
}

function patch(old, wanted) {
  if (old.isEqualNode(wanted)) return;
  if (old.cloneNode().isEqualNode(wanted.cloneNode())) patchChildren(old, wanted);
  else old.replaceWith(wanted);
}

export const sum = (items, figure) => items.reduce((total, item) => total + (figure(item) || 0), 0);
export const plural = (number, noun, nouns = `${noun}s`) => `${number} ${number === 1 ? noun : nouns}`;

/** Three digits of `value`, in the largest of `units` that fits; each is `step` times the one before. */
function scaled(value, step, units) {
  if (!Number.isFinite(value)) return "–";
  let at = 0;
  for (; value >= 999.5 && at < units.length - 1; at++) value /= step;
  return `${Number(value.toPrecision(3))}${units[at]}`;
}

export const count = (value) => scaled(value == null ? NaN : Math.round(value), 1000, ["", " k", " M", " G"]);
export const perSecond = (value) => scaled(value, 1000, ["", " k", " M"]);
export const bytes = (value) => scaled(value, 1024, [" B", " KB", " MB", " GB", " TB"]);
export const micros = (value) => scaled(value, 1000, [" µs", " ms", " s"]);
export const percent = (share) => (Number.isFinite(share) ? `${Number((100 * share).toFixed(1))} %` : "–");
export const clock = (ms) => new Date(ms).toLocaleTimeString([], { hour12: false });

export function span(ms) {
  const [length, unit] = [[864e5, "d"], [36e5, "h"], [6e4, "min"]].find(([length]) => ms >= 2 * length) ?? [1e3, "s"];
  return `${Math.round(ms / length)} ${unit}`;
}
