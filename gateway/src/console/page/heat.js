// Where requests go: keys from top to bottom, time from left to right; and the keys that are hot.

import { address, el, table, text } from "./page.js";

/** Looks that are remembered. */
const COLUMNS = 60;
/** More ranges than this share rows, and the busiest of them is shown. */
const ROWS_MAX = 120;
const LABELS_MAX = 10;

/** Each range with its requests a second, the last look last. */
let known = [];

/** Takes in a look at all ranges. One that is new begins with the past of the one that had its first key. */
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

/** The section, of one keyspace or of all; and what paints it once it is on the page. */
export function heat(keyspace) {
  const ranges = known.filter((range) => !keyspace || range.keyspace === keyspace);
  const most = ranges.reduce((found, range) => Math.max(found, ...range.rates), 0);
  const count = Math.min(LABELS_MAX, ranges.length);
  const label = (range) => el("span", {}, `${range.keyspace} ${range.bucket ? `part ${range.bucket}` : text(range.start)}`);
  const section = el("section", {}, el("h2", {}, "Requests over time"),
    el("p", { class: "quiet" }, most ? `The strongest colour is ${most.toLocaleString("en")} keys a second in one range. Now is on the right.` : "No requests since you opened this page."),
    el("div", { class: "card heat" },
      el("div", {}, Array.from({ length: count }, (_, at) => label(ranges[Math.floor(at * ranges.length / count)]))),
      el("canvas", { width: COLUMNS, height: Math.min(ROWS_MAX, ranges.length), role: "img", "aria-label": "Requests by range and time; the table below has the present ones" })),
    hotKeys(ranges.filter((range) => range.hot)));
  return [section, () => paint(document.querySelector(".heat canvas"), ranges, most)];
}

function paint(canvas, ranges, most) {
  const cells = new Float32Array(COLUMNS * canvas.height);
  ranges.forEach(({ rates }, place) => {
    const first = (Math.floor(place * canvas.height / ranges.length) + 1) * COLUMNS - rates.length;
    rates.forEach((rate, at) => { cells[first + at] = Math.max(cells[first + at], rate); });
  });
  const brush = canvas.getContext("2d");
  brush.clearRect(0, 0, COLUMNS, canvas.height);
  brush.fillStyle = getComputedStyle(canvas).color;
  cells.forEach((rate, at) => {
    if (rate === 0) return;
    // By its root, so that a little is seen beside a lot.
    brush.globalAlpha = Math.sqrt(rate / most);
    brush.fillRect(at % COLUMNS, Math.floor(at / COLUMNS), 1, 1);
  });
}

function hotKeys(ranges) {
  const row = ({ id, keyspace, hot }) => el("tr", {},
    el("th", { scope: "row", class: "stored" }, el("a", { href: `#/key/${keyspace}/${address(hot.key)}` }, text(hot.key))),
    el("td", {}, keyspace), el("td", {}, `${Math.round(hot.share * 100)} % of range ${id}`));
  return ranges.length > 0 && table("Hot keys", ["Hot key", "Keyspace", "Its share of requests"], ranges.map(row));
}
