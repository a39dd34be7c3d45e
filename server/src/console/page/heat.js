// A heat map of requests (keys top to bottom, time left to right), and the table of hot keys.

import { el, section, svg, table } from "./dom.js";
import { bytesOf, counted, hexOf, href, text } from "./format.js";
import { pagedList } from "./pager.js";

/** @import { Range } from "./types.js" */
/** @import { View } from "./view.js" */
/** A range with its request rates, oldest sample first. @typedef {Range & { rates: number[] }} SampledRange */

/** The number of samples kept per range. */
const COLUMNS = 60;
/** The number of bands on a page. With more ranges, only those with requests get one. */
const BANDS_MAX = 30;

/** Records a sample. A new range inherits the history of the range that held its first key. @param {View} view @param {Range[]} all */
export function sampled(view, all) {
  const kept = view.remembered("heat", { ranges: /** @type {SampledRange[]} */ ([]) });
  const past = new Map(kept.ranges.map((range) => [range.id, range]));
  const start = (/** @type {Range} */ range) => hexOf(bytesOf(range.start));
  const parent = (/** @type {Range} */ range) =>
    kept.ranges.findLast((one) => one.keyspace === range.keyspace && one.bucket === range.bucket && start(one) <= start(range));
  kept.ranges = all.map((range) => ({ ...range, rates: [...(past.get(range.id) ?? parent(range))?.rates ?? [], range.requests].slice(-COLUMNS) }));
  return kept.ranges;
}

/**
 * Renders the heat map and the hot keys of ranges that are in key order.
 * @param {View} view
 * @param {SampledRange[]} ranges
 * @param {(range: Range) => string} keysOf
 */
export function heat(view, ranges, keysOf) {
  const max = ranges.reduce((found, range) => Math.max(found, ...range.rates), 0);
  const listed = ranges.length > BANDS_MAX ? ranges.filter(({ rates }) => rates.some(Boolean)) : ranges;
  const band = (/** @type {SampledRange} */ range) => {
    const label = `${range.keyspace}: ${keysOf(range)}`;
    // Scaled by the square root, so that low rates stay visible next to high ones.
    const cells = range.rates.map((rate, at) => rate > 0 && svg("rect", { x: COLUMNS - range.rates.length + at, width: 1, height: 1, opacity: Math.sqrt(rate / max) }));
    return [el("span", { title: `Range ${range.id}, ${label}` }, label),
      svg("svg", { viewBox: `0 0 ${COLUMNS} 1`, preserveAspectRatio: "none", role: "img", "aria-label": `${counted(range.requests, "key")} per second now` }, cells)];
  };
  return section("Requests over time",
    el("p", { class: "quiet" }, max ? `The strongest colour represents ${counted(max, "key")} per second in one range. The latest sample is on the right.` : "No requests since you opened this page.",
      max > 0 && listed.length < ranges.length && " Ranges without requests are omitted."),
    listed.length > 0 && pagedList(view, "bands", listed, (page) => el("div", { class: "card heat" }, page.map(band)), BANDS_MAX),
    hotKeys(view, ranges));
}

/** @param {View} view @param {Range[]} ranges */
function hotKeys(view, ranges) {
  const rows = ranges.flatMap(({ id, keyspace, hot }) => (hot ? el("tr", {},
    el("th", { scope: "row", class: "stored" }, el("a", { href: href("key", keyspace, hot.key) }, text(hot.key))),
    el("td", {}, keyspace), el("td", {}, `${Math.round(hot.share * 100)} % of range ${id}`)) : []));
  return rows.length > 0 && pagedList(view, "hot", rows, (page) => table("Hot keys", ["Hot key", "Keyspace", "Share of requests"], page));
}
