// Formats counts, sizes and times, and converts stored bytes for display, URLs and shells.

import { el } from "./dom.js";

/** @import { Parameter, Stored } from "./types.js" */

/** @param {number} count @param {string} noun @param {string} plural */
export function counted(count, noun, plural = `${noun}s`) {
  return `${count.toLocaleString("en")} ${count === 1 ? noun : plural}`;
}

/** Formats a size approximately. @param {number} count */
export function bytes(count) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
  let unit = 0;
  while (count >= 1024 && unit < units.length - 1) {
    count /= 1024;
    unit += 1;
  }
  return `${unit && count < 10 ? count.toFixed(1) : Math.round(count)} ${units[unit]}`;
}

/** Formats a measured duration approximately. @param {number} seconds */
export function span(seconds) {
  if (seconds < 120) return `${Math.floor(seconds)} s`;
  if (seconds < 2 * 3600) return `${Math.floor(seconds / 60)} min`;
  if (seconds < 2 * 86400) return `${Math.floor(seconds / 3600)} h`;
  return `${Math.floor(seconds / 86400)} days`;
}

/** Renders a time of the command line (RFC 3339, in UTC) to the second. @param {string | null} stamp */
export function time(stamp) {
  if (!stamp) return el("span", { class: "when", title: "The time is not recorded" }, "–");
  const title = `${stamp}; local time: ${new Date(stamp).toLocaleString()}`;
  return el("time", { class: "when", datetime: stamp, title }, `${stamp.slice(0, 10)} ${stamp.slice(11, 19)} UTC`);
}

/** Formats stored bytes as text, or as hex if they are not UTF-8. @param {Stored} stored */
export function text(stored) {
  return stored.text ?? `0x${stored.hex ?? ""}`;
}

/** The stored bytes that the page has. @param {Stored} stored */
export function bytesOf(stored) {
  if (stored.text !== undefined) return new TextEncoder().encode(stored.text);
  return Uint8Array.from(stored.hex?.match(/../g) ?? [], (pair) => parseInt(pair, 16));
}

/** @param {Uint8Array} array */
export function hexOf(array) {
  return Array.from(array, (byte) => byte.toString(16).padStart(2, "0")).join("");
}

/** The inverse of `bytesOf`. @param {Uint8Array} array @returns {Stored} */
export function storedOf(array) {
  try {
    return { text: new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(array), bytes: array.length };
  } catch {
    return { hex: hexOf(array), bytes: array.length };
  }
}

/** Percent-encodes text or stored bytes for use in a URL. @param {Parameter} part */
export function address(part) {
  if (typeof part !== "object") return encodeURIComponent(part ?? "");
  return part.hex?.replace(/../g, "%$&") ?? encodeURIComponent(part.text ?? "");
}

/** The inverse of `address`. @param {string} encoded */
export function fromAddress(encoded) {
  const parts = encoded.split(/(%[0-9a-f]{2})/i);
  return storedOf(Uint8Array.from(parts.flatMap((part, at) => (at % 2 ? [parseInt(part.slice(1), 16)] : [...bytesOf({ text: part })]))));
}

/** The URL of a page. @param {Parameter[]} segments */
export function href(...segments) {
  return `#/${segments.map(address).join("/")}`;
}

/**
 * Quotes text or stored bytes for a shell. Returns undefined if they contain a zero byte, which no argument can.
 * @param {string | Stored} word
 */
export function quoted(word) {
  const stored = typeof word === "string" ? { text: word } : word;
  if (bytesOf(stored).includes(0)) return undefined;
  if (stored.text === undefined || /\p{C}/u.test(stored.text)) return `$'${hexOf(bytesOf(stored)).replace(/../g, "\\x$&")}'`;
  return /^[\w@%+:,./-]+$/.test(stored.text) ? stored.text : `'${stored.text.replaceAll("'", "'\\''")}'`;
}
