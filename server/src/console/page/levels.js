// The availability tables: which levels are served now, and which would be lost if one more node or zone failed.

import { el, section } from "./dom.js";
import { counted } from "./format.js";
import { pagedList } from "./pager.js";

/** @import { Loaded, ServedLevel } from "./types.js" */
/** @import { View } from "./view.js" */
/** A failure, and for each level the number of ranges that would then refuse it. @typedef {{ name: string, remark: string, isWorst: boolean, refused: number[] }} Column */

/** @type {Record<string, string>} */
const READS = {
  "linearizable": "the latest committed value",
  "bounded:5s": "committed, at most 5 s old",
  "session": "at least as new as what the client has seen",
  "stale": "committed, of any age",
  "eventual:one": "the value on one node",
  "eventual:quorum": "merged from a majority",
  "eventual:all": "merged from all replicas",
};
/** @type {Record<string, string>} */
const WRITES = {
  "linearizable": "committed by a majority",
  "eventual:one": "on one disk",
  "eventual:quorum": "on a majority of disks, including stand-ins",
  "eventual:quorum,strict": "on a majority of the replicas' own disks",
  "eventual:all,strict": "on all replicas' disks",
};
/** @type {[string, string, Record<string, string>][]} */
const KINDS = [
  ["get", "Reads", READS],
  ["put", "Writes", WRITES],
  ["change", "Cluster metadata", { linearizable: "changes to keyspaces, nodes, users and range placement" }],
];
/** The number of columns on a page. With more, the failures that cost most come first. */
const COLUMNS_MAX = 9;

/** @param {View} view @param {Loaded<"cluster">} cluster */
export function levels(view, { status, served, outages }) {
  const nodes = status.nodes.filter((node) => node.reachable).map(({ id }) => {
    const isWorst = served.must_not_fail.includes(id);
    const refused = served.levels.map((level) => level.without.find((one) => one.node === id)?.refused ?? 0);
    return { name: `Node ${id}`, remark: isWorst ? "must not fail" : "", isWorst, refused };
  });
  const zones = outages.map(({ name, nodes: members, refused }) => ({ name, remark: `${members.length === 1 ? "node" : "nodes"} ${members.join(", ")}`, isWorst: false, refused }));
  const legend = [["all", "served"], ["some", "refused in some ranges"], ["none", "refused"]];
  return [
    section("Availability by level",
      el("p", { class: "quiet" }, `Across ${counted(served.ranges, "range")} and the catalog, as seen by this node: now, and if one more node fails. Each level counts only the ranges that offer it.`),
      el("p", { class: "legend" }, legend.map(([sign, word]) => el("span", {}, el("span", { class: `sign ${sign}` }), ` ${word}`))),
      grid(view, "nodes", "If this node fails too", served.levels, nodes)),
    zones.length > 0 && section("Losing a zone",
      el("p", { class: "quiet" }, "Predicted from the placement of replicas, for a lasting outage. Nodes that are unreachable now count as lost too."),
      grid(view, "zones", "If these nodes fail too", served.levels, zones)),
  ];
}

/** @param {View} view @param {string} name @param {string} title @param {ServedLevel[]} all @param {Column[]} columns */
function grid(view, name, title, all, columns) {
  const cost = (/** @type {Column} */ column) => column.refused.reduce((sum, count) => sum + count, 0);
  const ordered = columns.length > COLUMNS_MAX ? columns.toSorted((one, other) => cost(other) - cost(one)) : columns;
  const style = (/** @type {Column} */ column) => `node-column${column.isWorst ? " worst" : ""}`;
  /** @param {Column[]} page */
  const rows = (page) => KINDS.map(([kind, heading, meanings]) => all.some((level) => level.operation === kind) && [
    el("tr", { class: "group" }, el("th", { colspan: 2 + page.length, scope: "colgroup" }, heading)),
    all.map((level, at) => level.operation === kind && el("tr", {},
      el("th", { scope: "row" }, level.level, el("small", {}, meanings[level.level])),
      el("td", {}, verdict(level.refused, level.ranges, true), level.problem && el("small", {}, level.problem)),
      page.map((column) => el("td", { class: style(column) }, verdict(column.refused[at], level.ranges, false))))),
  ]);
  return pagedList(view, name, ordered, (page) => el("div", { class: "card scroll", tabindex: 0, role: "region", "aria-label": `Levels and ${name}` },
    el("table", { class: "levels" },
      el("thead", {},
        el("tr", {}, el("th", { rowspan: 2, scope: "col" }, "Level"), el("th", { rowspan: 2, scope: "col" }, "Now"),
          el("th", { colspan: page.length, scope: "colgroup", class: "span" }, title)),
        el("tr", {}, page.map((column) => el("th", { scope: "col", class: style(column) }, column.name, el("small", {}, column.remark))))),
      el("tbody", {}, rows(page)))), COLUMNS_MAX);
}

/** Returns a status icon with its label. Screen readers always get the label. @param {number} refused @param {number} ranges @param {boolean} isLong */
function verdict(refused, ranges, isLong) {
  const [sign, word] = refused === 0 ? ["all", "served"]
    : refused === ranges ? ["none", "refused"] : ["some", `refused in ${refused} of ${ranges}`];
  const text = isLong ? ` ${word}` : sign === "some" ? ` −${refused}` : "";
  return [el("span", { class: `sign ${sign}`, title: word }),
    text && el("span", { class: isLong && "word", "aria-hidden": "true" }, text), el("span", { class: "unseen" }, word)];
}
