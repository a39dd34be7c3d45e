// One key: its value or siblings, the levels available for it, and its history.

import { action, change } from "./actions.js";
import { command, el, note, section, table, warning } from "./dom.js";
import { counted, href, quoted, text, time } from "./format.js";
import { crumbs } from "./keys.js";
import { paged } from "./pager.js";
import { receiptLine } from "./search.js";
import { valueCard, valueLine } from "./value.js";

/** @import { Entry, LevelOutlook, Loaded, Version } from "./types.js" */
/** @import { View } from "./view.js" */

/** The refresh interval, in milliseconds. It is short, since a user may be watching the key. */
const REFRESH_MS = 1000;

/** `#/key/KEYSPACE/KEY/LEVEL/reveal`, optionally at `?revision=`. @param {View} view */
export async function key(view) {
  const [keyspace, name, level, reveal] = [view.word(0), view.segment(1), view.word(2), view.word(3)];
  const found = await view.fetch("key", { keyspace, key: name, level, reveal, revision: view.option("revision"), versions: view.option("versions") });
  view.show(text(name), crumbs(keyspace, name, false), el("h1", { class: "stored" }, text(name)),
    view.option("revision") && note(el("a", { href: view.linkWith({ revision: "" }) }, "Show the current value")),
    values(view, found), levels(found, level), history(view, found));
  return REFRESH_MS;
}

/** @param {View} view @param {Loaded<"key">} found */
function values(view, found) {
  const { keyspace, key: name, got, source } = found;
  if ("error" in got) return warning(got.error);
  const hasSiblings = got.values.length > 1;
  const isResolvable = hasSiblings && found.may_write && !got.snapshot;
  const argument = quoted(name);
  const card = (/** @type {Entry} */ entry, /** @type {number} */ at) => valueCard({ value: entry.value, source, name: text(name) }, {
    number: hasSiblings ? at + 1 : undefined,
    type: entry.type,
    when: el("span", { title: entry.dot && `dot ${entry.dot}` }, time(entry.time)),
    footer: [
      entry.expires && el("span", {}, "Expires ", time(entry.expires)),
      keepAction(text(name), got.values, at, isResolvable, (picked) => change("resolve", { keyspace, key: name, ...picked })),
    ],
  });
  const reveal = href("key", keyspace, name, view.word(2), "reveal") + view.linkWith({}).slice(view.address.path.length);
  return [
    got.snapshot ? warning("This is the key as it was at ", time(got.snapshot), ".") : receiptLine(got.receipt),
    got.partial && warning("No primary was queried, so the result may be incomplete."),
    got.values.length === 0 && el("p", { class: "card value quiet" }, "Key not found."),
    hasSiblings && note(`${got.values.length} concurrent values: each was written without seeing the others. They are kept as siblings until a write that has seen them replaces them.`),
    el("div", { class: "siblings" }, got.values.map(card)),
    got.values.some((one) => one.value.masked) && el("p", { class: "more" }, el("a", { href: reveal }, "Reveal the secret")),
    isResolvable && argument && [note("To merge them in an editor:"), command(`quorate resolve --keyspace ${keyspace} --edit -- ${argument}`)],
  ];
}

/**
 * Renders the button that keeps the sibling with the index `at`.
 * @param {string} name
 * @param {Entry[]} siblings
 * @param {number} at
 * @param {boolean} isAllowed
 * @param {(picked: { seen: string, pick: string }) => Promise<string>} resolve
 */
export function keepAction(name, siblings, at, isAllowed, resolve, label = "Keep this one") {
  const picked = { seen: siblings.map(({ dot }) => dot).join(), pick: siblings[at]?.dot ?? "" };
  const value = `value ${at + 1} of ${name}`;
  return action({
    isAllowed,
    label,
    subject: `key ${name}`,
    question: `Keep ${value}, and drop ${counted(siblings.length - 1, "other value")}?`,
    what: `keep ${value}`,
    run: async () => `Kept ${value}. ${await resolve(picked)}`,
  });
}

/** @param {Loaded<"key">} found @param {string} chosen */
function levels({ keyspace, key: name, levels: now }, chosen) {
  const row = (/** @type {LevelOutlook} */ level) => el("tr", { "aria-current": level.operation === "get" && level.level === chosen && "true" },
    el("th", { scope: "row" }, `${level.operation === "get" ? "Read" : "Write"} `,
      level.operation === "get" && level.level !== "session"
        ? el("a", { href: href("key", keyspace, name, level.level), title: "Read the key at this level" }, level.level) : level.level),
    el("td", { class: "why" }, el("span", { class: `sign ${level.servable ? "all" : "none"}` }), level.servable ? " served" : " refused",
      el("small", {}, level.servable ? `refused if ${level.refused_if}` : level.problem)),
    el("td", {}, level.through.join(", ")),
    el("td", {}, level.latency_us.p50 !== null && `${(level.latency_us.p50 / 1000).toFixed(1)} ms`));
  return section("Available levels",
    el("p", { class: "quiet" }, `Range ${now.range}, mode ${now.mode}, as seen by node ${now.answered_by}. Select a level to read the key at that level.`),
    table("Levels", ["Level", "Now", "Through nodes", "Median latency"], now.levels.map(row)));
}

/** @param {View} view @param {Loaded<"key">} found */
function history(view, { key: name, history: found, source }) {
  if (!found) return undefined;
  if ("error" in found) return section("History", warning(found.error));
  const item = (/** @type {Version} */ version) => el("li", {},
    el("span", { class: "quiet" }, el("a", { href: view.linkWith({ revision: String(version.revision) }), title: `Show the key at revision ${version.revision}` }, time(version.time)),
      version.author && `, by ${version.author}`),
    el("span", {}, version.deleted ? el("em", {}, "deleted") : valueLine({ value: version.value, source, name: text(name) }),
      version.siblings > 0 && el("small", {}, ` and ${counted(version.siblings, "concurrent value")}`)));
  const isFirstPage = found.page.previous === null;
  return section("History",
    found.receipt !== null && found.receipt.rung > 0 && receiptLine(found.receipt),
    paged(view, "versions", found.page, found.versions.length, found.versions.length > 0
      ? el("ol", { class: "history" }, found.versions.map(item)) : note(isFirstPage ? "This key has no committed versions." : "No older versions.")),
    found.floor > 0 && note(`Versions superseded up to revision ${found.floor} are collected.`));
}
