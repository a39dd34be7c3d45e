// The configuration page: the steps of a prefix, the changes in each, and rollback.

import { chooser, readable } from "./keys.js";
import { action, fetchDataOrError, bytes, command, counted, el, show, table, text, time, errorMessage } from "./page.js";
import { failedRollouts, rolloutStatus } from "./rollout.js";

/** The refresh interval, in milliseconds. */
const REFRESH_MS = 10000;
const ROLLOUT_REFRESH_MS = 2000;
const SIGNS = { same: " ", gone: "−", new: "+" };

/** `#/config/KEYSPACE/PREFIX/STEP/back`; `secrets` instead of `back` rolls secrets back too. */
export async function configuration([keyspace = "", prefix, step = "", back = ""], signal) {
  const { here, head } = await chooser("config", "Configuration", keyspace, prefix ?? "", signal);
  if (!here) return REFRESH_MS;
  if (prefix === undefined) {
    show(head, prefixes(here, await fetchDataOrError("prefixes", `keyspace=${here}`, signal)));
    return REFRESH_MS;
  }
  const target = {
    query: `keyspace=${encodeURIComponent(here)}&prefix=${encodeURIComponent(readable(prefix))}`,
    link: `#/config/${here}/${prefix}`,
    name: readable(prefix) || "all keys",
  };
  const found = await fetchDataOrError("steps", `${target.query}&step=${step}&back=${back}`, signal);
  const status = found.status && rolloutStatus(here, readable(prefix), found.status, found.staged && staged(found.staged));
  const failed = found.failed?.length > 0 && failedRollouts(found.failed);
  if (found.error) show(head, errorMessage(found.error));
  else if (found.steps.length === 0) show(head, status, emptyState(), failed);
  else show(head, step === "" && status, found.back ? rollbackPreview(target, found, back) : changed(target, found), steps(target, found), failed);
  return found.status?.rollout?.running ? ROLLOUT_REFRESH_MS : REFRESH_MS;
}

function emptyState() {
  return [el("p", { class: "delivered" }, "No configuration has been applied here. To apply the files of a directory:"), command("quorate config apply app ./app")];
}

function prefixes(keyspace, found) {
  if (found.error) return errorMessage(found.error);
  if (found.prefixes.length === 0) return emptyState();
  return el("section", {}, el("h2", {}, "Prefixes with steps"), el("p", { class: "folders" }, found.prefixes.map((prefix) =>
    el("a", { href: `#/config/${keyspace}/${encodeURIComponent(prefix)}` }, prefix || "(all keys)"))));
}

function changed(target, { step, steps: all, changes }) {
  return el("section", {}, el("h2", {}, `Changes in step ${step}`),
    differences(changes, all.find((one) => one.number === step)?.keys),
    el("p", { class: "more" }, el("a", { href: `${target.link}/${step}/back` }, `Preview rollback to step ${step} …`)));
}

function staged({ author, changes, keys }) {
  return el("section", {}, el("h2", {}, "Staged changes"), el("p", { class: "delivered" }, `By ${author}.`), differences(changes, keys));
}

function rollbackPreview(target, { step, back, changes, status }, scope) {
  const isBlocked = Boolean(status.rollout?.running);
  return el("section", {}, el("h2", {}, `Changes from rolling back to step ${step}`),
    differences(changes, back.keys),
    back.withheld.length > 0 && el("p", { class: "delivered" }, "These secrets keep their current values:", back.withheld.map((key) => [" ", text(key)]), ". ",
      el("a", { href: `${target.link}/${step}/secrets` }, "Restore them too …")),
    isBlocked && el("p", { class: "delivered" }, el("a", { href: target.link }, `Rollout ${status.rollout.id}`), " is running. Wait for it, or abort it."),
    !isBlocked && back.keys > 0 && el("p", { class: "more" }, action("Roll back", `Roll ${target.name} back to step ${step}? It changes ${counted(back.keys, "key")} at once.`,
      `roll-back?${target.query}&step=${step}&back=${encodeURIComponent(scope)}&seen=${back.seen}&message=from%20the%20console`, target.link)));
}

function differences(changes, count) {
  if (changes.length === 0) return el("p", { class: "quiet" }, "No changes.");
  const line = ([kind, words]) => el("span", { class: kind }, kind === "skipped" ? `  … ${counted(words, "line")}` : `${SIGNS[kind]} ${words}`);
  const summary = ({ before_bytes: before, after_bytes: after }) =>
    (before === null ? `added, ${bytes(after)}` : after === null ? "removed" : `changed, ${bytes(before)} to ${bytes(after)}`);
  return [
    changes.map((change) => el("article", { class: "card value" },
      el("header", {}, el("strong", { class: "stored" }, text(change.key)), summary(change)),
      change.lines && el("pre", { class: "lines", tabindex: 0 }, change.lines.map(line)))),
    count > changes.length && el("p", { class: "delivered" }, `And ${counted(count - changes.length, "more key")}.`),
  ];
}

function steps(target, found) {
  const row = (step) => el("tr", { "aria-current": step.number === found.step && "true" },
    el("th", { scope: "row" }, el("a", { href: `${target.link}/${step.number}` }, step.number)),
    el("td", { class: "when" }, time(step.time_ms * 1000)),
    el("td", {}, step.author),
    el("td", {}, step.message, step.kind === "rollback" && el("small", {}, step.restored ? `rollback to step ${step.restored}` : "reverts the previous step")),
    el("td", { class: "number" }, step.keys));
  return el("section", {}, el("h2", {}, "Steps"), table("Steps", ["Step", "Time", "Author", "Message", "Keys"], found.steps.map(row), ["Keys"]));
}
