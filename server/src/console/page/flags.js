// The feature flag pages: each flag's rules and values with a button to toggle it, and the history of one flag.

import { action, change } from "./actions.js";
import { stepCells } from "./configuration.js";
import { command, el, note, table, warning } from "./dom.js";
import { href, quoted, text, time } from "./format.js";
import { paged } from "./pager.js";
import { chooseKeyspace, grantsInstead, receiptLine, searchForm } from "./search.js";
import { valueLine } from "./value.js";

/** @import { Definition, Flag, ListedFlag, Loaded, Rule } from "./types.js" */
/** @import { View } from "./view.js" */

/** The directory of the flags, unless a search names another. */
const DEFAULT_DIRECTORY = "flags/";

/** `#/flags/KEYSPACE/SEARCH`: the start of a name or, with a slash, of a key. @param {View} view */
export async function flags(view) {
  const keyspace = await chooseKeyspace(view, "Flags");
  if (!keyspace) return;
  const grants = view.word(1) === "" && grantsInstead("flags", keyspace, { text: DEFAULT_DIRECTORY });
  const found = !grants && await view.fetchOrError("flags", { keyspace: keyspace.name, prefix: view.segment(1), page: view.option("page") });
  view.show("Flags", el("h1", {}, "Flags"), searchForm("flags", keyspace.field, "Start of a name, or of a key such as app/flags/", view.segment(1)),
    !found ? [note(`You may not read all of ${DEFAULT_DIRECTORY}.`), grants] : "error" in found ? warning(found.error) : listing(view, keyspace.name, found));
}

/** @param {View} view @param {string} keyspace @param {Loaded<"flags">} found */
function listing(view, keyspace, { flags: all, directory, may_write: mayWrite, page, receipt }) {
  const prefix = directory === DEFAULT_DIRECTORY ? "" : ` --prefix=${quoted(directory)}`;
  const isWholeDirectory = ["", directory].includes(view.word(1)) && page.previous === null;
  const none = !isWholeDirectory ? note("No flag matches.")
    : [note("No flags here.", mayWrite && " Create one with:"), mayWrite && command(`quorate flag set dark-mode true --keyspace ${keyspace}${prefix}`)];
  return [receiptLine(receipt), paged(view, "page", page, all.length, all.length > 0 ? el("div", { class: "nodes" }, all.map((one) => card(keyspace, one))) : none)];
}

/** @param {Definition} definition */
function state({ enabled }) {
  return enabled === undefined ? "not usable" : enabled ? "enabled" : "disabled";
}

/** @param {string} keyspace @param {ListedFlag} listed */
function card(keyspace, listed) {
  const { key, revision, enabled, siblings } = listed;
  const name = text(listed.name);
  const [verb, effect] = enabled ? ["Disable", "Applications will use their own default."] : ["Enable", "Its rules will apply again."];
  return el("article", { class: "card node flag" },
    el("header", {}, el("span", { class: `sign ${enabled === undefined ? "now" : enabled ? "all" : "off"}` }),
      el("h3", { class: "stored" }, el("a", { href: href("key", keyspace, key) }, name)), el("span", {}, state(listed))),
    siblings > 0 && warning("It has concurrent definitions, of which this is the newest. Open its key to resolve them."),
    summary(listed),
    el("p", { class: "more" }, action({
      isAllowed: listed.may_write && enabled !== undefined && siblings === 0,
      label: verb,
      subject: `flag ${text(key)}`,
      question: `${verb} ${name}? ${effect}`,
      what: `${verb.toLowerCase()} flag ${name}`,
      run: async () => `${verb}d flag ${name}. ${await change("switch", { keyspace, key, seen: revision })}`,
    }), el("a", { href: href("flag", keyspace, key) }, "History")));
}

/** @param {Definition} definition */
function summary({ flag, problem, masked }) {
  if (!flag) return el("p", { class: "quiet" }, problem ?? (masked && "(secret)"));
  const rules = flag.rules ?? [];
  return [
    flag.description && el("p", { class: "quiet" }, flag.description),
    el("dl", {}, rules.map((one) => rule(flag, one)), el("dt", {}, rules.length > 0 ? "Default" : "Everyone"), el("dd", {}, variant(flag, flag.default))),
  ];
}

/** Renders a variant's value as it was written. @param {Flag} flag @param {string} name */
function variant(flag, name) {
  return el("span", { class: "stored", title: `variant ${name}` }, flag.variants[name]);
}

/** @param {Flag} flag @param {Rule} rule */
function rule(flag, { if: conditions = [], serve, split = {}, by = "targeting key" }) {
  const words = conditions.map(({ attribute, test, values }) => `${attribute} ${test.replace("_", " ")} ${values.join(", ")}`);
  const whole = Object.values(split).reduce((sum, weight) => sum + weight, 0);
  const shares = Object.entries(split).map(([chosen, weight], at) => [at > 0 && ", ", variant(flag, chosen), ` for ${Number((100 * weight / whole).toPrecision(6))} %`]);
  return [el("dt", {}, [words.join(" and ") || "Everyone", serve === undefined && `, by ${by}`]), el("dd", {}, serve === undefined ? shares : variant(flag, serve))];
}

/** `#/flag/KEYSPACE/KEY`. @param {View} view */
export async function flagHistory(view) {
  const [keyspace, key] = [view.word(0), view.segment(1)];
  const found = await view.fetchOrError("flag", { keyspace, key, steps: view.option("steps") });
  const rows = "error" in found ? [] : found.versions.map(({ number, step, time: written, author, definition, value }) => {
    const [first, ...rest] = step ? stepCells(step)
      : [el("th", { scope: "row" }, number ?? "–"), el("td", {}, time(written)), el("td", {}, author), el("td", { class: "quiet" }, "Written outside a step")];
    return el("tr", {}, first, el("td", { class: "flag" }, !definition || !value ? el("em", {}, "deleted") : [state(definition), summary(definition),
      el("details", {}, el("summary", {}, "Stored value"), valueLine({ value, source: found.source, name: text(key) }))]), rest);
  });
  view.show(text(key),
    el("nav", { class: "crumbs", "aria-label": "Flags" }, el("a", { href: href("flags", keyspace, text(key).replace(/[^/]*$/, "")) }, `Flags of ${keyspace}`)),
    el("h1", {}, `History of ${text(key)}`),
    "error" in found ? warning(found.error) : paged(view, "steps", found.page, rows.length,
      rows.length > 0 ? table("History", ["Step", "Definition", "Time", "Author", "Message"], rows) : note("This flag has no history.")));
  return 5000;
}
