// The ranges page: a map with one square per range, and a table in key order. Scales to thousands.

import { el, note, section, table } from "./dom.js";
import { bytes, counted, href, text, time } from "./format.js";
import { heat, sampled } from "./heat.js";
import { pagedList } from "./pager.js";

/** @import { Range } from "./types.js" */
/** @import { View } from "./view.js" */
/** @typedef {{ at: string, words: string }} RangeEvent */
/** @typedef {(node: number) => number} Colour */

/** The refresh interval, in milliseconds. */
const REFRESH_MS = 3000;
/** The number of events that are kept, and the number on a page. */
const [EVENTS_MAX, EVENTS_SHOWN] = [10000, 12];
/** The number of node colours. With more nodes, the colours repeat. */
const COLOURS = 8;

/** `#/ranges/KEYSPACE`. @param {View} view */
export async function ranges(view) {
  const keyspace = view.word(0);
  const all = sampled(view, (await view.fetch("ranges")).ranges);
  const nodes = [...new Set(all.flatMap(nodesOf))].sort((one, other) => one - other);
  const colour = (/** @type {number} */ node) => nodes.indexOf(node) % COLOURS;
  const chosen = keyspace ? all.filter((range) => range.keyspace === keyspace) : all;
  const byKeyspace = Map.groupBy(all, (range) => range.keyspace);
  /** @param {Range} range */
  const keysOf = ({ keyspace: name, start, end, bucket }) => (byKeyspace.get(name)?.length === 1 ? "all keys"
    : !start.bytes && !end.bytes ? `partition ${bucket}` : `${text(start) || "the start"} to ${text(end) || "the end"}`);
  view.show("Ranges", el("h1", {}, counted(all.length, "range")), all.length === 0
    ? note("Range boundaries reveal keys, so this page lists only the keyspaces that you may read in full.")
    : [
      el("p", { class: "legend" }, nodes.map((node) => leader(node, colour, `Node ${node} leads ${all.filter((range) => range.leader === node).length}`)),
        el("span", {}, el("span", { class: "cell refuses" }), " refuses linearizable requests"),
        el("span", {}, el("span", { class: "cell changes" }), " is moving, splitting or merging")),
      pagedList(view, "keyspaces", [...byKeyspace], (page) => map(page, colour, keyspace)),
      heat(view, chosen, keysOf),
      events(view, all),
      list(view, chosen, colour, keysOf),
    ]);
  return REFRESH_MS;
}

/** @param {Range} range */
function nodesOf(range) {
  return range.replicas.map((replica) => replica.node);
}

/** @param {number} node @param {Colour} colour @param {string} words */
function leader(node, colour, words) {
  return el("span", { class: "leader" }, el("span", { class: `cell ${node ? `of-${colour(node)}` : "leaderless"}` }), ` ${words}`);
}

/** @param {[string, Range[]][]} keyspaces @param {Colour} colour @param {string} chosen */
function map(keyspaces, colour, chosen) {
  const cell = (/** @type {Range} */ range) => el("i", {
    class: `cell ${range.problem ? "refuses" : range.leader ? `of-${colour(range.leader)}` : "leaderless"}${range.change ? " changes" : ""}`,
    title: `Range ${range.id}: ${range.problem ?? range.change ?? (range.leader ? `led by node ${range.leader}` : "no leader")}`,
  });
  return el("div", { class: "card map" }, keyspaces.map(([name, members]) =>
    el("div", { class: "keyspace" },
      el("a", { href: name === chosen ? "#/ranges" : href("ranges", name), "aria-current": name === chosen && "true" }, name),
      el("small", {}, counted(members.length, "range")),
      el("div", { class: "cells", "aria-hidden": "true" }, members.map(cell)))));
}

/** Describes the changes between two samples. @param {Map<number, Range>} old @param {Map<number, Range>} now */
function changes(old, now) {
  const found = [];
  for (const [id, range] of now) {
    const was = old.get(id);
    const nodes = nodesOf(range);
    if (!was) found.push(`Range ${id} of ${range.keyspace} was created.`);
    else if (range.change && range.change !== was.change) found.push(`Range ${id} ${range.change}.`);
    else if (range.leader && range.leader !== was.leader) found.push(`Node ${range.leader} leads range ${id} now.`);
    else if (nodes.join() !== nodesOf(was).join()) found.push(`Range ${id} is on ${nodes.length === 1 ? "node" : "nodes"} ${nodes.join(", ")} now.`);
    if (was && Boolean(range.problem) !== Boolean(was.problem)) {
      found.push(range.problem ? `Range ${id} refuses linearizable requests: ${range.problem}.` : `Range ${id} serves linearizable requests again.`);
    }
  }
  for (const [id, was] of old) if (!now.has(id)) found.push(`Range ${id} of ${was.keyspace} was removed.`);
  return found;
}

/** Records and renders the changes that the page has seen. @param {View} view @param {Range[]} all */
function events(view, all) {
  const [now, at] = [new Map(all.map((range) => [range.id, range])), new Date().toISOString()];
  const kept = view.remembered("events", { since: at, before: now, events: /** @type {RangeEvent[]} */ ([]) });
  kept.events = [...changes(kept.before, now).map((words) => ({ at, words })), ...kept.events].slice(0, EVENTS_MAX);
  kept.before = now;
  const item = (/** @type {RangeEvent} */ event) => el("li", {}, time(event.at), el("span", {}, event.words));
  return section("Events",
    el("p", { class: "quiet" }, kept.events.length === 0 ? "No range has moved, split, merged or changed its leader since " : "Seen by this page since ", time(kept.since), "."),
    pagedList(view, "events", kept.events, (page) => el("ol", { class: "history" }, page.map(item)), EVENTS_SHOWN));
}

/** Describes what is wrong with a range, or changing. Undefined if nothing is. @param {Range} range */
function trouble(range) {
  const unreachable = range.replicas.filter((replica) => replica.role === "unreachable").map((replica) => replica.node);
  const away = unreachable.length === 1 ? `node ${unreachable[0]} is unreachable` : `nodes ${unreachable.join(", ")} are unreachable`;
  return range.problem ?? range.change ?? (unreachable.length > 0 ? away : undefined);
}

/** @param {View} view @param {Range[]} chosen @param {Colour} colour @param {(range: Range) => string} keysOf */
function list(view, chosen, colour, keysOf) {
  const row = (/** @type {Range} */ range) => {
    const behind = Math.max(0, ...range.replicas.map((replica) => replica.behind));
    return el("tr", {},
      el("th", { scope: "row" }, range.id),
      el("td", {}, range.keyspace),
      el("td", { class: "stored bounds" }, keysOf(range)),
      el("td", {}, leader(range.leader, colour, range.leader ? `Node ${range.leader}` : "none")),
      el("td", {}, nodesOf(range).join(", ")),
      el("td", { class: "number" }, range.size === null ? "–" : bytes(range.size)),
      el("td", { class: "number" }, range.requests.toLocaleString("en")),
      el("td", { class: range.problem ? "why wrong" : "why" }, trouble(range) ?? (behind > 0 ? `${counted(behind, "entry", "entries")} behind` : "serving")));
  };
  const [troubled, isFiltered] = [chosen.filter(trouble), view.option("only") !== ""];
  const heads = ["Range", "Keyspace", "Keys", "Leader", "Replicas", "Size", "Keys per second", "State"];
  return section(view.word(0) ? `Ranges of ${view.word(0)}` : "All ranges",
    (isFiltered || (troubled.length > 0 && troubled.length < chosen.length)) && el("p", { class: "more", "data-list": "only" },
      el("a", { href: view.linkWith({ only: isFiltered ? "" : "troubled", page: "" }) }, isFiltered ? "Show all" : `Show only the ${troubled.length} with a problem or a change`)),
    pagedList(view, "page", isFiltered ? troubled : chosen, (page) => table("Ranges", heads, page.map(row), ["Size", "Keys per second"])));
}
