// Pages every list, in both directions. A list's cursor is a parameter of the address, so it survives a reload.

import { el } from "./dom.js";

/** @import { Child, Cursors } from "./types.js" */
/** @import { View } from "./view.js" */

/** The default number of items on a page. */
const ITEMS_MAX = 100;

/**
 * Renders one page of a list between links to the other pages.
 * @param {View} view
 * @param {string} name The parameter that holds the cursor.
 * @param {Cursors} cursors
 * @param {number} count The number of items on this page.
 * @param {Child} content
 */
export function paged(view, name, { previous, next, offset, total }, count, content) {
  if (previous === null && next === null) return content;
  /** @param {string} label @param {string | null} cursor */
  const link = (label, cursor) => cursor !== null && el("a", { href: view.linkWith({ [name]: cursor }) }, label);
  const position = offset !== undefined && count > 0 && `${offset + 1} to ${offset + count}${total === undefined ? "" : ` of ${total}`}`;
  const links = () => el("nav", { class: "more pager", "data-list": name, "aria-label": "Pages of the list" },
    link("First", previous === null ? null : ""), link("Previous", previous), position && el("span", {}, position), link("Next", next));
  return [links(), content, links()];
}

/**
 * Like `paged`, for a list that the page has in full.
 * @template T
 * @param {View} view
 * @param {string} name
 * @param {T[]} items
 * @param {(page: T[]) => Child} render
 */
export function pagedList(view, name, items, render, size = ITEMS_MAX) {
  // The list may have become shorter since the link was made.
  const lastOffset = Math.max(0, Math.ceil(items.length / size) - 1) * size;
  const offset = Math.min(Math.max(0, parseInt(view.option(name)) || 0), lastOffset);
  const page = items.slice(offset, offset + size);
  const previous = offset > 0 ? String(Math.max(0, offset - size)) : null;
  const next = offset + size < items.length ? String(offset + size) : null;
  return paged(view, name, { previous, next, offset, total: items.length }, page.length, render(page));
}
