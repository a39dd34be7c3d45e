// What the pages of keys, configuration and flags share: the choice of a keyspace and a prefix, and receipts.

import { el, form, note, warning } from "./dom.js";
import { bytesOf, hexOf, href, text } from "./format.js";

/** @import { Keyspace, Receipt, Stored } from "./types.js" */
/** @import { View } from "./view.js" */

/**
 * Returns the keyspace that the address names, or else one that the user may read. If there is none, shows that.
 * @param {View} view
 * @param {string} title
 */
export async function chooseKeyspace(view, title) {
  const { keyspaces } = await view.fetch("keyspaces");
  const readable = keyspaces.filter((one) => one.readable.length > 0);
  const name = view.word(0) || (readable.find((one) => one.name === "default") ?? readable[0])?.name;
  if (!name) {
    view.show(title, el("h1", {}, title), note("You may not read any keyspace. An administrator can give you a role."));
    return undefined;
  }
  const option = (/** @type {Keyspace} */ one) => el("option", { value: one.name, selected: one.name === name }, `${one.name} (${one.mode})`);
  const field = el("label", {}, "Keyspace", el("select", { name: "keyspace" }, keyspaces.map(option)));
  return { name, field, grants: keyspaces.find((one) => one.name === name)?.readable ?? [] };
}

/** @param {string} label @param {string} name @param {string} value @param {string} [placeholder] */
export function textField(label, name, value, placeholder) {
  return el("label", { class: "wide" }, label, el("input", { name, value, placeholder, autocomplete: "off", spellcheck: "false" }));
}

/**
 * Renders the form that opens `#/PAGE/KEYSPACE/PREFIX`.
 * @param {string} page
 * @param {Node} keyspaceField
 * @param {string} label
 * @param {Stored} prefix
 */
export function searchForm(page, keyspaceField, label, prefix) {
  return form({ class: "search" }, (fields) => { location.hash = href(page, fields.keyspace, fields.prefix); },
    keyspaceField, textField(label, "prefix", prefix.text ?? ""), el("button", {}, "Show"));
}

/**
 * If the user may read only some keys, and none of the grants covers `prefix`, renders links to those keys.
 * @param {string} page The page that a prefix opens.
 * @param {{ name: string, grants: Keyspace["readable"] }} keyspace
 * @param {Stored} prefix
 */
export function grantsInstead(page, { name, grants }, prefix) {
  const hex = (/** @type {Stored} */ stored) => hexOf(bytesOf(stored));
  if (grants.length === 0 || grants.some((grant) => grant.prefix && hex(prefix).startsWith(hex(grant.prefix)))) return undefined;
  const links = grants.map(({ prefix: granted, key, interval }) => (granted ? el("a", { href: href(page, name, granted) }, text(granted))
    : key ? el("a", { href: href("key", name, key) }, text(key)) : el("span", {}, interval)));
  return [note(`In ${name}, you may read:`), el("p", { class: "folders" }, links)];
}

/** Shows the level that served a read, and why any stronger level failed. @param {Receipt | null} receipt */
export function receiptLine(receipt) {
  return receipt && (receipt.rung > 0 ? warning : note)(
    `Read at ${receipt.level} through node ${receipt.node}.`,
    receipt.rung > 0 && ` A stronger level was refused: ${receipt.failed.join("; ")}.`,
    receipt.tentative && " The result includes uncommitted writes.");
}
