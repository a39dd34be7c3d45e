// The status on a prefix's configuration page: its latest rollout, its instances and its drift.

import { action, change } from "./actions.js";
import { differences } from "./changes.js";
import { command, el, note, section, table } from "./dom.js";
import { href, quoted, time } from "./format.js";
import { pagedList } from "./pager.js";

/** @import { Instance, Loaded, Rollout, Target } from "./types.js" */
/** @import { View } from "./view.js" */

/** Renders what `quorate config status` prints. @param {View} view @param {Target} target @param {Loaded<"status">} status */
export function rolloutStatus(view, target, status) {
  const { rollout, staged, drift } = status;
  const driftRow = (/** @type {{ key: string, change: string }} */ one) => el("tr", {},
    el("th", { scope: "row" }, el("a", { href: href("config", target.keyspace, target.prefix.replace(/([^/])$/, "$1/") + one.key) }, one.key)),
    el("td", {}, one.change));
  return [
    rollout && progress(target, rollout, status.may_write),
    staged && section("Staged changes", note(`By ${staged.author}.`), differences(view, "staged", staged.changes, status.source)),
    status.instances.length > 0 && instances(view, status.instances),
    drift.length > 0 && section(`Drift from step ${status.step}`, pagedList(view, "drift", drift, (page) => table("Drift", ["Key", "Change"], page.map(driftRow)))),
  ];
}

/** Renders the rollouts that were rolled back. @param {View} view @param {Rollout[]} all */
export function failedRollouts(view, all) {
  const row = (/** @type {Rollout} */ rollout) => el("tr", {},
    el("th", { scope: "row" }, rollout.id),
    el("td", {}, time(rollout.time)),
    el("td", {}, rollout.author),
    el("td", { class: "message" }, rollout.message, el("small", {}, rollout.summary)));
  return all.length > 0 && section("Failed rollouts",
    pagedList(view, "failed", all, (page) => table("Failed rollouts", ["Rollout", "Time", "Author", "Outcome"], page.map(row))));
}

/** @param {Target} target @param {Rollout} rollout @param {boolean} mayWrite */
function progress({ keyspace, prefix, name }, rollout, mayWrite) {
  const subject = `rollout ${rollout.id} of ${name}`;
  const abort = action({
    isAllowed: mayWrite && rollout.running,
    label: "Abort",
    subject,
    question: `Abort ${subject}? Updated instances return to the applied version.`,
    what: `abort ${subject}`,
    run: async () => `Aborted ${subject}. ${await change("abort", { keyspace, prefix, id: rollout.id })}`,
  });
  return section(`Rollout ${rollout.id}`,
    el("ul", { class: "notices" }, el("li", { class: rollout.state === "rolled_back" ? "card now" : "card" },
      el("p", {}, el("strong", {}, rollout.summary.charAt(0).toUpperCase() + rollout.summary.slice(1))),
      rollout.message && el("p", {}, rollout.message),
      el("p", { class: "quiet" }, `Stages: ${rollout.stages.join(" → ")}. Bake time: ${rollout.bake}.`),
      abort && [el("p", { class: "more" }, abort), command(`quorate config abort --keyspace ${keyspace} -- ${quoted(prefix)}`)])));
}

/** @param {View} view @param {Instance[]} all */
function instances(view, all) {
  const versions = [...Map.groupBy(all, ({ version }) => version)];
  const failedFirst = all.toSorted((one, other) => Number(one.healthy) - Number(other.healthy) || Number(other.rollout) - Number(one.rollout) || Number(one.step) - Number(other.step));
  const row = (/** @type {Instance} */ { name, host, layers, version, healthy, detail }) => el("tr", {},
    el("th", { scope: "row" }, name),
    el("td", {}, host),
    el("td", {}, layers.join(", ")),
    el("td", {}, version),
    el("td", { class: !healthy && "wrong" }, healthy ? "healthy" : `failed: ${detail}`));
  return section("Instances", note(versions.map(([version, members]) => `${members.length} on ${version}`).join(", ")),
    pagedList(view, "instances", failedFirst, (page) => table("Instances", ["Instance", "Host", "Layers", "Version", "Health"], page.map(row))));
}
