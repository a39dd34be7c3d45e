// What clients ask of this node: rates and latencies by level, rungs of ladders, refusals and conflicts.

import { metrics, quantile } from "./metrics.js";
import { command, el, show, table } from "./page.js";

const NAMES = "gateway_requests_total|gateway_request_seconds_bucket|gateway_rungs_total|conflicts_\\w+";
/** Looks that are remembered, for so many milliseconds. */
const KEPT = 60000;
/** Figures are of so many looks. */
const RECENT = 5;

let looks = [];

export async function traffic(_, signal) {
  const now = { series: await metrics(NAMES, signal), at: performance.now() };
  looks = [...looks.filter((look) => now.at - look.at < KEPT), now];
  const first = looks.at(-RECENT - 1) ?? looks[0];
  const all = [...now.series].map(([id, one]) => ({ ...one, id, total: one.value, value: rate(first, now, id) }));
  const named = (name) => all.filter((one) => one.name === name).sort((one, other) => (one.le ? 0 : one.id.localeCompare(other.id)));
  document.title = "Traffic · Quorate";
  show(el("h1", {}, "Traffic through this node"),
    el("p", { class: "delivered" }, "Rates and times are of the last ten seconds, counts since the node started. For all nodes together:"), command("quorate top"),
    served(named("gateway_requests_total").filter((one) => one.code === "OK"), named("gateway_request_seconds_bucket")),
    counts("Lower rungs of ladders", "Each request got its first choice.", ["Request", "Served at", "Choice"],
      named("gateway_rungs_total").filter((one) => one.rung !== "0"), (one) => [one.op, one.level, one.rung === "more" ? "5 or later" : Number(one.rung) + 1]),
    counts("Refused or failed", "None.", ["Request", "Code"], named("gateway_requests_total").filter((one) => one.code !== "OK"), (one) => [one.op, one.code]),
    counts("Conflicts", "No request has met concurrent values.", ["Keyspace", "Concurrent values"],
      [...named("conflicts_made_total"), ...named("conflicts_seen_total")], (one) => [one.keyspace, one.name.includes("made") ? "made by writes" : "seen by reads"]));
  // A rate takes two looks.
  return looks.length === 1 ? 500 : undefined;
}

/** By how much a counter has risen, a second. After a restart it is lower than it was. */
function rate(from, to, id) {
  const risen = (to.series.get(id)?.value ?? 0) - (from.series.get(id)?.value ?? 0);
  return risen > 0 ? 1000 * risen / (to.at - from.at) : 0;
}

function number(value, unit = "") {
  const digits = { maximumFractionDigits: value < 1 ? 2 : value < 100 ? 1 : 0 };
  return el("td", { class: "number" }, Number.isNaN(value) ? "–" : value.toLocaleString("en", digits) + unit);
}

function course(id) {
  const rates = looks.slice(1).map((look, at) => rate(looks[at], look, id));
  const most = Math.max(1, ...rates);
  const [picture, line] = ["svg", "polyline"].map((name) => document.createElementNS("http://www.w3.org/2000/svg", name));
  line.setAttribute("points", rates.map((one, at) => `${120 - 120 * (looks.at(-1).at - looks[at + 1].at) / KEPT},${21 - 20 * one / most}`).join(" "));
  picture.append(line);
  return el("td", { class: "course" }, picture);
}

function served(requests, buckets) {
  const row = (one) => {
    const own = buckets.filter((bucket) => bucket.op === one.op && bucket.level === one.level);
    return el("tr", {}, el("th", { scope: "row" }, one.op), el("td", {}, one.level === "none" ? "" : one.level),
      number(one.value), [0.5, 0.99].map((share) => number(1000 * quantile(own, share), " ms")), number(one.total), course(one.id));
  };
  const numbers = ["A second", "p50", "p99", "In all"];
  return el("section", {}, el("h2", {}, "Served"), requests.length === 0 ? el("p", { class: "quiet" }, "Nobody has asked this node yet.")
    : table("Served", ["Request", "Level", ...numbers, "Last minute"], requests.map(row), numbers));
}

function counts(title, none, heads, series, cells) {
  const row = (one) => el("tr", {}, cells(one).map((cell) => el("td", {}, cell)), number(one.value), number(one.total));
  const numbers = ["A second", "In all"];
  return el("section", {}, el("h2", {}, title),
    series.length === 0 ? el("p", { class: "quiet" }, none) : table(title, [...heads, ...numbers], series.map(row), numbers));
}
