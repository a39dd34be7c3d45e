// Keys: a page of a prefix, and one key with its value or siblings, its history, and the levels that serve it.

import { action, address, ask, askOrWhy, command, counted, el, quoted, show, span, table, text, time, why } from "./page.js";

/** How often a list of keys is asked for anew, in milliseconds. */
const PAUSE = 5000;
/** The same for one key, which somebody may be watching. */
const KEY_PAUSE = 1000;

/** `#/keys/KEYSPACE/PREFIX/PAGE`; a prefix may have any bytes, each as `%XX`. */
export async function keys([keyspace = "", prefix = "", page = ""], signal) {
  const { here, head } = await chooser("keys", "Keys", keyspace, prefix, signal);
  if (!here) return PAUSE;
  head.push(crumbs(here, prefix));
  const found = await askOrWhy("keys", `keyspace=${here}&prefix=${prefix}&page=${page}`, signal);
  if (found.error) {
    show(head, why(found.error));
    return PAUSE;
  }
  show(
    head,
    folders(here, prefix, found.entries),
    delivered(found.receipt),
    list(here, found.entries),
    found.next && el("p", { class: "more" }, el("a", { href: `#/keys/${here}/${prefix}/${found.next}` }, "Next keys")),
  );
  return PAUSE;
}

/** Goes where the form says; it is sent by `main.js`, as all forms of a page are. */
export function find(form) {
  const { keyspace, prefix } = Object.fromEntries(new FormData(form));
  location.hash = `#/${form.dataset.page}/${keyspace}/${encodeURIComponent(prefix)}`;
}

/** The top of a page about a prefix, and its keyspace. Where there is none, the page says so. */
export async function chooser(page, title, keyspace, prefix, signal) {
  const { keyspaces } = await ask("keyspaces", "", signal);
  const here = keyspace || (keyspaces.find((one) => one.name === "default") ?? keyspaces[0])?.name;
  document.title = `${title} · Quorate`;
  if (!here) show(el("h1", {}, title), el("p", { class: "quiet" }, "There is no keyspace that you may read."));
  return { here, head: [el("h1", {}, title), search(page, keyspaces, here, prefix)] };
}

function search(page, keyspaces, here, prefix) {
  const option = (one) => el("option", { value: one.name, selected: one.name === here }, `${one.name} (${one.mode})`);
  return el("form", { class: "search", "data-form": "find", "data-page": page },
    el("label", {}, "Keyspace", el("select", { name: "keyspace" }, keyspaces.map(option))),
    el("label", { class: "wide" }, "Keys that begin with", el("input", { name: "prefix", value: readable(prefix), autocomplete: "off", spellcheck: "false" })),
    el("button", {}, "Show"));
}

export function readable(prefix) {
  try {
    return decodeURIComponent(prefix);
  } catch {
    // It is no text. Whoever wants another one types it.
    return "";
  }
}

/** The way up: each part of a prefix that ends with a slash. */
function crumbs(keyspace, prefix) {
  const parts = prefix.split(/(?<=%2F)/i).filter(Boolean);
  const links = parts.map((part, at) =>
    el("a", { href: `#/keys/${keyspace}/${parts.slice(0, at + 1).join("")}` }, readable(part) || part));
  return el("nav", { class: "crumbs", "aria-label": "Prefix" }, el("a", { href: `#/keys/${keyspace}` }, keyspace), links);
}

/** Where several keys go on alike up to a slash. */
function folders(keyspace, prefix, entries) {
  const begun = readable(prefix);
  const names = entries.map((entry) => entry.key.text?.slice(begun.length).match(/^[^/]*\//)?.[0]).filter(Boolean);
  const known = [...new Set(names)];
  return known.length > 0 && el("p", { class: "folders" }, known.map((name) =>
    el("a", { href: `#/keys/${keyspace}/${encodeURIComponent(begun + name)}` }, name)));
}

function list(keyspace, entries) {
  if (entries.length === 0) return el("p", { class: "quiet" }, "No keys here.");
  const row = (entry) => el("tr", {},
    el("th", { scope: "row" }, el("a", { href: `#/key/${keyspace}/${address(entry.key)}` }, text(entry.key) || "(the empty key)"),
      entry.siblings > 0 && el("small", {}, counted(entry.siblings + 1, "concurrent value"))),
    el("td", { class: "stored" }, text(entry.value)),
    el("td", { class: "when" }, time(entry.revision)));
  return el("div", { class: "card scroll", tabindex: 0, role: "region", "aria-label": "Keys" }, el("table", { class: "keys" },
    el("thead", {}, el("tr", {}, ["Key", "Value", "Written"].map((head) => el("th", { scope: "col" }, head)))),
    el("tbody", {}, entries.map(row))));
}

/** Says at which level something was read, and why not at a better one. */
export function delivered(receipt) {
  if (!receipt) return null;
  const isLower = receipt.rung > 0;
  return el("p", { class: `delivered${isLower ? " lower" : ""}` },
    `Read at ${receipt.level} through node ${receipt.node}.`,
    isLower && ` A better level was refused: ${receipt.failed.join("; ")}.`,
    receipt.tentative && " The log has not committed all of it yet.");
}

/** `#/key/KEYSPACE/KEY/LEVEL`. */
export async function key([keyspace, name, level = ""], signal) {
  const found = await ask("key", `keyspace=${keyspace}&key=${name}&level=${level}`, signal);
  const shown = text(found.key) || "(the empty key)";
  document.title = `${shown} · Quorate`;
  show(
    crumbs(keyspace, name.replace(/(?<=%2F)(?!.*%2F).*$|^(?!.*%2F).*$/i, "")),
    el("h1", { class: "stored" }, shown),
    value(found),
    levels(found, name, decodeURIComponent(level)),
    history(found.history),
  );
  return KEY_PAUSE;
}

function value({ keyspace, key: name, got }) {
  if (got.error) return why(got.error);
  if (got.typed) return [delivered(got.receipt), el("div", { class: "card value" }, typed(got.typed))];
  if (!got.found) return [delivered(got.receipt), el("p", { class: "card value quiet" }, "There is no such key.")];
  const isOne = got.values.length === 1;
  const argument = name.text === undefined ? "KEY" : quoted(name.text);
  const seen = encodeURIComponent(got.values.map((one) => one.dot).join());
  const keep = (one, at) => action("Keep this one", `Keep value ${at + 1}, and drop ${counted(got.values.length - 1, "other value")}?`,
    `resolve?keyspace=${encodeURIComponent(keyspace)}&key=${address(name)}&seen=${seen}&pick=${encodeURIComponent(one.dot)}`);
  return [
    delivered(got.receipt),
    !isOne && el("p", {}, `${got.values.length} concurrent values: whoever wrote one had not seen the others. All stay until a write that has seen them replaces them.`),
    el("div", { class: "siblings" }, got.values.map((one, at) => el("article", { class: "card value" },
      el("header", {}, isOne ? kind(one.value) : `${at + 1}, ${kind(one.value)}`, el("span", {}, !one.dot || one.dot.startsWith("log:") ? time(one.revision) : one.dot)),
      el("pre", { tabindex: 0 }, pretty(one.value)),
      one.expires_at > 0 && el("footer", {}, `Expires ${time(one.expires_at)}`),
      !isOne && keep(one, at)))),
    !isOne && command(`quorate resolve ${argument} --keyspace ${keyspace} --edit`),
  ];
}

function parsed(value) {
  if (!/^\s*[[{]/.test(value.text ?? "")) return undefined;
  try {
    return JSON.parse(value.text);
  } catch {
    return undefined;
  }
}

function kind(value) {
  const name = value.hex !== undefined ? "Bytes" : parsed(value) === undefined ? "Text" : "JSON";
  return `${name}, ${counted(value.bytes, "byte")}`;
}

/** JSON with its lines, text as it is, and other bytes as hex, 16 a line. */
function pretty(value) {
  if (value.hex !== undefined) {
    const lines = value.hex.match(/.{1,32}/g) ?? [];
    return lines.map((line, at) => `${(at * 16).toString(16).padStart(6, "0")}  ${line.match(/../g).join(" ")}`).join("\n");
  }
  const json = parsed(value);
  // Numbers beyond 53 bits would not be told as they are.
  const isExact = json !== undefined && !/\d{16}/.test(value.text);
  return isExact ? JSON.stringify(json, null, 2) : value.text;
}

function typed(one) {
  if (one.counter !== undefined && one.counter !== null) return el("strong", { class: "counter" }, one.counter.toLocaleString("en"));
  if (one.set) return el("ul", {}, one.set.map((element) => el("li", { class: "stored" }, text(element))));
  const field = (one) => [el("dt", { class: "stored" }, text(one.name)), el("dd", { class: "stored" },
    one.values.map(text).join(" | "), one.counter ?? "", one.set.map(text).join(", "), one.map.length > 0 && typed(one))];
  return el("dl", {}, one.map.map(field));
}

function levels({ keyspace, levels: now }, name, chosen) {
  const row = (level) => el("tr", { "aria-current": level.operation === "get" && level.level === chosen ? "true" : null },
    el("th", { scope: "row" }, `${level.operation === "get" ? "Read" : "Write"} `,
      level.operation === "get" && level.level !== "session"
        ? el("a", { href: `#/key/${keyspace}/${name}/${encodeURIComponent(level.level)}`, title: "Read the key at this level" }, level.level) : level.level),
    el("td", { class: "why" }, el("span", { class: `sign ${level.servable ? "all" : "none"}` }), level.servable ? " served" : " refused",
      el("small", {}, level.servable ? `until ${level.refused_if}` : level.problem)),
    el("td", {}, level.through.join(", ")),
    el("td", {}, level.latency_us.p50 === null ? "" : `${(level.latency_us.p50 / 1000).toFixed(1)} ms`));
  const heads = ["Level", "Now", "Through nodes", "Usual time"];
  return el("section", {}, el("h2", {}, "Levels that serve it now"),
    el("p", { class: "quiet" }, `Range ${now.range}, mode ${now.mode}, as node ${now.answered_by} sees it. Choose a level to read the key at it.`),
    table("Levels", heads, now.levels.map(row)));
}

function history(found) {
  if (!found) return null;
  const ago = (revision) => span(Math.max(0, Date.now() / 1000 - revision / 1e6));
  const item = (version) => el("li", {},
    el("span", { class: "when", title: `revision ${version.revision}` }, `${time(version.revision)}, ${ago(version.revision)} ago${version.author && `, by ${version.author}`}`),
    version.deleted ? el("em", {}, "deleted") : el("span", { class: "stored" }, text(version.value)));
  return el("section", {}, el("h2", {}, "History"), found.error
    ? el("p", { class: "quiet" }, found.error)
    : found.versions.length ? el("ol", { class: "history" }, found.versions.map(item))
      : el("p", { class: "quiet" }, "The log has no version of it."));
}
