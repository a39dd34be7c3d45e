// The ranges page: a map with one square per range, and a table sorted by urgency. Scales to thousands.

import { heat, remember } from "./heat.js";
import { fetchData, bytes, counted, el, show, table, text } from "./page.js";

/** The refresh interval, in milliseconds. */
const REFRESH_MS = 3000;
const ROWS_MAX = 100;
const EVENTS_MAX = 12;
/** The number of node colours. With more nodes, the colours repeat. */
const COLOURS = 8;

let before;
let events = [];

/** `#/ranges/KEYSPACE/PAGE`. */
export async function ranges([keyspace = "", page = "0"], signal) {
  const { ranges: all } = await fetchData("ranges", "", signal);
  document.title = "Ranges · Quorate";
  const now = new Map(all.map((range) => [range.id, range]));
  if (before) events = [...changes(before, now), ...events].slice(0, EVENTS_MAX);
  before = now;
  const nodes = [...new Set(all.flatMap((range) => range.replicas.map((replica) => replica.node)))].sort((one, other) => one - other);
  const colour = (node) => nodes.indexOf(node) % COLOURS;
  const chosen = keyspace ? all.filter((range) => range.keyspace === keyspace) : all;
  remember(all);
  const [requests, paint] = heat(keyspace);
  show(
    el("h1", {}, counted(all.length, "range")),
    el("p", { class: "legend" }, nodes.map((node) => leader(node, colour, `Node ${node} leads ${all.filter((range) => range.leader === node).length}`)),
      el("span", {}, el("span", { class: "cell refuses" }), " refuses linearizable requests"),
      el("span", {}, el("span", { class: "cell changes" }), " is moving, splitting or merging")),
    map(all, colour, keyspace),
    requests,
    eventList(),
    list(chosen, colour, keyspace, Number(page) || 0),
  );
  paint();
  return REFRESH_MS;
}

function leader(node, colour, words) {
  return el("span", {}, el("span", { class: node ? `cell of-${colour(node)}` : "cell refuses" }), ` ${words}`);
}

function map(all, colour, chosen) {
  const cell = (range) => el("i", {
    class: `cell ${range.problem ? "refuses" : `of-${colour(range.leader)}`}${range.change ? " changes" : ""}`,
    title: `Range ${range.id}: ${range.problem ?? range.change ?? `led by node ${range.leader}`}`,
  });
  return el("div", { class: "card map" }, [...Map.groupBy(all, (range) => range.keyspace)].map(([name, members]) =>
    el("div", { class: "keyspace" },
      el("a", { href: name === chosen ? "#/ranges" : `#/ranges/${name}`, "aria-current": name === chosen ? "true" : null }, name),
      el("small", {}, counted(members.length, "range")),
      el("div", { class: "cells", "aria-hidden": "true" }, members.map(cell)))));
}

/** Describes the changes between two samples. */
function changes(old, now) {
  const at = new Date().toLocaleTimeString();
  const found = [];
  for (const [id, range] of now) {
    const was = old.get(id);
    const nodes = (one) => one.replicas.map((replica) => replica.node).join(", ");
    if (!was) found.push(`Range ${id} of ${range.keyspace} was created.`);
    else if (range.change && range.change !== was.change) found.push(`Range ${id} ${range.change}.`);
    else if (range.leader && range.leader !== was.leader) found.push(`Node ${range.leader} leads range ${id} now.`);
    else if (nodes(range) !== nodes(was)) found.push(`Range ${id} is on nodes ${nodes(range)} now.`);
    if (was && Boolean(range.problem) !== Boolean(was.problem)) {
      found.push(range.problem ? `Range ${id} refuses linearizable requests: ${range.problem}.` : `Range ${id} serves linearizable requests again.`);
    }
  }
  for (const [id, was] of old) if (!now.has(id)) found.push(`Range ${id} of ${was.keyspace} was removed.`);
  return found.map((words) => ({ at, words }));
}

function eventList() {
  return el("section", {}, el("h2", {}, "Since you opened this page"), events.length === 0
    ? el("p", { class: "quiet" }, "No range has moved, split, merged or changed its leader.")
    : el("ol", { class: "history" }, events.map(({ at, words }) => el("li", {}, el("span", { class: "when" }, at), el("span", {}, words)))));
}

function list(chosen, colour, keyspace, page) {
  const urgency = (range) => (range.problem ? 0 : range.change ? 1 : 2);
  const sorted = chosen.toSorted((one, other) => urgency(one) - urgency(other) || one.id - other.id);
  const shown = sorted.slice(page * ROWS_MAX, (page + 1) * ROWS_MAX);
  const behind = (range) => Math.max(0, ...range.replicas.map((replica) => replica.behind));
  const unreachableNodes = (range) => range.replicas.filter((replica) => replica.role === "unreachable").map((replica) => replica.node);
  const state = (range) => range.problem ?? range.change ?? (unreachableNodes(range).length
    ? `node ${unreachableNodes(range).join(", ")} is unreachable` : behind(range) > 0 ? `${behind(range)} entries behind` : "serving");
  const partitioned = new Set(chosen.filter((range) => range.bucket > 0).map((range) => range.keyspace));
  const row = (range) => el("tr", {},
    el("th", { scope: "row" }, range.id),
    el("td", {}, range.keyspace),
    el("td", { class: "stored" }, partitioned.has(range.keyspace) ? `partition ${range.bucket}` : text(range.start) || "the first key"),
    el("td", {}, leader(range.leader, colour, range.leader ? `Node ${range.leader}` : "none")),
    el("td", {}, range.replicas.map((replica) => replica.node).join(", ")),
    el("td", { class: "number" }, range.size === null ? "–" : bytes(range.size)),
    el("td", { class: "number" }, range.requests.toLocaleString("en")),
    el("td", { class: range.problem && "wrong" }, state(range)));
  const heads = ["Range", "Keyspace", "From", "Leader", "Replicas", "Size", "Keys per second", "State"];
  const link = (to, words) => el("a", { href: `#/ranges/${keyspace}/${to}` }, words);
  return el("section", {},
    el("h2", {}, keyspace ? `Ranges of ${keyspace}` : "All ranges"),
    table("Ranges", heads, shown.map(row), ["Size", "Keys per second"]),
    sorted.length > ROWS_MAX && el("p", { class: "more" },
      page > 0 && link(page - 1, "Previous"),
      el("span", {}, `${page * ROWS_MAX + 1} to ${page * ROWS_MAX + shown.length} of ${sorted.length}`),
      (page + 1) * ROWS_MAX < sorted.length && link(page + 1, "Next")));
}
