// The configuration page: the prefixes, the steps of one with their changes, rollback, and the history of a setting.

import { action, change } from "./actions.js";
import { differences } from "./changes.js";
import { command, el, note, section, table, warning } from "./dom.js";
import { counted, href, text, time } from "./format.js";
import { paged, pagedList } from "./pager.js";
import { failedRollouts, rolloutStatus } from "./rollout.js";
import { chooseKeyspace, searchForm } from "./search.js";
import { valueLine } from "./value.js";

/** @import { Child, Loaded, Setting, Step, Target } from "./types.js" */
/** @import { View } from "./view.js" */

/** The refresh interval of a prefix's status, in milliseconds. */
const STATUS_REFRESH_MS = 700;
/** The refresh interval of everything else, in milliseconds. Steps are also loaded whenever the status changes. */
const REFRESH_MS = 5000;
/** Stands for the empty prefix in an address. No prefix starts with a slash. */
const ALL_KEYS = "/";

/** `#/config/KEYSPACE/PREFIX/STEP/back`; `secrets` instead of `back` rolls secrets back too. @param {View} view */
export async function configuration(view) {
  const keyspace = await chooseKeyspace(view, "Configuration");
  if (!keyspace) return REFRESH_MS;
  const typed = view.word(1);
  const prefix = typed === ALL_KEYS ? "" : typed;
  const target = { keyspace: keyspace.name, prefix, link: href("config", keyspace.name, typed), name: prefix || "all keys" };
  const content = typed === "" ? await prefixes(view, target) : await prefixPage(view, target);
  view.show("Configuration", el("h1", {}, "Configuration"), searchForm("config", keyspace.field, "Prefix or setting", view.segment(1)),
    el("p", { class: "more" }, el("a", { href: `${href("compare", keyspace.name)}?prefix=${encodeURIComponent(prefix)}` }, "Compare environments or steps …")),
    content);
  return typed === "" ? REFRESH_MS : STATUS_REFRESH_MS;
}

/** Lists the prefixes with steps that start with the target's. @param {View} view @param {Target} target */
async function prefixes(view, { keyspace, prefix }) {
  const found = await view.fetchOrError("prefixes", { keyspace, prefix });
  if ("error" in found) return warning(found.error);
  if (found.prefixes.length === 0) {
    return [note("No configuration has been applied here. To see how to apply a file or a directory:"), command("quorate config apply --help")];
  }
  const link = (/** @type {string} */ name) => el("a", { href: href("config", keyspace, name || ALL_KEYS) }, name || "(all keys)");
  return section("Prefixes with steps", pagedList(view, "prefixes", found.prefixes, (page) => el("p", { class: "folders" }, page.map(link))),
    found.cut && warning("There are more. Type the start of a prefix to find them."));
}

/**
 * Loads the steps, unless they were loaded a moment ago with the same status.
 * @param {View} view
 * @param {Target} target
 * @param {Loaded<"status"> | { error: string }} status
 */
async function loadSteps(view, { keyspace, prefix }, status) {
  /** @type {{ version?: string, at: number, found?: Loaded<"steps"> | { error: string } }} */
  const last = view.remembered("steps", { at: 0 });
  const version = JSON.stringify([location.hash, "error" in status ? status : [status.step, status.drift]]);
  if (!last.found || last.version !== version || performance.now() - last.at > REFRESH_MS) {
    const parameters = { keyspace, prefix, step: view.word(2), back: view.word(3), steps: view.option("steps"), changes: view.option("changes") };
    last.found = await view.fetchOrError("steps", parameters);
    [last.version, last.at] = [version, performance.now()];
  }
  return last.found;
}

/** @param {View} view @param {Target} target @returns {Promise<Child>} */
async function prefixPage(view, target) {
  const status = await view.fetchOrError("status", { keyspace: target.keyspace, prefix: target.prefix, staged: view.option("staged") });
  const found = await loadSteps(view, target, status);
  if ("error" in found) return warning(found.error);
  if ("setting" in found && found.setting) return settingHistory(view, target, found.setting, found.source);
  const state = "error" in status ? warning(status.error) : view.word(2) === "" && rolloutStatus(view, target, status);
  const failed = "failed" in status && failedRollouts(view, status.failed);
  if ("setting" in found) return [state, await prefixes(view, target), failed];
  const changes = differences(view, "changes", found.changes, found.source);
  const mayWrite = "may_write" in status && status.may_write;
  const isCurrent = "step" in status && status.step === found.step && status.drift.length === 0;
  return [
    state,
    found.back ? section(`Changes from rolling back to step ${found.step}`, changes,
      rollback(view, target, found.step, found.back, found.changes.page.total ?? 0, "error" in status ? undefined : status))
      : section(`Changes in step ${found.step}`, changes,
        mayWrite && !isCurrent && el("p", { class: "more" }, el("a", { href: `${target.link}/${found.step}/back` }, `Preview rollback to step ${found.step} …`))),
    section("Steps", paged(view, "steps", found.page, found.steps.length,
      table("Steps", ["Step", "Time", "Author", "Message", "Keys"], found.steps.map((step) => el("tr", { "aria-current": step.number === found.step && "true" },
        stepCells(step, `${target.link}/${step.number}?steps=${found.page.offset ?? 0}`), el("td", { class: "number" }, step.keys))), ["Keys"]))),
    failed,
  ];
}

/**
 * @param {View} view
 * @param {Target} target
 * @param {number} step
 * @param {{ withheld: import("./types.js").Stored[], seen: string }} back
 * @param {number} keys The number of keys that would change.
 * @param {Loaded<"status"> | undefined} status
 */
function rollback(view, { keyspace, prefix, link, name }, step, back, keys, status) {
  const rollout = status?.rollout?.running ? status.rollout : undefined;
  const run = async () => {
    const preview = location.hash;
    const effect = await change("roll-back", { keyspace, prefix, step, back: view.word(3), seen: back.seen, message: "from the console" });
    if (location.hash === preview) location.hash = link;
    return `Rolled ${name} back to step ${step}. ${effect}`;
  };
  return [
    back.withheld.length > 0 && note("These secrets stay as they are now: ", back.withheld.map(text).join(", "), ". ", el("a", { href: `${link}/${step}/secrets` }, "Roll them back too …")),
    rollout && note(el("a", { href: link }, `Rollout ${rollout.id}`), " is running. Wait for it, or abort it."),
    el("p", { class: "more" }, action({
      isAllowed: Boolean(status?.may_write) && !rollout && keys > 0,
      label: "Roll back",
      subject: `configuration ${name}`,
      question: `Roll ${name} back to step ${step}? It changes ${counted(keys, "key")} at once.`,
      what: `roll ${name} back to step ${step}`,
      run,
    })),
  ];
}

/** Renders the number, time, author and message of a step. @param {Step} step @param {string} [link] */
export function stepCells(step, link) {
  return [
    el("th", { scope: "row" }, link ? el("a", { href: link }, step.number) : step.number),
    el("td", {}, time(step.time)),
    el("td", {}, step.author),
    el("td", { class: "message" }, step.message,
      step.kind === "rollback" && el("small", {}, step.restored === null ? "reverts the previous step" : `rollback to step ${step.restored}`)),
  ];
}

/** @param {View} view @param {Target} target @param {Setting} setting @param {string} source */
function settingHistory(view, { keyspace }, { prefix, name, versions, page }, source) {
  const link = href("config", keyspace, prefix || ALL_KEYS);
  const rows = versions.map(({ step, value }) => {
    const [number, ...rest] = step ? stepCells(step, `${link}/${step.number}`) : [el("th", { scope: "row" }, "–"), el("td", { colspan: 3, class: "quiet" }, "Written outside a step")];
    return el("tr", {}, number, el("td", {}, value ? valueLine({ value, source, name }) : el("em", {}, "removed")), rest);
  });
  return section(`History of ${prefix}${name}`, note("A setting of ", el("a", { href: link }, prefix || "all keys"), "."),
    paged(view, "steps", page, rows.length, table("History", ["Step", "Value", "Time", "Author", "Message"], rows)));
}
