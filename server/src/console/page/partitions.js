// Partitions a `quorate dev` cluster, and shows what each node then serves and returns for one key.

import { onFirstClick, perform } from "./actions.js";
import { byId, el, form, svg, table } from "./dom.js";
import { bytes, href, text } from "./format.js";
import { keepAction } from "./key.js";
import { parseMetrics } from "./metrics.js";
import { RequestError, dataPath, sendForJson } from "./requests.js";

/** @import { Child, Endpoints, Page } from "./types.js" */
/** @import { View } from "./view.js" */
/** @typedef {{ value?: string, siblings?: { value?: string }[], reason?: string, message?: string, effect?: string, done?: string }} ApiBody */
/** A node's response. `problem` is empty for a success. @typedef {{ status: number, body: string, json: ApiBody & Partial<Endpoints["key"]>, problem: string }} Relayed */
/** @typedef {{ metrics: Relayed, console: Partial<Endpoints["key"]>, reads: Relayed[] }} Observed */
/** @typedef {{ key: string, nodes: number[], links: Endpoints["dev/links"]["links"], observed: Observed[], tints: Map<string, number> }} State */

const REFRESH_MS = 700;
/** The timeout of relayed requests, in milliseconds. The node gives up on another node sooner. */
const RELAY_TIMEOUT_MS = 15000;
const READS = ["linearizable", "bounded:5s", "stale", "eventual:quorum", "eventual:one"];
const WRITES = ["linearizable", "eventual:quorum", "eventual:one"];
const DELAYS_MS = [0, 20, 100, 500];
const VALUE_MAX_CHARS = 60;
/** The value that each node's form suggests, for the default key. */
const VALUES = ["open", "locked", "ajar"];
/** The number of `tint-N` classes in the style sheet. */
const TINTS = 6;
/** Short enough for one line, so that the buttons below do not move. @type {Record<string, string | undefined>} */
const REASONS = { STALENESS_EXCEEDED: "too stale", HOLDERS_MISSING: "too few nodes" };
/** Each row's label, metric and format. @type {[string, string, (count: number) => string][]} */
const REPAIR = [
  ["Hints waiting", "hint_bytes", bytes],
  ["Hints delivered", "hints_handed_over_total", String],
  ["Keys repaired", "(?:read_repairs|repair_keys)_total", String],
  ["Keys not yet committed", "overlay_rows", String],
];

/** @type {Record<string, Page>} */
export const devPages = { partitions };
byId("pages").append(el("a", { href: "#/partitions" }, "Partitions"));

const keyPath = (/** @type {string} */ key, /** @type {string} */ level) => `/v1/kv/${encodeURIComponent(key)}?level=${level}`;
const shortened = (/** @type {string} */ value) => (value.length > VALUE_MAX_CHARS ? `${value.slice(0, VALUE_MAX_CHARS)}…` : value);
const isServed = (/** @type {Relayed} */ read) => !read.problem || read.json.reason === "KEY_NOT_FOUND";
const valuesOf = (/** @type {Relayed} */ { json, problem }) => (problem ? [] : [json, ...json.siblings ?? []].map((entry) => entry.value ?? "(not text)"));

/**
 * Sends requests to any nodes.
 * @param {{ node: number, method: string, path: string, body?: string }[]} requests
 * @param {AbortSignal} [signal]
 * @returns {Promise<Relayed[]>}
 */
async function relay(requests, signal) {
  /** @type {{ status: number, body: string }[]} */
  const responses = await sendForJson(dataPath("dev/relay"), { method: "POST", body: JSON.stringify(requests), signal, timeoutMs: RELAY_TIMEOUT_MS });
  return responses.map(({ status, body }) => {
    /** @type {unknown} */
    const parsed = body.startsWith("{") ? JSON.parse(body) : {};
    const json = /** @type {Relayed["json"]} */ (parsed);
    return { status, body, json, problem: status >= 200 && status < 300 ? "" : json.message ?? (body.trim() || "no response") };
  });
}

/** Sends a change to a node. @param {number} node @param {string} method @param {string} path @param {string} [body] */
async function changeOn(node, method, path, body) {
  const [{ status, problem, json }] = await relay([{ node, method, path, body }]);
  if (problem) throw new RequestError(status, problem, json.effect ? json.effect !== "none" : status === 0 || status >= 500);
  return json.done ?? "";
}

/** `#/partitions/KEY`. @param {View} view */
async function partitions(view) {
  const key = view.word(0) || "door";
  const { nodes: count, links } = await view.fetch("dev/links");
  /** @type {State} */
  const state = view.remembered(`partitions ${key}`, { key, nodes: [], links, observed: [], tints: new Map() });
  [state.nodes, state.links] = [Array.from({ length: count }, (_, index) => index + 1), links];
  // The links are shown at once, because the reads take seconds during a partition.
  render(view, state);
  const paths = ["/metrics", `/${dataPath("key", { key })}`, ...READS.map((level) => `${keyPath(key, level)}&format=json&timeout=2s`)];
  const responses = await relay(state.nodes.flatMap((node) => paths.map((path) => ({ node, method: "GET", path }))), view.signal);
  state.observed = state.nodes.map(() => {
    const [metrics, { json }, ...reads] = responses.splice(0, paths.length);
    return { metrics, console: json, reads };
  });
  assignTints(state.tints, new Set(state.observed.flatMap(({ reads }) => reads.flatMap(valuesOf))));
  render(view, state);
  return REFRESH_MS;
}

/** A value keeps its tint for as long as any node returns it. @param {Map<string, number>} tints @param {Set<string>} values */
function assignTints(tints, values) {
  [...tints.keys()].filter((value) => !values.has(value)).forEach((value) => tints.delete(value));
  for (const value of values) {
    const used = [...tints.values()];
    let free = 0;
    while (used.includes(free)) free += 1;
    if (!tints.has(value)) tints.set(value, free);
  }
}

/** @param {View} view @param {State} state */
function render(view, state) {
  view.show("Partitions", el("h1", {}, "Partitions"),
    el("p", { class: "quiet" }, "Click a node to isolate it, or a link to block it. Write on both sides, then heal. Clients always reach every node."),
    el("div", { class: "partitions" },
      el("div", {}, el("div", { class: "card" }, drawing(state), controls(state)), siblings(state)),
      table("What each node serves", [`Key ${state.key}`, ...state.nodes.map((node) => `Node ${node}`)], rows(state))));
}

/**
 * Changes the network. That is what the page is for, and another click undoes it, so it needs no confirmation.
 * @param {string} what
 * @param {string} done
 * @param {{ groups: number[][], blocked?: boolean, delay_ms?: number }} change
 */
function changeLinks(what, done, change) {
  const run = async () => {
    /** @type {{ problems: string[] }} */
    const { problems } = await sendForJson(dataPath("dev/links"), { method: "POST", body: JSON.stringify(change), timeoutMs: RELAY_TIMEOUT_MS });
    return [done, ...problems].join(" ");
  };
  void perform({ subject: what, what, run });
}

/** @param {State} state @param {number} one @param {number} other */
function link({ links }, one, other) {
  return links.find(({ nodes }) => nodes.includes(one) && nodes.includes(other));
}

/** @param {State} state @param {number} node */
function position({ nodes }, node) {
  const angle = 2 * Math.PI * (node - 1) / nodes.length;
  return [-110 * Math.sin(angle), -110 * Math.cos(angle)];
}

/**
 * A shape that blocks or unblocks the links between `groups`.
 * @param {string} label
 * @param {string} links Names them.
 * @param {number[][]} groups
 * @param {boolean} isBlocked
 * @param {Child[]} shapes
 */
function toggle(label, links, groups, isBlocked, ...shapes) {
  const verb = isBlocked ? "Unblock" : "Block";
  const press = () => changeLinks(`${verb.toLowerCase()} ${links}`, `${verb}ed ${links}.`, { groups, blocked: !isBlocked });
  const onkeydown = (/** @type {KeyboardEvent} */ event) => {
    if (!["Enter", " "].includes(event.key)) return;
    event.preventDefault();
    press();
  };
  return svg("g", { role: "button", tabindex: 0, "aria-label": label, "aria-pressed": String(isBlocked), onclick: onFirstClick(press), onkeydown }, svg("title", {}, label), shapes);
}

/** @param {State} state @param {number} one @param {number} other */
function drawLink(state, one, other) {
  const [[x1, y1], [x2, y2]] = [position(state, one), position(state, other)];
  const { blocked = false, delay_ms: delay } = link(state, one, other) ?? {};
  const name = `the link between nodes ${one} and ${other}`;
  return toggle(`Block ${name}`, name, [[one], [other]], blocked,
    svg("line", { x1, y1, x2, y2, class: "target" }), svg("line", { x1, y1, x2, y2 }),
    svg("text", { x: (x1 + x2) / 2, y: (y1 + y2) / 2, class: "state" }, blocked ? "blocked" : delay ? `${delay} ms` : ""));
}

/** @param {Observed | undefined} observed @param {number} node */
function roleOf(observed, node) {
  if (observed?.metrics.status === 0) return "down";
  if (!observed?.console.levels) return "";
  const holder = observed.console.levels.holders.find((it) => it.node === node);
  return holder?.leader && isServed(observed.reads[0]) ? "leader" : holder?.primary ? "" : "no replica";
}

/** @param {State} state @param {number} node */
function drawNode(state, node) {
  const [[x, y], role] = [position(state, node), roleOf(state.observed.at(node - 1), node)];
  const isIsolated = state.nodes.length > 1 && state.nodes.every((other) => other === node || link(state, node, other)?.blocked);
  return toggle(`Isolate node ${node}`, `the links of node ${node}`, [[node]], isIsolated, svg("circle", { cx: x, cy: y, r: 29, class: role === "down" ? "down" : "up" }),
    svg("text", { x, y: role ? y - 7 : y }, node), svg("text", { x, y: y + 10, class: "role" }, role));
}

/** @param {State} state */
function drawing(state) {
  const { nodes } = state;
  const height = 180 + Math.max(...nodes.map((node) => position(state, node)[1]));
  return svg("svg", { viewBox: `-145 -145 290 ${height}`, role: "group", "aria-label": "Nodes and links" },
    nodes.map((one) => nodes.slice(one).map((other) => drawLink(state, one, other))), nodes.map((node) => drawNode(state, node)));
}

/** @param {State} state */
function controls({ key }) {
  const heal = () => changeLinks("heal all links", "Healed all links.", { groups: [], blocked: false, delay_ms: 0 });
  return [
    form({}, ({ delay }) => changeLinks("delay all links", `All links have a delay of ${delay} ms.`, { groups: [], delay_ms: Number(delay) }),
      el("button", { type: "button", class: "main", onclick: onFirstClick(heal) }, "Heal all"),
      el("select", { name: "delay", "aria-label": "Delay of all links" }, DELAYS_MS.map((ms) => el("option", { value: ms }, `${ms} ms`))),
      el("button", {}, "Delay")),
    form({}, (fields) => { location.hash = href("partitions", fields.key); },
      el("input", { name: "key", value: key, required: true, "aria-label": "Key" }), el("button", {}, "Show key")),
    el("p", { class: "more" }, el("a", { href: href("key", "default", key) }, "Whole values and history")),
  ];
}

/** @param {string} sign @param {Child} words @param {string} [title] */
function signed(sign, words, title) {
  return el("span", { title }, el("span", { class: `sign ${sign}` }), " ", words);
}

/** @param {State} state @param {Relayed} read */
function readResult({ tints }, read) {
  const { json: { reason = "NO_RESPONSE" }, problem } = read;
  if (!isServed(read)) return signed("none", REASONS[reason] ?? reason.toLowerCase().replaceAll("_", " "), problem);
  if (problem) return signed("all", "not found");
  const tinted = (/** @type {string} */ value) => el("strong", { class: `stored tint tint-${(tints.get(value) ?? 0) % TINTS}` }, shortened(value));
  return signed("all", el("span", {}, valuesOf(read).map((value, at) => [at > 0 && " | ", tinted(value)])));
}

/** @param {string} key @param {number} node */
function writeForm(key, node) {
  /** @param {Record<string, string>} fields @param {string} level */
  const write = ({ value }, level) => perform({
    subject: `write of ${value} on node ${node} at ${level}`,
    what: `write ${key} on node ${node} at ${level}`,
    run: async () => {
      await changeOn(node, "PUT", `${keyPath(key, level)}&timeout=3s`, value);
      return `Node ${node} acknowledged “${shortened(value)}” for ${key} at ${level}.`;
    },
  });
  return form({ id: `write-${node}` }, write, el("input", { name: "value", value: VALUES[node - 1] ?? `value ${node}`, "aria-label": `Value for node ${node}` }));
}

/** @param {Observed} observed @param {number} node @param {string} level */
function writeButton(observed, node, level) {
  const { servable, problem } = observed.console.levels?.levels.find((it) => it.operation === "put" && it.level === level) ?? {};
  return el("button", { form: `write-${node}`, value: level, "aria-label": `Write at ${level} on node ${node}`, onclick: onFirstClick(() => undefined) },
    signed(servable ? "all" : "none", servable ? "Write" : "Try anyway", problem));
}

/** @param {State} state */
function rows(state) {
  const group = (/** @type {string} */ title) => el("tr", { class: "group" }, el("th", { colspan: state.nodes.length + 1, scope: "colgroup" }, title));
  /** @param {string} label @param {(observed: Observed, node: number) => Child} cell */
  const row = (label, cell) => el("tr", {}, el("th", { scope: "row" }, label),
    state.nodes.map((node) => el("td", {}, state.observed[node - 1] ? cell(state.observed[node - 1], node) : "…")));
  const total = (/** @type {Relayed} */ metrics, /** @type {string} */ name) => parseMetrics(metrics.body, name).reduce((sum, { value }) => sum + value, 0);
  return [
    group("Reads, repeated continuously"),
    READS.map((level, index) => row(level, ({ reads }) => readResult(state, reads[index]))),
    group("Writes, and whether the node expects to serve them"),
    row("Value", (_, node) => writeForm(state.key, node)),
    WRITES.map((level) => row(level, (observed, node) => writeButton(observed, node, level))),
    group("Repair of all keys. A hint is a write kept for an unreachable node"),
    REPAIR.map(([label, name, format]) => row(label, ({ metrics }) => !metrics.problem && format(total(metrics, name)))),
  ];
}

/** @param {State} state */
function siblings({ key, observed }) {
  const seen = observed.map(({ console: { got } }) => (got && "values" in got ? got.values : []));
  const index = seen.findIndex((values) => values.length > 1);
  if (index < 0) return undefined;
  const values = seen[index];
  /** @param {{ seen: string, pick: string }} picked */
  const resolve = (picked) => changeOn(index + 1, "POST", `/${dataPath("do/resolve", { key, ...picked })}`);
  return el("div", { class: "card" },
    el("h2", {}, `${values.length} siblings`),
    el("p", { class: "quiet" }, "These writes did not see each other, so all were kept."),
    el("p", { class: "choices" }, values.map(({ value }, at) =>
      keepAction(key, values, at, true, resolve, `Keep ${value.masked ? `value ${at + 1}` : shortened(text(value))}`))));
}
