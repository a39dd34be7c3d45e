// The traffic page: request rates and latencies by level, ladder fallbacks, errors and conflicts.

import { command, el, note, section, svg, table } from "./dom.js";
import { metrics, quantile } from "./metrics.js";
import { pagedList } from "./pager.js";

/** @import { Child, Series } from "./types.js" */
/** @import { View } from "./view.js" */
/** The counters by series, at a time in milliseconds. @typedef {{ counters: Map<string, number>, at: number }} Sample */
/** A series whose `value` is its rate per second. @typedef {Series & { total: number }} Rate */

const NAMES = "gateway_requests_total|gateway_request_seconds_bucket|gateway_rungs_total|conflicts_\\w+";
/** How long samples are kept, in milliseconds. */
const RETENTION_MS = 60000;
/** The time that rates and latencies cover, in milliseconds. */
const RECENT_MS = 10500;
/** A rate needs two samples, so the second one is taken after this many milliseconds. */
const SECOND_SAMPLE_MS = 500;

/** `#/traffic`. @param {View} view */
export async function traffic(view) {
  const series = await metrics(view, NAMES);
  const now = { counters: new Map(series.map(({ id, value }) => [id, value])), at: performance.now() };
  const kept = view.remembered("traffic", { samples: /** @type {Sample[]} */ ([]) });
  const samples = kept.samples = [...kept.samples.filter((sample) => now.at - sample.at < RETENTION_MS), now];
  const first = samples.find((sample) => now.at - sample.at < RECENT_MS) ?? now;
  const all = series.map((one) => ({ ...one, total: one.value, value: rate(first, now, one.id) }));
  const named = (/** @type {string} */ name) => all.filter((one) => one.name === name).sort((one, other) => (one.labels.le ? 0 : one.id.localeCompare(other.id)));
  const requests = named("gateway_requests_total");
  view.show("Traffic", el("h1", {}, `Traffic through node ${view.session.node}`),
    note("Rates and latencies cover up to the last ten seconds; totals count from the node's start. For the whole cluster:"), command("quorate top"),
    served(samples, requests.filter(({ labels }) => labels.code === "OK"), named("gateway_request_seconds_bucket")),
    counts(view, "Ladder fallbacks", "Every request was served at its first-choice level.", ["Request", "Served at", "Choice"],
      named("gateway_rungs_total").filter(({ labels }) => labels.rung !== "0"), ({ labels }) => [labels.op, labels.level, labels.rung === "more" ? "5 or later" : Number(labels.rung) + 1]),
    counts(view, "Refused or failed", "None.", ["Request", "Code"], requests.filter(({ labels }) => labels.code !== "OK"), ({ labels }) => [labels.op, labels.code]),
    counts(view, "Conflicts", "No request has encountered concurrent values.", ["Keyspace", "Concurrent values"],
      [...named("conflicts_made_total"), ...named("conflicts_seen_total")], ({ name, labels }) => [labels.keyspace, name.includes("made") ? "created by writes" : "seen by reads"]));
  return samples.length === 1 ? SECOND_SAMPLE_MS : undefined;
}

/**
 * Returns a counter's increase per second: 0 if a restart has reset it, and NaN if both samples are the same one.
 * @param {Sample} from
 * @param {Sample} to
 * @param {string} id
 */
function rate(from, to, id) {
  return 1000 * Math.max(0, (to.counters.get(id) ?? 0) - (from.counters.get(id) ?? 0)) / (to.at - from.at);
}

/** @param {number} value */
function number(value, unit = "") {
  const digits = { maximumFractionDigits: value < 1 ? 2 : value < 100 ? 1 : 0 };
  return el("td", { class: "number" }, Number.isNaN(value) ? "–" : value.toLocaleString("en", digits) + unit);
}

/** @param {Sample[]} samples @param {string} id */
function sparkline(samples, id) {
  const rates = samples.slice(1).map((sample, at) => rate(samples[at], sample, id));
  const [max, now] = [Math.max(1, ...rates), samples[samples.length - 1].at];
  const points = rates.map((one, at) => `${120 - 120 * (now - samples[at + 1].at) / RETENTION_MS},${21 - 20 * one / max}`).join(" ");
  return el("td", { class: "course" }, svg("svg", {}, svg("polyline", { points })));
}

/** @param {Sample[]} samples @param {Rate[]} requests @param {Rate[]} buckets */
function served(samples, requests, buckets) {
  const row = (/** @type {Rate} */ { id, labels: { op, level }, value, total }) => {
    const own = buckets.filter(({ labels }) => labels.op === op && labels.level === level);
    return el("tr", {}, el("th", { scope: "row" }, op), el("td", {}, level !== "none" && level),
      number(value), [0.5, 0.99].map((share) => number(1000 * quantile(own, share), " ms")), number(total), sparkline(samples, id));
  };
  const numbers = ["Per second", "p50", "p99", "Total"];
  return section("Served", requests.length === 0 ? el("p", { class: "quiet" }, "This node has not served any requests yet.")
    : table("Served", ["Request", "Level", ...numbers, "Last minute"], requests.map(row), numbers));
}

/**
 * @param {View} view
 * @param {string} title
 * @param {string} none What is shown without any series.
 * @param {string[]} heads
 * @param {Rate[]} series
 * @param {(one: Rate) => Child[]} cells
 */
function counts(view, title, none, heads, series, cells) {
  const row = (/** @type {Rate} */ one) => el("tr", {}, cells(one).map((cell) => el("td", {}, cell)), number(one.value), number(one.total));
  const numbers = ["Per second", "Total"];
  return section(title, series.length === 0 ? el("p", { class: "quiet" }, none)
    : pagedList(view, title, series, (page) => table(title, [...heads, ...numbers], page.map(row), numbers)));
}
