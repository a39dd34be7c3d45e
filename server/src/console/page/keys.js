// The key browser: the keys under a prefix, and one key with its values, history and available levels.

import { action, address, fetchData, fetchDataOrError, command, counted, el, quoted, show, span, table, text, time, errorMessage } from "./page.js";

/** The refresh interval of a key list, in milliseconds. */
const REFRESH_MS = 5000;
/** The refresh interval of a single key, in milliseconds. Shorter, since a user may be watching it. */
const KEY_REFRESH_MS = 1000;

/** `#/keys/KEYSPACE/PREFIX/PAGE`; a prefix may have any bytes, each as `%XX`. */
export async function keys([keyspace = "", prefix = "", page = ""], signal) {
  const { here, head } = await chooser("keys", "Keys", keyspace, prefix, signal);
  if (!here) return REFRESH_MS;
  head.push(crumbs(here, prefix));
  const found = await fetchDataOrError("keys", `keyspace=${here}&prefix=${prefix}&page=${page}&delimiter=%2F`, signal);
  if (found.error) {
    show(head, errorMessage(found.error));
    return REFRESH_MS;
  }
  show(
    head,
    folders(here, found.prefixes),
    receiptLine(found.receipt),
    (found.entries.length > 0 || found.prefixes.length === 0) && list(here, found.entries),
    found.next && el("p", { class: "more" }, el("a", { href: `#/keys/${here}/${prefix}/${found.next}` }, "Next keys")),
  );
  return REFRESH_MS;
}

/** Navigates to the keyspace and prefix in the form. `main.js` dispatches form submissions here. */
export function find(form) {
  const { keyspace, prefix } = Object.fromEntries(new FormData(form));
  location.hash = `#/${form.dataset.page}/${keyspace}/${encodeURIComponent(prefix)}`;
}

/** Returns the selected keyspace and the page header. Shows a message if no keyspace is readable. */
export async function chooser(page, title, keyspace, prefix, signal) {
  const { keyspaces } = await fetchData("keyspaces", "", signal);
  const here = keyspace || (keyspaces.find((one) => one.name === "default") ?? keyspaces[0])?.name;
  document.title = `${title} · Quorate`;
  if (!here) show(el("h1", {}, title), el("p", { class: "quiet" }, "You do not have read access to any keyspace."));
  return { here, head: [el("h1", {}, title), search(page, keyspaces, here, prefix)] };
}

function search(page, keyspaces, here, prefix) {
  const option = (one) => el("option", { value: one.name, selected: one.name === here }, `${one.name} (${one.mode})`);
  return el("form", { class: "search", "data-form": "find", "data-page": page },
    el("label", {}, "Keyspace", el("select", { name: "keyspace" }, keyspaces.map(option))),
    el("label", { class: "wide" }, "Key prefix", el("input", { name: "prefix", value: readable(prefix), autocomplete: "off", spellcheck: "false" })),
    el("button", {}, "Show"));
}

export function readable(prefix) {
  try {
    return decodeURIComponent(prefix);
  } catch {
    // The prefix is not valid UTF-8, so leave the input field empty.
    return "";
  }
}

/** Renders breadcrumbs, one for each slash-separated part of a prefix. */
function crumbs(keyspace, prefix) {
  const parts = prefix.split(/(?<=%2F)/i).filter(Boolean);
  const links = parts.map((part, at) =>
    el("a", { href: `#/keys/${keyspace}/${parts.slice(0, at + 1).join("")}` }, readable(part) || part));
  return el("nav", { class: "crumbs", "aria-label": "Prefix" }, el("a", { href: `#/keys/${keyspace}` }, keyspace), links);
}

/** Renders links to the sub-prefixes, each named by its last part. */
function folders(keyspace, prefixes) {
  const link = (prefix) => el("a", { href: `#/keys/${keyspace}/${address(prefix)}` }, prefix.text?.match(/[^/]*\/$/)[0] ?? text(prefix));
  return prefixes.length > 0 && el("p", { class: "folders" }, prefixes.map(link));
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

/** Shows the level that served a read, and why any stronger level failed. */
export function receiptLine(receipt) {
  if (!receipt) return null;
  const isLower = receipt.rung > 0;
  return el("p", { class: `delivered${isLower ? " lower" : ""}` },
    `Read at ${receipt.level} through node ${receipt.node}.`,
    isLower && ` A stronger level was refused: ${receipt.failed.join("; ")}.`,
    receipt.tentative && " The result includes uncommitted writes.");
}

/** `#/key/KEYSPACE/KEY/LEVEL/reveal`. */
export async function key([keyspace, name, level = "", reveal = ""], signal) {
  const found = await fetchData("key", `keyspace=${keyspace}&key=${name}&level=${level}&reveal=${reveal}`, signal);
  const shown = text(found.key) || "(the empty key)";
  document.title = `${shown} · Quorate`;
  show(
    crumbs(keyspace, name.replace(/(?<=%2F)(?!.*%2F).*$|^(?!.*%2F).*$/i, "")),
    el("h1", { class: "stored" }, shown),
    value(found),
    found.got.masked && el("p", { class: "more" }, el("a", { href: `#/key/${keyspace}/${name}/${level}/reveal` }, "Reveal the secret")),
    levels(found, name, decodeURIComponent(level)),
    history(found.history),
  );
  return KEY_REFRESH_MS;
}

function value({ keyspace, key: name, got }) {
  if (got.error) return errorMessage(got.error);
  if (got.typed) return [receiptLine(got.receipt), el("div", { class: "card value" }, typed(got.typed))];
  if (!got.found) return [receiptLine(got.receipt), el("p", { class: "card value quiet" }, "Key not found.")];
  const isOne = got.values.length === 1;
  const argument = name.text === undefined ? "KEY" : quoted(name.text);
  const seen = encodeURIComponent(got.values.map((one) => one.dot).join());
  const keep = (one, at) => action("Keep this one", `Keep value ${at + 1}, and drop ${counted(got.values.length - 1, "other value")}?`,
    `resolve?keyspace=${encodeURIComponent(keyspace)}&key=${address(name)}&seen=${seen}&pick=${encodeURIComponent(one.dot)}`);
  return [
    receiptLine(got.receipt),
    !isOne && el("p", {}, `${got.values.length} concurrent values: each was written without seeing the others. They are kept as siblings until a write that has seen them replaces them.`),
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

/** Formats JSON with indentation, text as it is, and other bytes as hex with 16 per line. */
function pretty(value) {
  if (value.hex !== undefined) {
    const lines = value.hex.match(/.{1,32}/g) ?? [];
    return lines.map((line, at) => `${(at * 16).toString(16).padStart(6, "0")}  ${line.match(/../g).join(" ")}`).join("\n");
  }
  const json = parsed(value);
  // Reformatting would round numbers of more than 53 bits.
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
  const heads = ["Level", "Now", "Through nodes", "Median latency"];
  return el("section", {}, el("h2", {}, "Available levels"),
    el("p", { class: "quiet" }, `Range ${now.range}, mode ${now.mode}, as seen by node ${now.answered_by}. Select a level to read the key at that level.`),
    table("Levels", heads, now.levels.map(row)));
}

function history(found) {
  if (!found) return null;
  const ago = (revision) => span(Math.max(0, Date.now() / 1000 - revision / 1e6));
  const item = (version) => el("li", {},
    el("span", { class: "when", title: `revision ${version.revision}` }, `${time(version.revision)}, ${ago(version.revision)} ago${version.author && `, by ${version.author}`}`),
    version.deleted ? el("em", {}, "deleted") : el("span", { class: "stored" }, text(version.value)),
    version.siblings > 0 && el("small", {}, ` and ${counted(version.siblings, "concurrent value")}`));
  return el("section", {}, el("h2", {}, "History"), found.error
    ? el("p", { class: "quiet" }, found.error)
    : found.versions.length ? el("ol", { class: "history" }, found.versions.map(item))
      : el("p", { class: "quiet" }, "This key has no committed versions."));
}
