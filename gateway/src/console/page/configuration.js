// Configuration: the steps of a prefix, what each has changed, and the way back to one.

import { chooser, readable } from "./keys.js";
import { action, askOrWhy, bytes, command, counted, el, show, table, text, time, why } from "./page.js";

/** How often steps are asked for anew, in milliseconds. */
const PAUSE = 10000;
const SIGNS = { same: " ", gone: "−", new: "+" };

/** `#/config/KEYSPACE/PREFIX/STEP/back`. */
export async function configuration([keyspace = "", prefix, step = "", back = ""], signal) {
  const { here, head } = await chooser("config", "Configuration", keyspace, prefix ?? "", signal);
  if (!here) return PAUSE;
  if (prefix === undefined) {
    show(head, prefixes(here, await askOrWhy("prefixes", `keyspace=${here}`, signal)));
    return PAUSE;
  }
  const place = {
    query: `keyspace=${encodeURIComponent(here)}&prefix=${encodeURIComponent(readable(prefix))}`,
    link: `#/config/${here}/${prefix}`,
    name: readable(prefix) || "all keys",
  };
  const found = await askOrWhy("steps", `${place.query}&step=${step}&back=${back}`, signal);
  if (found.error) show(head, why(found.error));
  else if (found.steps.length === 0) show(head, nothing());
  else show(head, found.back ? wayBack(place, found) : changed(place, found), steps(place, found));
  return PAUSE;
}

function nothing() {
  return [el("p", { class: "delivered" }, "Nothing was applied here. This makes a step of a folder's files:"), command("quorate config apply app ./app")];
}

function prefixes(keyspace, found) {
  if (found.error) return why(found.error);
  if (found.prefixes.length === 0) return nothing();
  return el("section", {}, el("h2", {}, "Prefixes with steps"), el("p", { class: "folders" }, found.prefixes.map((prefix) =>
    el("a", { href: `#/config/${keyspace}/${encodeURIComponent(prefix)}` }, prefix || "(all keys)"))));
}

function changed(place, { step, steps: all, changes }) {
  return el("section", {}, el("h2", {}, `What step ${step} changed`),
    differences(changes, all.find((one) => one.number === step)?.keys),
    el("p", { class: "more" }, el("a", { href: `${place.link}/${step}/back` }, `Go back to step ${step} …`)));
}

function wayBack(place, { step, back, changes }) {
  return el("section", {}, el("h2", {}, `What going back to step ${step} would change`),
    differences(changes, back.keys),
    back.keys > 0 && el("p", { class: "more" }, action("Roll back", `Roll ${place.name} back to step ${step}? It changes ${counted(back.keys, "key")} at once.`,
      `roll-back?${place.query}&step=${step}&seen=${back.seen}&message=from%20the%20console`, place.link)));
}

function differences(changes, count) {
  if (changes.length === 0) return el("p", { class: "quiet" }, "Nothing.");
  const line = ([kind, words]) => el("span", { class: kind }, kind === "skipped" ? `  … ${counted(words, "line")}` : `${SIGNS[kind]} ${words}`);
  const fate = ({ before_bytes: before, after_bytes: after }) =>
    (before === null ? `added, ${bytes(after)}` : after === null ? "removed" : `changed, ${bytes(before)} to ${bytes(after)}`);
  return [
    changes.map((change) => el("article", { class: "card value" },
      el("header", {}, el("strong", { class: "stored" }, text(change.key)), fate(change)),
      change.lines && el("pre", { class: "lines", tabindex: 0 }, change.lines.map(line)))),
    count > changes.length && el("p", { class: "delivered" }, `And ${counted(count - changes.length, "more key")}.`),
  ];
}

function steps(place, found) {
  const row = (step) => el("tr", { "aria-current": step.number === found.step && "true" },
    el("th", { scope: "row" }, el("a", { href: `${place.link}/${step.number}` }, step.number)),
    el("td", { class: "when" }, time(step.time_ms * 1000)),
    el("td", {}, step.author),
    el("td", {}, step.message, step.kind === "rollback" && el("small", {}, step.restored ? `back to step ${step.restored}` : "undoes the step before")),
    el("td", { class: "number" }, step.keys));
  return el("section", {}, el("h2", {}, "Steps"), table("Steps", ["Step", "When", "Who", "Why", "Keys"], found.steps.map(row), ["Keys"]));
}
