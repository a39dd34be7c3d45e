// The key browser: one level of the keys under a prefix.

import { el, note, table, warning } from "./dom.js";
import { address, counted, fromAddress, href, text, time } from "./format.js";
import { paged } from "./pager.js";
import { chooseKeyspace, grantsInstead, receiptLine, searchForm } from "./search.js";
import { valueLine } from "./value.js";

/** @import { Entry, Loaded, Stored } from "./types.js" */
/** @import { View } from "./view.js" */

/** The refresh interval, in milliseconds. */
const REFRESH_MS = 5000;

/** `#/keys/KEYSPACE/PREFIX`. @param {View} view */
export async function keys(view) {
  const keyspace = await chooseKeyspace(view, "Keys");
  if (!keyspace) return REFRESH_MS;
  const only = keyspace.grants.length === 1 ? keyspace.grants[0]?.prefix : undefined;
  const prefix = view.word(1) === "" && only ? only : view.segment(1);
  const grants = grantsInstead("keys", keyspace, prefix);
  const found = grants && text(prefix) === "" ? undefined
    : await view.fetchOrError("keys", { keyspace: keyspace.name, prefix, delimiter: "/", page: view.option("page") });
  view.show("Keys", el("h1", {}, "Keys"), searchForm("keys", keyspace.field, "Key prefix", prefix), crumbs(keyspace.name, prefix, true),
    found && ("error" in found ? warning(found.error) : listing(view, found)),
    (!found || "error" in found) && grants);
  return REFRESH_MS;
}

/** Splits stored bytes after each slash, into percent-encoded parts. @param {Stored} key */
function partsOf(key) {
  return address(key).split(/(?<=%2F)/i).filter(Boolean);
}

/**
 * Renders breadcrumbs, one for each directory of a key.
 * @param {string} keyspace
 * @param {Stored} key
 * @param {boolean} withLast Whether the last part gets one too.
 */
export function crumbs(keyspace, key, withLast) {
  const parts = partsOf(key).slice(0, withLast ? undefined : -1);
  const links = parts.map((part, at) => el("a", { href: href("keys", keyspace, fromAddress(parts.slice(0, at + 1).join(""))) }, text(fromAddress(part))));
  return el("nav", { class: "crumbs", "aria-label": "Prefix" }, el("a", { href: href("keys", keyspace) }, keyspace), links);
}

/** @param {View} view @param {Loaded<"keys">} found */
function listing(view, { keyspace, entries, prefixes, page, receipt, source }) {
  const directory = (/** @type {Stored} */ prefix) => el("a", { href: href("keys", keyspace, prefix) }, text(fromAddress(partsOf(prefix).at(-1) ?? "")));
  const row = (/** @type {Entry} */ { key, value, siblings, time: written }) => el("tr", {},
    el("th", { scope: "row" }, el("a", { href: href("key", keyspace, key) }, text(key)), siblings > 0 && el("small", {}, counted(siblings + 1, "concurrent value"))),
    el("td", {}, valueLine({ value, source, name: text(key) })),
    el("td", {}, time(written)));
  const count = entries.length + prefixes.length;
  return [receiptLine(receipt), paged(view, "page", page, count, [
    prefixes.length > 0 && el("p", { class: "folders" }, prefixes.map(directory)),
    entries.length > 0 && el("div", { class: "keys" }, table("Keys", ["Key", "Value", "Written"], entries.map(row))),
    count === 0 && note("No keys here."),
  ])];
}
