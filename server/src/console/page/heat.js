// A heat map of requests (keys top to bottom, time left to right), and the table of hot keys.

import { address, el, table, text } from "./page.js";

/** The number of samples kept per range. */
const COLUMNS = 60;
/** Maximum number of rows. Beyond it, ranges share a row, which shows the busiest of them. */
const ROWS_MAX = 120;
const LABELS_MAX = 10;

/** Each range with its request rates, oldest sample first. */
let known = [];

/** Records a sample. A new range inherits the history of the range that held its first key. */
export function remember(all) {
  const past = new Map(known.map((range) => [range.id, range.rates]));
  const ids = new Set(all.map((range) => range.id));
  const ended = known.filter((range) => !ids.has(range.id));
  const parent = (range) => ended.findLast((one) => one.keyspace === range.keyspace && order(one, range) <= 0)?.rates;
  known = all.map((range) => ({ ...range, rates: [...(past.get(range.id) ?? parent(range) ?? []), range.requests].slice(-COLUMNS) })).sort(order);
}

function order(one, other) {
  const compare = (left, right) => Number(left > right) - Number(left < right);
  const start = (range) => range.start.text ?? `\uffff${range.start.hex}`;
  return compare(one.keyspace, other.keyspace) || one.bucket - other.bucket || compare(start(one), start(other));
}

/** Returns the section for one keyspace or all, and a function that paints it once it is in the DOM. */
export function heat(keyspace) {
  const ranges = known.filter((range) => !keyspace || range.keyspace === keyspace);
  const max = ranges.reduce((found, range) => Math.max(found, ...range.rates), 0);
  const count = Math.min(LABELS_MAX, ranges.length);
  const label = (range) => el("span", {}, `${range.keyspace} ${range.bucket ? `partition ${range.bucket}` : text(range.start)}`);
  const section = el("section", {}, el("h2", {}, "Requests over time"),
    el("p", { class: "quiet" }, max ? `The strongest colour represents ${max.toLocaleString("en")} keys per second in one range. The latest sample is on the right.` : "No requests since you opened this page."),
    el("div", { class: "card heat" },
      el("div", {}, Array.from({ length: count }, (_, at) => label(ranges[Math.floor(at * ranges.length / count)]))),
      el("canvas", { width: COLUMNS, height: Math.min(ROWS_MAX, ranges.length), role: "img", "aria-label": "Requests by range and time; the table below lists the current rates" })),
    hotKeys(ranges.filter((range) => range.hot)));
  return [section, () => paint(document.querySelector(".heat canvas"), ranges, max)];
}

function paint(canvas, ranges, max) {
  const cells = new Float32Array(COLUMNS * canvas.height);
  ranges.forEach(({ rates }, index) => {
    const first = (Math.floor(index * canvas.height / ranges.length) + 1) * COLUMNS - rates.length;
    rates.forEach((rate, at) => { cells[first + at] = Math.max(cells[first + at], rate); });
  });
  const context = canvas.getContext("2d");
  context.clearRect(0, 0, COLUMNS, canvas.height);
  context.fillStyle = getComputedStyle(canvas).color;
  cells.forEach((rate, at) => {
    if (rate === 0) return;
    // Scale by the square root, so that low rates stay visible next to high ones.
    context.globalAlpha = Math.sqrt(rate / max);
    context.fillRect(at % COLUMNS, Math.floor(at / COLUMNS), 1, 1);
  });
}

function hotKeys(ranges) {
  const row = ({ id, keyspace, hot }) => el("tr", {},
    el("th", { scope: "row", class: "stored" }, el("a", { href: `#/key/${keyspace}/${address(hot.key)}` }, text(hot.key))),
    el("td", {}, keyspace), el("td", {}, `${Math.round(hot.share * 100)} % of range ${id}`));
  return ranges.length > 0 && table("Hot keys", ["Hot key", "Keyspace", "Share of requests"], ranges.map(row));
}
