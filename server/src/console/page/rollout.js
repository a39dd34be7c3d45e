// The status on a prefix's configuration page: its latest rollout, its instances and its drift.

import { action, command, counted, el, errorMessage, quoted, span, table, time } from "./page.js";

/** Maximum number of instances, and of drifted keys, that are listed. */
const ROWS_MAX = 100;

/** Renders the status of `prefix`, in the form that `quorate config status --output json` prints. */
export function rolloutStatus(keyspace, prefix, status, stagedChanges) {
  if (status.error) return errorMessage(status.error);
  const abort = (id) => [
    el("p", {}, action("Abort", `Abort rollout ${id}? Updated instances return to the applied version.`,
      `abort?keyspace=${encodeURIComponent(keyspace)}&prefix=${encodeURIComponent(prefix)}&id=${id}`)),
    command(`quorate config abort --keyspace=${quoted(keyspace)} -- ${quoted(prefix)}`),
  ];
  return [
    status.rollout && progress(status.rollout, abort),
    stagedChanges,
    status.instances.length > 0 && instances(status.instances),
    status.drift.length > 0 && drift(status),
  ];
}

/** Renders the rollouts that were rolled back. */
export function failedRollouts(all) {
  const row = (rollout) => el("tr", {},
    el("th", { scope: "row" }, rollout.id),
    el("td", { class: "when" }, time(rollout.time_ms * 1000)),
    el("td", {}, rollout.author),
    el("td", {}, rollout.message, el("small", {}, rollout.summary)));
  return el("section", {}, el("h2", {}, "Failed rollouts"), truncatedTable("Failed rollouts", ["Rollout", "Time", "Author", "Outcome"], all, row));
}

function progress(rollout, abort) {
  return el("section", {}, el("h2", {}, `Rollout ${rollout.id}`),
    el("ul", { class: "notices" }, el("li", { class: rollout.state === "rolled_back" ? "card now" : "card" },
      el("p", {}, el("strong", {}, rollout.summary[0].toUpperCase() + rollout.summary.slice(1))),
      rollout.message && el("p", {}, rollout.message),
      el("p", { class: "quiet" }, `Stages: ${rollout.stages.join(" → ")}. Bake time: ${span(rollout.bake_ms / 1000)}.`),
      rollout.running && abort(rollout.id))));
}

function instances(all) {
  const counts = new Map();
  for (const { version } of all) counts.set(version, (counts.get(version) ?? 0) + 1);
  const failedFirst = [...all].sort((one, other) => one.healthy - other.healthy || other.rollout - one.rollout || one.step - other.step);
  const row = ({ name, host, layers, version, healthy, detail }) => el("tr", {},
    el("th", { scope: "row" }, name),
    el("td", {}, host),
    el("td", {}, layers.join(", ")),
    el("td", {}, version),
    el("td", { class: !healthy && "wrong" }, healthy ? "healthy" : `failed: ${detail}`));
  return el("section", {}, el("h2", {}, "Instances"),
    el("p", { class: "delivered" }, [...counts].map(([version, count]) => `${count} on ${version}`).join(", ")),
    truncatedTable("Instances", ["Instance", "Host", "Layers", "Version", "Health"], failedFirst, row));
}

function drift(status) {
  const row = ({ key, change }) => el("tr", {}, el("th", { scope: "row" }, key), el("td", {}, change));
  return el("section", {}, el("h2", {}, `Drift from step ${status.step}`), truncatedTable("Drift", ["Key", "Change"], status.drift, row));
}

function truncatedTable(label, heads, items, row) {
  return [
    table(label, heads, items.slice(0, ROWS_MAX).map(row)),
    items.length > ROWS_MAX && el("p", { class: "delivered" }, `And ${counted(items.length - ROWS_MAX, "more row")}.`),
  ];
}
