// The cluster overview: problems and their fixes, then the nodes by region and zone.

import { command, el } from "./dom.js";
import { bytes, counted, span } from "./format.js";
import { levels } from "./levels.js";
import { metrics } from "./metrics.js";

/** @import { Advice, NodeStatus, Notice, Remedy, Status } from "./types.js" */
/** @import { View } from "./view.js" */
/** A certificate file, and the seconds until it expires. @typedef {{ file: string, left: number }} Certificate */

/** A certificate that expires within this many seconds gets a notice. */
const CERTIFICATE_SOON = 30 * 86400;

/** `#/`. @param {View} view */
export async function cluster(view) {
  const [found, ends] = await Promise.all([view.fetch("cluster"), metrics(view, "certificate_expiry_timestamp_seconds")]);
  const { status, advice } = found;
  const certificates = ends.map(({ labels, value }) => ({ file: labels.file, left: value - Date.now() / 1000 })).sort((one, other) => one.file.localeCompare(other.file));
  advice.notices.push(...certificates.filter(({ left }) => left < CERTIFICATE_SOON).map(({ file, left }) => ({
    urgency: left > 0 ? "soon" : "now",
    text: `${file} of node ${status.answered_by} ${expiryText(left)}.`,
    remedies: [{ what: "Put a new certificate in the node's certificate directory; no restart is needed. List the current ones:", command: "quorate cert list" }],
  })));
  const isSettled = ["enough", "unknown"].includes(advice.verdict);
  const { reasons, remedies, verdict } = advice;
  const capacity = { urgency: verdict === "add" ? "soon" : "note", text: reasons.join(" "), remedies };
  view.show(status.cluster, headline(advice), notices(isSettled ? advice.notices : [capacity, ...advice.notices]),
    nodes(status, isSettled && capacity.text, certificates), levels(view, found));
}

/** @param {number} seconds */
function expiryText(seconds) {
  return seconds > 0 ? `expires in ${span(seconds)}` : "has expired";
}

/** @param {Advice} advice */
function headline(advice) {
  // The first sentence is the cluster's state, and the rest are its consequences.
  const [state, ...rest] = advice.headline.split(/(?<=\.) /);
  return el("div", { class: "headline" },
    el("span", { class: `sign ${advice.urgency}` }),
    el("div", {}, el("h1", {}, state), el("p", {}, rest.join(" "))));
}

/** @param {Notice[]} list */
function notices(list) {
  const remedy = (/** @type {Remedy} */ one) => el("div", { class: "remedy" }, one.what, one.command && command(one.command));
  const items = list.map((notice) => el("li", { class: `card ${notice.urgency}` },
    el("h3", {}, notice.text), notice.remedies.map(remedy)));
  return items.length > 0 && el("ul", { class: "notices" }, items);
}

/** @param {Status} status @param {string | false} capacity @param {Certificate[]} certificates */
function nodes(status, capacity, certificates) {
  const zones = Map.groupBy(status.nodes, (node) => node.region ? `Region ${node.region}, zone ${node.zone}` : `Zone ${node.zone}`);
  const groups = [...zones].sort(([one], [other]) => one.localeCompare(other)).map(([zone, members]) =>
    el("div", { class: "zone" },
      el("h3", {}, zone),
      el("div", { class: "nodes" }, members.map((node) => card(node, node.id === status.answered_by ? certificates : [])))));
  return el("section", { "aria-label": "Nodes" },
    el("h2", {}, counted(status.nodes.length, "node")), capacity && el("p", {}, capacity), groups);
}

/** @param {NodeStatus} node */
function state(node) {
  if (!node.reachable) return ["none", "unreachable"];
  if (node.trouble) return ["now", node.alarms.length ? "alarm raised" : "not serving"];
  return node.draining ? ["soon", "serving, draining"] : ["all", "serving"];
}

/** @param {NodeStatus} node @param {Certificate[]} certificates */
function card(node, certificates) {
  const [sign, word] = state(node);
  /** @param {string} name @param {string} text */
  const fact = (name, text, isWrong = false) => [el("dt", {}, name), el("dd", { class: isWrong && "wrong" }, text)];
  const facts = node.reachable && [
    fact("Replicas", `${node.ranges}, leading ${node.leaders}`),
    fact("Apply lag", counted(node.apply_lag, "entry", "entries"), node.apply_lag > 1000),
    fact("Disk", node.disk_total_bytes
      ? `${bytes(node.disk_free_bytes)} free of ${bytes(node.disk_total_bytes)}` : "unknown",
      node.disk_free_bytes * 10 < node.disk_total_bytes),
    fact("CPU", node.processor_share === null ? "unknown" : `${Math.round(node.processor_share * 100)} % busy`),
    fact("Write buffer", bytes(node.memory_bytes)),
    fact("Clock", `${node.clock_offset_ms > 0 ? "+" : ""}${node.clock_offset_ms} ms`, Math.abs(node.clock_offset_ms) > 250),
    fact("Uptime", `${span(node.uptime_seconds)}, version ${node.version}`),
    certificates.map(({ file, left }) => fact(file, expiryText(left), left < CERTIFICATE_SOON)),
  ];
  return el("article", { class: `card node${node.reachable ? "" : " away"}` },
    el("header", {}, el("span", { class: `sign ${sign}` }), el("h3", {}, `Node ${node.id}`), el("span", {}, word)),
    el("dl", {}, fact("Address", node.endpoint), facts));
}
