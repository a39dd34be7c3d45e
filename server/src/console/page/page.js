// Helpers shared by all pages: DOM construction, requests to the node, and formatting.

const TOKEN = "quorate-access-token";

/** Creates an element. Strings become text nodes and are never parsed as HTML. */
export function el(name, attributes, ...children) {
  const element = document.createElement(name);
  for (const [key, value] of Object.entries(attributes ?? {})) {
    if (value === true) element.setAttribute(key, "");
    else if (value !== undefined && value !== null && value !== false) element.setAttribute(key, value);
  }
  element.append(...children.flat(Infinity).filter((child) => child !== undefined && child !== null && child !== false));
  return element;
}

/** Updates `old` to match `fresh`, changing only what differs, to keep focus, selection and scrolling. */
export function morph(old, fresh) {
  if (old.nodeType !== fresh.nodeType || old.nodeName !== fresh.nodeName) {
    old.replaceWith(fresh);
    return;
  }
  if (old.nodeType === Node.TEXT_NODE) {
    if (old.data !== fresh.data) old.data = fresh.data;
    return;
  }
  for (const { name } of [...old.attributes]) {
    if (!fresh.hasAttribute(name) && !(name === "open" && old.nodeName === "DETAILS")) old.removeAttribute(name);
  }
  for (const { name, value } of fresh.attributes) {
    if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  const wanted = [...fresh.childNodes];
  wanted.forEach((child, at) => {
    const there = old.childNodes[at];
    if (there) morph(there, child);
    else old.append(child);
  });
  while (old.childNodes.length > wanted.length) old.lastChild.remove();
}

let shownFor;

/** Replaces the page content with these elements. */
export function show(...children) {
  const main = document.getElementById("main");
  const fresh = main.cloneNode(false);
  fresh.append(...children.flat(Infinity).filter(Boolean));
  // Replace everything after navigation, so that input from the previous page does not carry over.
  if (shownFor === location.hash) morph(main, fresh);
  else main.replaceChildren(...fresh.childNodes);
  shownFor = location.hash;
}

/** An error response from the node. `status` is the HTTP status code. */
export class HttpError extends Error {
  constructor(status, text) {
    super(text);
    this.status = status;
  }
}

export const token = {
  get: () => sessionStorage.getItem(TOKEN),
  set: (text) => sessionStorage.setItem(TOKEN, text),
  forget: () => sessionStorage.removeItem(TOKEN),
};

/** Sends a request to this node, with the access token if there is one. */
export async function send(path, options) {
  const headers = { "quorate-console": "1" };
  if (options?.body) headers["content-type"] = "application/json";
  if (token.get()) headers.authorization = `Bearer ${token.get()}`;
  const response = await fetch(path, { headers, ...options });
  if (response.ok) return response;
  throw new HttpError(response.status, (await response.text()).trim());
}

/** Fetches JSON from a data endpoint. `query` must already be URL-encoded. */
export async function fetchData(endpoint, query = "", signal = undefined) {
  return (await send(`console/data/${endpoint}${query && "?"}${query}`, { signal })).json();
}

/** Like `fetchData`, but returns refusals other than 401 as `{ error }`, so that the form stays usable. */
export async function fetchDataOrError(endpoint, query, signal) {
  try {
    return await fetchData(endpoint, query, signal);
  } catch (error) {
    if (!(error instanceof HttpError) || error.status === 401) throw error;
    return { error: error.message };
  }
}

/** Renders an error message in place of content. */
export function errorMessage(words) {
  return el("p", { class: "delivered lower" }, words);
}

/** Renders a button that asks `question`, applies `change` if confirmed, and then navigates to `then`. */
export function action(words, question, change, then = undefined) {
  return el("button", { type: "button", "data-do": change, "data-question": question, "data-then": then }, words);
}

/** Renders a table in a card that scrolls on narrow screens. Columns in `numbers` are right-aligned. */
export function table(label, heads, rows, numbers = []) {
  return el("div", { class: "card scroll", tabindex: 0, role: "region", "aria-label": label }, el("table", {},
    el("thead", {}, el("tr", {}, heads.map((head) => el("th", { scope: "col", class: numbers.includes(head) && "number" }, head)))),
    el("tbody", {}, rows)));
}

/** Renders a command with a copy button. */
export function command(text) {
  return el("div", { class: "command" }, el("code", { tabindex: 0 }, text),
    el("button", { type: "button", "data-copy": text }, "Copy"));
}

export function counted(count, noun) {
  return `${count.toLocaleString("en")} ${noun}${count === 1 ? "" : "s"}`;
}

export function bytes(count) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
  let unit = 0;
  while (count >= 1024 && unit < units.length - 1) {
    count /= 1024;
    unit += 1;
  }
  return `${unit && count < 10 ? count.toFixed(1) : Math.round(count)} ${units[unit]}`;
}

export function span(seconds) {
  if (seconds < 60) return `${Math.floor(seconds)} s`;
  if (seconds < 3600) return `${Math.floor(seconds / 60)} min`;
  if (seconds < 2 * 86400) return `${Math.floor(seconds / 3600)} h`;
  return `${Math.floor(seconds / 86400)} days`;
}

/** Formats stored bytes as text, or as hex if they are not UTF-8. A trailing `…` marks truncation. */
export function text(stored) {
  if (stored.hex !== undefined) return `0x${stored.hex}${stored.hex.length / 2 < stored.bytes ? "…" : ""}`;
  return stored.text + (new TextEncoder().encode(stored.text).length < stored.bytes ? "…" : "");
}

/** Percent-encodes stored bytes for use in a URL. */
export function address(stored) {
  return stored.hex !== undefined ? stored.hex.replace(/../g, "%$&") : encodeURIComponent(stored.text);
}

/** Quotes text for a shell. */
export function quoted(words) {
  return /^[\w@%+=:,./-]+$/.test(words) ? words : `'${words.replaceAll("'", "'\\''")}'`;
}

/** Formats a revision, or any time in microseconds since the epoch, in the local time zone. */
export function time(micros) {
  if (!micros) return "";
  const at = new Date(micros / 1000);
  const isToday = at.toDateString() === new Date().toDateString();
  return isToday ? at.toLocaleTimeString() : at.toLocaleString();
}
