// The traffic page: request rates and latencies by level, ladder fallbacks, errors and conflicts.

import { metrics, quantile } from "./metrics.js";
import { command, el, show, table } from "./page.js";

const NAMES = "gateway_requests_total|gateway_request_seconds_bucket|gateway_rungs_total|conflicts_\\w+";
/** How long samples are kept, in milliseconds. */
const RETENTION_MS = 60000;
/** The number of recent samples that rates and latencies cover. */
const RECENT_SAMPLES = 5;

let samples = [];

export async function traffic(_, signal) {
  const now = { series: await metrics(NAMES, signal), at: performance.now() };
  samples = [...samples.filter((sample) => now.at - sample.at < RETENTION_MS), now];
  const first = samples.at(-RECENT_SAMPLES - 1) ?? samples[0];
  const all = [...now.series].map(([id, one]) => ({ ...one, id, total: one.value, value: rate(first, now, id) }));
  const named = (name) => all.filter((one) => one.name === name).sort((one, other) => (one.le ? 0 : one.id.localeCompare(other.id)));
  document.title = "Traffic · Quorate";
  show(el("h1", {}, "Traffic through this node"),
    el("p", { class: "delivered" }, "Rates and latencies cover the last ten seconds; totals count from the node's start. For the whole cluster:"), command("quorate top"),
    served(named("gateway_requests_total").filter((one) => one.code === "OK"), named("gateway_request_seconds_bucket")),
    counts("Ladder fallbacks", "Every request was served at its first-choice level.", ["Request", "Served at", "Choice"],
      named("gateway_rungs_total").filter((one) => one.rung !== "0"), (one) => [one.op, one.level, one.rung === "more" ? "5 or later" : Number(one.rung) + 1]),
    counts("Refused or failed", "None.", ["Request", "Code"], named("gateway_requests_total").filter((one) => one.code !== "OK"), (one) => [one.op, one.code]),
    counts("Conflicts", "No request has encountered concurrent values.", ["Keyspace", "Concurrent values"],
      [...named("conflicts_made_total"), ...named("conflicts_seen_total")], (one) => [one.keyspace, one.name.includes("made") ? "created by writes" : "seen by reads"]));
  // A rate needs two samples, so take the second one soon.
  return samples.length === 1 ? 500 : undefined;
}

/** Returns a counter's increase per second, or 0 if a restart has reset it. */
function rate(from, to, id) {
  const increase = (to.series.get(id)?.value ?? 0) - (from.series.get(id)?.value ?? 0);
  return increase > 0 ? 1000 * increase / (to.at - from.at) : 0;
}

function number(value, unit = "") {
  const digits = { maximumFractionDigits: value < 1 ? 2 : value < 100 ? 1 : 0 };
  return el("td", { class: "number" }, Number.isNaN(value) ? "–" : value.toLocaleString("en", digits) + unit);
}

function sparkline(id) {
  const rates = samples.slice(1).map((sample, at) => rate(samples[at], sample, id));
  const max = Math.max(1, ...rates);
  const [picture, line] = ["svg", "polyline"].map((name) => document.createElementNS("http://www.w3.org/2000/svg", name));
  line.setAttribute("points", rates.map((one, at) => `${120 - 120 * (samples.at(-1).at - samples[at + 1].at) / RETENTION_MS},${21 - 20 * one / max}`).join(" "));
  picture.append(line);
  return el("td", { class: "course" }, picture);
}

function served(requests, buckets) {
  const row = (one) => {
    const own = buckets.filter((bucket) => bucket.op === one.op && bucket.level === one.level);
    return el("tr", {}, el("th", { scope: "row" }, one.op), el("td", {}, one.level === "none" ? "" : one.level),
      number(one.value), [0.5, 0.99].map((share) => number(1000 * quantile(own, share), " ms")), number(one.total), sparkline(one.id));
  };
  const numbers = ["Per second", "p50", "p99", "Total"];
  return el("section", {}, el("h2", {}, "Served"), requests.length === 0 ? el("p", { class: "quiet" }, "This node has not served any requests yet.")
    : table("Served", ["Request", "Level", ...numbers, "Last minute"], requests.map(row), numbers));
}

function counts(title, none, heads, series, cells) {
  const row = (one) => el("tr", {}, cells(one).map((cell) => el("td", {}, cell)), number(one.value), number(one.total));
  const numbers = ["Per second", "Total"];
  return el("section", {}, el("h2", {}, title),
    series.length === 0 ? el("p", { class: "quiet" }, none) : table(title, [...heads, ...numbers], series.map(row), numbers));
}
