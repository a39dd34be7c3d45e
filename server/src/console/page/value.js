// Shows every stored value, with its raw text, its true size and a download. Nothing here parses a stored number.

import { byId, el, update, warning } from "./dom.js";
import { bytesOf, counted, storedOf, text } from "./format.js";
import { LONG_TIMEOUT_MS, messageOf, send } from "./requests.js";

/** @import { Child, Stored } from "./types.js" */
/** A value, the path of the response that it is in, and the name of its key. @typedef {{ value: Stored, source: string, name: string }} Located */

/** What the command line prints instead of a secret. */
const MASK = "(secret)";
/** Larger values are only downloaded, because a browser takes many seconds to lay them out. */
const WHOLE_SHOWN_MAX_BYTES = 4 << 20;
/** The same for binary values, whose hex dump has over three characters for each byte. */
const WHOLE_BINARY_SHOWN_MAX_BYTES = 128 << 10;
/** Deeper JSON is not indented, because the indentation would grow with the square of its size. */
const DEPTH_MAX = 32;
const JSON_TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"|\{\s*\}|\[\s*\]|[{}[\],:]|[^\s"{}[\],:]+/g;

/** Indents a JSON object or array, changing only the white space between tokens. @param {string} json */
function indented(json) {
  if (!/^\s*[[{]/.test(json)) return undefined;
  try {
    JSON.parse(json);
  } catch {
    return undefined;
  }
  let [result, depth] = ["", 0];
  const lineBreak = () => `\n${"  ".repeat(depth)}`;
  for (const [token] of json.matchAll(JSON_TOKEN)) {
    const [opens, closes] = [token === "{" || token === "[", token === "}" || token === "]"];
    depth += Number(opens) - Number(closes);
    if (depth > DEPTH_MAX) return json;
    result += `${closes ? lineBreak() : ""}${token}${opens || token === "," ? lineBreak() : token === ":" ? " " : ""}`;
  }
  return result;
}

/** Formats bytes as hex, with 16 and their offset on each line. @param {string} hex */
function hexLines(hex) {
  const lines = hex.match(/.{1,32}/g) ?? [];
  return lines.map((line, at) => `${(at * 16).toString(16).padStart(6, "0")} ${line.replace(/../g, " $&")}`).join("\n");
}

/** @param {Stored} value */
function size(value) {
  return counted(value.bytes ?? 0, "byte");
}

/** Returns all bytes of a value, from the node if the page has only its start. @param {Located} located */
async function whole({ value, source }) {
  return value.digest ? send(`${source}&value=${value.digest}`, { timeoutMs: LONG_TIMEOUT_MS }) : bytesOf(value);
}

/** @param {Uint8Array<ArrayBuffer>} content @param {string} name */
function save(content, name) {
  const url = URL.createObjectURL(new Blob([content], { type: "application/octet-stream" }));
  el("a", { href: url, download: name.split("/").at(-1) || "value" }).click();
  setTimeout(() => URL.revokeObjectURL(url), LONG_TIMEOUT_MS);
}

/** Opens a dialog with the raw text or the bytes of a value. @param {Located} located */
async function open(located) {
  const dialog = /** @type {HTMLDialogElement} */ (byId("whole"));
  const [heading, body] = [el("h2", { class: "stored", id: "whole-name" }, located.name), el("div", {}, "Loading …")];
  const buttons = el("p", { class: "buttons" }, el("button", { type: "button", onclick: () => dialog.close() }, "Close"));
  dialog.replaceChildren(heading, body, buttons);
  dialog.showModal();
  try {
    const content = await whole(located);
    const value = content.length > WHOLE_SHOWN_MAX_BYTES ? undefined : storedOf(content);
    const fits = value && (value.hex === undefined || content.length <= WHOLE_BINARY_SHOWN_MAX_BYTES);
    update(body, [
      el("p", { class: "quiet" }, `${size(located.value)}, as loaded when you opened it.`),
      fits ? el("pre", { tabindex: 0 }, value.text ?? hexLines(value.hex ?? "")) : warning("It is too large to show. Download it."),
    ]);
    buttons.prepend(el("button", { type: "button", onclick: () => save(content, located.name) }, "Download"));
  } catch (error) {
    update(body, warning(messageOf(error)));
  }
}

/** @param {Located} located @param {string} label */
function openButton(located, label) {
  return el("button", { type: "button", class: "link", title: "Show the raw value, or download it", onclick: () => open(located) }, label);
}

/** Renders a value in a list: its start, and its size, which opens all of it. @param {Located} located */
export function valueLine(located) {
  const { value } = located;
  if (value.masked) return el("span", { class: "preview quiet" }, MASK);
  return el("span", { class: "preview" }, el("span", { class: "stored" }, text(value), value.digest && "…"), " ", openButton(located, size(value)));
}

/**
 * Renders a value as a card.
 * @param {Located} located
 * @param {{ number?: number, type: string | null, when: Child, footer: Child }} parts `number` is that of a sibling.
 */
export function valueCard(located, { number, type, when, footer }) {
  const { value } = located;
  const json = value.digest ? undefined : indented(value.text ?? "");
  const kind = type ?? (value.hex !== undefined ? "Bytes" : json === undefined ? "Text" : "JSON");
  const download = () => whole(located).then((content) => save(content, located.name), () => open(located));
  return el("article", { class: "card value" },
    el("header", {}, el("span", {}, number && el("strong", {}, `Value ${number}: `), value.masked ? "Secret" : `${kind}, ${size(value)}`), when),
    value.digest && warning(`Only the first ${bytesOf(value).length.toLocaleString("en")} of ${size(value)} are shown.`),
    el("pre", { tabindex: 0 }, value.masked ? MASK : json ?? value.text ?? hexLines(value.hex ?? "")),
    el("footer", {}, !value.masked && [
      openButton(located, value.digest ? "Show all" : "Show raw"),
      el("button", { type: "button", class: "link", onclick: download }, "Download"),
    ], footer));
}
