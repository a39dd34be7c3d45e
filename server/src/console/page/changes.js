// Changes to settings as line diffs, and the page that compares two environments.

import { command, el, form, note, section, warning } from "./dom.js";
import { counted, href, quoted, text } from "./format.js";
import { paged } from "./pager.js";
import { chooseKeyspace, textField } from "./search.js";
import { valueLine } from "./value.js";

/** @import { Change, Changes, Line, Stored } from "./types.js" */
/** @import { View } from "./view.js" */

/** The refresh interval of a comparison, in milliseconds. */
const REFRESH_MS = 5000;
const SIGNS = { same: " ", gone: "−", new: "+" };
/** The fields of a comparison. Each has the name of an argument of `quorate config diff`. */
const FIELDS = ["prefix", "layers", "step", "to", "to_layers", "to_step"];

/**
 * Renders a page of changes.
 * @param {View} view
 * @param {string} cursor The parameter that selects the page.
 * @param {Changes} changes
 * @param {string} source The path of the response that has them.
 */
export function differences(view, cursor, { list, page }, source) {
  const line = (/** @type {Line} */ [kind, words]) => el("span", { class: kind }, kind === "skipped" ? `  … ${counted(words, "unchanged line")}` : `${SIGNS[kind]} ${words}`);
  const card = (/** @type {Change} */ { key, before, after, lines, note: why }) => {
    const side = (/** @type {string} */ label, /** @type {Stored | null} */ value) =>
      value && [el("dt", {}, label), el("dd", {}, valueLine({ value, source, name: text(key) }))];
    const sides = el("dl", {}, side("Before", before), side("After", after));
    return el("article", { class: "card value" },
      el("header", {}, el("strong", { class: "stored" }, text(key)), !before ? "added" : !after ? "removed" : "changed"),
      lines ? [el("pre", { class: "lines", tabindex: 0 }, lines.map(line)), el("details", {}, el("summary", {}, "Whole values"), sides)]
        : [el("p", { class: "quiet" }, why), sides]);
  };
  return paged(view, cursor, page, list.length, list.length > 0 ? list.map(card) : note("No changes."));
}

/** `#/compare/KEYSPACE`, with the `FIELDS` as parameters. @param {View} view */
export async function compare(view) {
  const keyspace = await chooseKeyspace(view, "Compare");
  if (!keyspace) return REFRESH_MS;
  const chosen = Object.fromEntries(FIELDS.map((name) => [name, view.option(name)]));
  const field = (/** @type {string} */ label, /** @type {string} */ name, /** @type {string} */ hint) => textField(label, name, view.option(name), hint);
  /** @param {Record<string, string>} fields */
  const submit = ({ keyspace: name, ...fields }) => {
    location.hash = `${href("compare", name)}?${new URLSearchParams(Object.entries(fields).filter(([, value]) => value)).toString()}`;
  };
  const isComplete = chosen.to || chosen.to_layers || chosen.step || chosen.to_step;
  const found = isComplete && await view.fetchOrError("compare", { keyspace: keyspace.name, ...chosen, changes: view.option("changes") });
  view.show("Compare", el("h1", {}, "Compare configurations"),
    form({ class: "search comparison" }, submit, keyspace.field,
      field("From prefix", "prefix", "staging/app"), field("Layers", "layers", "base,env/staging"), field("Step", "step", "current"),
      field("To prefix", "to", "the same"), field("Layers", "to_layers", "the same"), field("Step", "to_step", "current"),
      el("button", {}, "Compare")),
    !found ? note("Name a second prefix, other layers or a step.") : "error" in found ? warning(found.error) : section("Differences",
      found.warnings.map((words) => warning(words)),
      note(`${counted(found.changes.page.total ?? 0, "setting differs", "settings differ")}, and ${counted(found.same, "is", "are")} the same.`),
      differences(view, "changes", found.changes, found.source),
      note("On the command line:"), diffCommand(keyspace.name, chosen)));
  return REFRESH_MS;
}

/** @param {string} keyspace @param {Record<string, string>} fields */
function diffCommand(keyspace, { prefix = "", ...options }) {
  const given = Object.entries(options).filter(([, value]) => value);
  const words = given.map(([name, value]) => `--${name.replace("_", "-")}=${quoted(name.endsWith("layers") ? value.replace(/\s*,\s*/g, ",").trim() : value)}`);
  return command(`quorate config diff --keyspace ${keyspace} ${words.join(" ")} -- ${quoted(prefix)}`);
}
