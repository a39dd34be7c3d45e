// The cluster at a glance: what is wrong and what mends it, then the nodes by region and zone.

import { levels } from "./levels.js";
import { metrics } from "./metrics.js";
import { ask, bytes, command, counted, el, show, span } from "./page.js";

/** A certificate that ends sooner is a notice, in seconds. */
const CERTIFICATE_SOON = 30 * 86400;

export async function cluster(_, signal) {
  const [{ status, served, advice }, ends] = await Promise.all([ask("cluster", "", signal), metrics("certificate_expiry_timestamp_seconds", signal)]);
  const certificates = [...ends.values()].map(({ file, value }) => ({ file, left: value - Date.now() / 1000 })).sort((one, other) => one.file.localeCompare(other.file));
  advice.notices.push(...certificates.filter(({ left }) => left < CERTIFICATE_SOON).map(({ file, left }) => ({
    urgency: left > 0 ? "soon" : "now",
    text: `${file} of node ${status.answered_by} ${lasts(left)}.`,
    remedies: [{ what: "Put a new one into the node's folder of certificates: it needs no restart. See what is there:", command: "quorate cert list" }],
  })));
  document.title = `${status.cluster} · Quorate`;
  document.getElementById("seen").textContent = `${status.cluster}, as node ${status.answered_by} sees it`;
  const isSettled = ["enough", "unknown"].includes(advice.verdict);
  const { reasons, remedies, verdict } = advice;
  const capacity = { urgency: verdict === "add" ? "soon" : "note", text: reasons.join(" "), remedies };
  show(headline(advice), notices(isSettled ? advice.notices : [capacity, ...advice.notices]),
    levels(status, served), nodes(status, isSettled && capacity.text, certificates));
}

function lasts(seconds) {
  return seconds > 0 ? `expires in ${span(seconds)}` : "has expired";
}

function headline(advice) {
  // The first sentence is the state, the others say what follows from it.
  const [state, ...rest] = advice.headline.split(/(?<=\.) /);
  return el("div", { class: "headline" },
    el("span", { class: `sign ${advice.urgency}` }),
    el("div", {}, el("h1", {}, state), el("p", {}, rest.join(" "))));
}

function notices(list) {
  const remedy = (one) => el("div", { class: "remedy" }, one.what, one.command && command(one.command));
  const items = list.map((notice) => el("li", { class: `card ${notice.urgency}` },
    el("h3", {}, notice.text), notice.remedies.map(remedy)));
  return items.length > 0 && el("ul", { class: "notices" }, items);
}

function nodes(status, capacity, certificates) {
  const zones = Map.groupBy(status.nodes, (node) => node.region ? `Region ${node.region}, zone ${node.zone}` : `Zone ${node.zone}`);
  const groups = [...zones].sort(([one], [other]) => one.localeCompare(other)).map(([zone, members]) =>
    el("div", { class: "zone" },
      el("h3", {}, zone),
      el("div", { class: "nodes" }, members.map((node) => card(node, node.id === status.answered_by ? certificates : [])))));
  return el("section", { "aria-label": "Nodes" },
    el("h2", {}, counted(status.nodes.length, "node")), capacity && el("p", {}, capacity), groups);
}

function state(node) {
  if (!node.reachable) return ["none", "does not answer"];
  if (node.trouble) return ["now", node.alarms.length ? "raises an alarm" : "does not serve"];
  return node.draining ? ["soon", "serves, is being drained"] : ["all", "serves"];
}

function card(node, certificates) {
  const [sign, word] = state(node);
  const fact = (name, text, isWrong) => [el("dt", {}, name), el("dd", { class: isWrong && "wrong" }, text)];
  const facts = node.reachable && [
    fact("Leads", `${node.leaders} of ${counted(node.ranges, "range")}`),
    fact("Behind", counted(node.apply_lag, "entry").replace("entrys", "entries"), node.apply_lag > 1000),
    fact("Disk", node.disk_total_bytes
      ? `${bytes(node.disk_free_bytes)} free of ${bytes(node.disk_total_bytes)}` : "not known",
      node.disk_free_bytes * 10 < node.disk_total_bytes),
    fact("Processors", node.processor_share === null ? "not known" : `${Math.round(node.processor_share * 100)} % busy`),
    fact("Memory", `${bytes(node.memory_bytes)} not flushed yet`),
    fact("Clock", `${node.clock_offset_ms > 0 ? "+" : ""}${node.clock_offset_ms} ms`, Math.abs(node.clock_offset_ms) > 250),
    fact("Runs", `for ${span(node.uptime_seconds)}, version ${node.version}`),
    certificates.map(({ file, left }) => fact(file, lasts(left), left < CERTIFICATE_SOON)),
  ];
  return el("article", { class: `card node${node.reachable ? "" : " away"}` },
    el("header", {}, el("span", { class: `sign ${sign}` }), el("h3", {}, `Node ${node.id}`), el("span", {}, word)),
    el("dl", {}, fact("Address", node.endpoint), facts || []));
}
