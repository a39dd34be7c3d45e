// The availability table: which levels are served now, and which would be lost if one more node failed.

import { counted, el } from "./page.js";

const READS = {
  "linearizable": "the latest committed value",
  "bounded:5s": "committed, at most 5 s old",
  "session": "at least as new as what the client has seen",
  "stale": "committed, of any age",
  "eventual:one": "the value on one node",
  "eventual:quorum": "merged from a majority",
  "eventual:all": "merged from all replicas",
};
const WRITES = {
  "linearizable": "committed by a majority",
  "eventual:one": "on one disk",
  "eventual:quorum": "on a majority of disks, including stand-ins",
  "eventual:quorum,strict": "on a majority of the replicas' own disks",
  "eventual:all,strict": "on all replicas' disks",
};
const KINDS = [
  ["get", "Reads", READS],
  ["put", "Writes", WRITES],
  ["change", "Cluster metadata", { linearizable: "changes to keyspaces, nodes, users and range placement" }],
];
/** Maximum number of node columns. The nodes whose failure matters least are dropped first. */
const NODES_MAX = 9;

export function levels(status, served) {
  const reachable = status.nodes.filter((node) => node.reachable).map((node) => node.id);
  const nodes = columns(served, reachable);
  const isWorst = (node) => served.must_not_fail.includes(node);
  const heads = nodes.map((node) => el("th", { scope: "col", class: `node-column${isWorst(node) ? " worst" : ""}` },
    `Node ${node}`, isWorst(node) && el("small", {}, "must not fail")));
  const rows = KINDS.flatMap(([kind, title, meanings]) => {
    const list = served.levels.filter((level) => level.operation === kind);
    return list.length === 0 ? [] : [
      el("tr", { class: "group" }, el("th", { colspan: 2 + nodes.length, scope: "colgroup" }, title)),
      ...list.map((level) => row(level, meanings[level.level], nodes, isWorst)),
    ];
  });
  return el("section", { "aria-labelledby": "served" },
    el("h2", { id: "served" }, "Availability by level"),
    el("p", { class: "quiet" }, `Across ${counted(served.ranges, "range")} and the catalog, as seen by this node: now, and if one more node fails.`),
    el("p", { class: "legend" },
      [["all", "served"], ["some", "refused in some ranges"], ["none", "refused"]].map(([sign, word]) =>
        el("span", {}, el("span", { class: `sign ${sign}` }), ` ${word}`))),
    el("div", { class: "card scroll", tabindex: 0, role: "region", "aria-label": "Levels and nodes" },
      el("table", { class: "levels" },
        el("thead", {},
          el("tr", {}, el("th", { rowspan: 2, scope: "col" }, "Level"), el("th", { rowspan: 2, scope: "col" }, "Now"),
            el("th", { colspan: nodes.length, scope: "colgroup", class: "span" }, "If this node fails too")),
          el("tr", {}, heads)),
        el("tbody", {}, rows))));
}

function columns(served, nodes) {
  if (nodes.length <= NODES_MAX) return nodes;
  const loss = (node) => served.levels.reduce((sum, level) => sum + lost(level, node), 0);
  return nodes.toSorted((one, other) => loss(other) - loss(one)).slice(0, NODES_MAX).toSorted((one, other) => one - other);
}

function lost(level, node) {
  return level.without.find((one) => one.node === node)?.refused ?? 0;
}

function row(level, meaning, nodes, isWorst) {
  return el("tr", {},
    el("th", { scope: "row" }, level.level, el("small", {}, meaning ?? "")),
    el("td", {}, verdict(level.refused, level.ranges, true),
      level.problem && el("small", {}, level.problem)),
    nodes.map((node) => el("td", { class: `node-column${isWorst(node) ? " worst" : ""}` }, verdict(lost(level, node), level.ranges, false))));
}

/** Returns a status icon with its label. Screen readers always get the label. */
function verdict(refused, ranges, isLong) {
  const [sign, word] = refused === 0 ? ["all", "served"]
    : refused === ranges ? ["none", "refused"] : ["some", `refused in ${refused} of ${ranges}`];
  const text = isLong ? ` ${word}` : sign === "some" ? ` −${refused}` : "";
  return [el("span", { class: `sign ${sign}`, title: word }),
    text && el("span", { class: isLong && "word", "aria-hidden": "true" }, text), el("span", { class: "unseen" }, word)];
}
