// Partitions a `quorate dev` cluster, and shows what each node then serves and returns for one key.

import { bytes, el, fetchData, send, show, table, text } from "./page.js";

const REFRESH_MS = 700;
const READS = ["linearizable", "bounded:5s", "stale", "eventual:quorum", "eventual:one"];
const WRITES = ["linearizable", "eventual:quorum", "eventual:one"];
const DELAYS_MS = [0, 20, 100, 500];
const VALUE_MAX_CHARS = 60;
/** The value that each node's form suggests, for the default key. */
const VALUES = ["open", "locked", "ajar"];
/** The number of `tint-N` classes in the style sheet. */
const TINTS = 6;
/** Short enough for one line, so that the buttons below do not move. */
const REASONS = { STALENESS_EXCEEDED: "too stale", HOLDERS_MISSING: "too few nodes" };
/** Each row's label, metric and format. */
const REPAIR = [
  ["Hints waiting", "hint_bytes", bytes],
  ["Hints delivered", "hints_handed_over_total", String],
  ["Keys repaired", "(?:read_repairs|repair_keys)_total", String],
  ["Keys not yet committed", "overlay_rows", String],
];

export const devPages = { partitions };
document.querySelector(".top nav").append(el("a", { href: "#/partitions" }, "Partitions"));

let key;
let network;
/** For each node, its latest responses. */
let observed = [];
/** The tint of each value that is shown. A value keeps it for as long as any node returns that value. */
const tints = new Map();
/** The outcome of the user's last action. */
let outcome = "";

const nodes = () => Array.from({ length: network.nodes }, (_, index) => index + 1);
const keyPath = (level) => `/v1/kv/${encodeURIComponent(key)}?level=${level}`;
const keyQuery = () => `key=${encodeURIComponent(key)}`;
const shortened = (value) => (value.length > VALUE_MAX_CHARS ? `${value.slice(0, VALUE_MAX_CHARS)}…` : value);

async function post(endpoint, body, signal) {
  return (await send(`console/data/dev/${endpoint}`, { method: "POST", body: JSON.stringify(body), signal })).json();
}

/** Sends requests to any nodes. A response has a `problem` unless it is a success. */
async function relay(requests, signal) {
  return (await post("relay", requests, signal)).map(({ status, body }) => {
    const json = body.startsWith("{") ? JSON.parse(body) : {};
    return { status, body, json, problem: (status < 200 || status > 299) && (json.message ?? body) };
  });
}

async function partitions([name], signal) {
  const wanted = decodeURIComponent(name || "door");
  if (wanted !== key) [key, observed, outcome] = [wanted, [], ""];
  network = await fetchData("dev/links", "", signal);
  render();
  const paths = ["/metrics", `/console/data/key?${keyQuery()}`, ...READS.map((level) => `${keyPath(level)}&format=json&timeout=2s`)];
  const responses = await relay(nodes().flatMap((node) => paths.map((path) => ({ node, method: "GET", path }))), signal);
  observed = nodes().map(() => {
    const [metrics, { json: { got, levels } }, ...reads] = responses.splice(0, paths.length);
    return { metrics, got, explained: levels, reads };
  });
  assignTints(new Set(observed.flatMap(({ reads }) => reads.flatMap(valuesOf))));
  render();
  return REFRESH_MS;
}

const valuesOf = ({ json, problem }) => (problem ? [] : [json, ...json.siblings ?? []].map((entry) => entry.value ?? "(not text)"));

function assignTints(values) {
  [...tints.keys()].filter((value) => !values.has(value)).forEach((value) => tints.delete(value));
  for (const value of values) {
    const used = [...tints.values()];
    let free = 0;
    while (used.includes(free)) free += 1;
    if (!tints.has(value)) tints.set(value, free);
  }
}

function render() {
  if (!location.hash.startsWith("#/partitions")) return;
  show(
    el("h1", {}, "Partitions"),
    el("p", { class: "quiet" }, "Click a node to isolate it, or a link to block it. Write on both sides, then heal. Clients always reach every node."),
    el("div", { class: "partitions" },
      el("div", {}, el("div", { class: "card" }, drawing(), controls()), el("p", { class: "delivered", role: "status" }, outcome), siblings()),
      table("What each node serves", [`Key ${key}`, ...nodes().map((node) => `Node ${node}`)], rows())));
}

function svg(name, attributes, ...children) {
  const element = document.createElementNS("http://www.w3.org/2000/svg", name);
  Object.entries(attributes).forEach(([attribute, value]) => element.setAttribute(attribute, value));
  element.append(...children);
  return element;
}

const link = (one, other) => network.links.find((it) => it.nodes.includes(one) && it.nodes.includes(other)) ?? {};

function position(node) {
  const angle = 2 * Math.PI * (node - 1) / network.nodes;
  return [-110 * Math.sin(angle), -110 * Math.cos(angle)];
}

/** A shape that blocks or unblocks the links between `groups`. */
function toggle(label, groups, isBlocked, ...shapes) {
  const change = JSON.stringify({ groups, blocked: !isBlocked });
  return svg("g", { role: "button", tabindex: 0, "aria-label": label, "aria-pressed": isBlocked, "data-links": change }, svg("title", {}, label), ...shapes);
}

function drawLink(one, other) {
  const [[x1, y1], [x2, y2]] = [one, other].map(position);
  const { blocked = false, delay_ms: delay } = link(one, other);
  return toggle(`Block the link between nodes ${one} and ${other}`, [[one], [other]], blocked,
    svg("line", { x1, y1, x2, y2, class: "target" }), svg("line", { x1, y1, x2, y2 }),
    svg("text", { x: (x1 + x2) / 2, y: (y1 + y2) / 2, class: "state" }, blocked ? "blocked" : delay ? `${delay} ms` : ""));
}

function drawNode(node) {
  const [x, y] = position(node);
  const { metrics, explained, reads } = observed[node - 1] ?? {};
  const holder = explained?.holders.find((it) => it.node === node);
  let role = explained && !holder?.primary ? "no replica" : "";
  if (holder?.leader && isServed(reads[0])) role = "leader";
  if (metrics?.status === 0) role = "down";
  const isIsolated = network.nodes > 1 && nodes().every((other) => other === node || link(node, other).blocked);
  return toggle(`Isolate node ${node}`, [[node]], isIsolated, svg("circle", { cx: x, cy: y, r: 29 }),
    svg("text", { x, y: role ? y - 7 : y }, node), svg("text", { x, y: y + 10, class: "role" }, role));
}

function drawing() {
  const height = 180 + Math.max(...nodes().map((node) => position(node)[1]));
  const links = nodes().flatMap((one) => nodes().slice(one).map((other) => drawLink(one, other)));
  return svg("svg", { viewBox: `-145 -145 290 ${height}`, role: "group", "aria-label": "Nodes and links" }, ...links, ...nodes().map(drawNode));
}

function controls() {
  return [
    el("form", { "data-dev": "links" },
      el("button", { type: "button", class: "main", "data-links": JSON.stringify({ groups: [], blocked: false, delay_ms: 0 }) }, "Heal all"),
      el("select", { name: "delay", "aria-label": "Delay of all links" }, DELAYS_MS.map((ms) => el("option", { value: ms }, `${ms} ms`))),
      el("button", {}, "Delay")),
    el("form", { "data-dev": "key" }, el("input", { name: "key", value: key, required: true, "aria-label": "Key" }), el("button", {}, "Show key")),
  ];
}

const isServed = (read) => !read.problem || read.json.reason === "KEY_NOT_FOUND";
const signed = (sign, words, title) => el("span", { title }, el("span", { class: `sign ${sign}` }), " ", words);

function readResult(read) {
  const { json, problem } = read;
  if (!isServed(read)) return signed("none", REASONS[json.reason] ?? json.reason?.toLowerCase().replaceAll("_", " ") ?? "no response", problem);
  if (problem) return signed("all", "not found");
  const values = valuesOf(read).map((value) => el("strong", { class: `stored tint tint-${tints.get(value) % TINTS}` }, shortened(value)));
  return signed("all", el("span", {}, values.flatMap((value) => [" | ", value]).slice(1)));
}

function writeButton(node, level, explained) {
  const { servable, problem } = explained?.levels.find((it) => it.operation === "put" && it.level === level) ?? {};
  return el("button", { form: `write-${node}`, value: level, "aria-label": `Write at ${level} on node ${node}` },
    signed(servable ? "all" : "none", servable ? "Write" : "Try anyway", problem));
}

function total(metrics, name) {
  return [...metrics.body.matchAll(new RegExp(`^quorate_${name}(?:\\{.*\\})? (\\S+)$`, "gm"))].reduce((sum, [, value]) => sum + Number(value), 0);
}

function rows() {
  const group = (title) => el("tr", { class: "group" }, el("th", { colspan: network.nodes + 1, scope: "colgroup" }, title));
  const row = (label, cell) => el("tr", {}, el("th", { scope: "row" }, label),
    nodes().map((node) => el("td", {}, observed[node - 1] ? cell(observed[node - 1], node) : "…")));
  return [
    group("Reads, repeated continuously"),
    READS.map((level, index) => row(level, ({ reads }) => readResult(reads[index]))),
    group("Writes, and whether the node expects to serve them"),
    row("Value", (_, node) => el("form", { id: `write-${node}`, "data-dev": "write", "data-node": node },
      el("input", { name: "value", value: VALUES[node - 1] ?? `value ${node}`, "aria-label": `Value for node ${node}` }))),
    WRITES.map((level) => row(level, ({ explained }, node) => writeButton(node, level, explained))),
    group("Repair of all keys. A hint is a write kept for an unreachable node"),
    REPAIR.map(([label, name, format]) => row(label, ({ metrics }) => (metrics.problem ? "" : format(total(metrics, name))))),
  ];
}

function siblings() {
  const node = observed.findIndex(({ got }) => got?.values?.length > 1) + 1;
  if (node === 0) return undefined;
  const { values } = observed[node - 1].got;
  return el("div", { class: "card" },
    el("h2", {}, `${values.length} siblings`),
    el("p", { class: "quiet" }, "These writes did not see each other, so all were kept."),
    el("form", { "data-dev": "resolve", "data-node": node, "data-seen": values.map(({ dot }) => dot).join() },
      values.map(({ dot, value }) => el("button", { value: dot }, `Keep ${shortened(text(value))}`))));
}

async function changeLinks(change) {
  const { problems } = await post("links", change);
  network = await fetchData("dev/links");
  return problems.join("; ");
}

/** Submit handlers, by form name. Each returns the outcome to show. */
const forms = {
  links: (form) => changeLinks({ groups: [], delay_ms: Number(form.elements.delay.value) }),
  async key(form) {
    location.hash = `#/partitions/${encodeURIComponent(form.elements.key.value)}`;
    return "";
  },
  async write(form, level) {
    const [node, body] = [Number(form.dataset.node), form.elements.value.value];
    const [{ problem }] = await relay([{ node, method: "PUT", path: `${keyPath(level)}&timeout=3s`, body }]);
    return problem ? `Node ${node} did not acknowledge the write: ${problem}` : `Node ${node} acknowledged “${shortened(body)}” at ${level}.`;
  },
  async resolve({ dataset: { node, seen } }, pick) {
    const path = `/console/data/do/resolve?${keyQuery()}&${new URLSearchParams({ seen, pick })}`;
    const [{ problem, json }] = await relay([{ node: Number(node), method: "POST", path }]);
    return problem || json.done;
  },
};

async function report(action) {
  outcome = await action.catch((error) => error.message);
  render();
}

function activate(event) {
  const change = event.target.closest("[data-links]")?.dataset.links;
  if (!change) return;
  event.preventDefault();
  report(changeLinks(JSON.parse(change)));
}

document.addEventListener("click", activate);
document.addEventListener("keydown", (event) => { if (["Enter", " "].includes(event.key)) activate(event); });
document.addEventListener("submit", ({ target, submitter }) => {
  if (target.dataset.dev) report(forms[target.dataset.dev](target, submitter?.value));
});
