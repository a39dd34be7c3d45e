// What all pages are made with: elements, questions to the node, numbers as people read them.

const TOKEN = "quorate-access-token";

/** Makes an element. Whatever is text stays text: nothing here reads markup. */
export function el(name, attributes, ...children) {
  const element = document.createElement(name);
  for (const [key, value] of Object.entries(attributes ?? {})) {
    if (value === true) element.setAttribute(key, "");
    else if (value !== undefined && value !== null && value !== false) element.setAttribute(key, value);
  }
  element.append(...children.flat(Infinity).filter((child) => child !== undefined && child !== null && child !== false));
  return element;
}

/** Makes `old` like `fresh`, and touches only what differs: focus, selection and scrolling stay. */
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

/** Shows these elements as the page, in place of what was there. */
export function show(...children) {
  const main = document.getElementById("main");
  const fresh = main.cloneNode(false);
  fresh.append(...children.flat(Infinity).filter(Boolean));
  // Of another page nothing stays: what was typed there does not belong here.
  if (shownFor === location.hash) morph(main, fresh);
  else main.replaceChildren(...fresh.childNodes);
  shownFor = location.hash;
}

/** The node said no: `status` is HTTP's. */
export class Refused extends Error {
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

/** Sends a request to this node, as whoever is logged in. */
export async function send(path, options) {
  const headers = { "quorate-console": "1" };
  if (token.get()) headers.authorization = `Bearer ${token.get()}`;
  const answer = await fetch(path, { headers, ...options });
  if (answer.ok) return answer;
  throw new Refused(answer.status, (await answer.text()).trim());
}

/** Asks this node for data. `query` is ready to stand in an address. */
export async function ask(what, query = "", signal = undefined) {
  return (await send(`console/data/${what}${query && "?"}${query}`, { signal })).json();
}

/** The same, with `{ error }` for what is refused: another prefix may be served, so the page's form stays. */
export async function askOrWhy(what, query, signal) {
  try {
    return await ask(what, query, signal);
  } catch (error) {
    if (!(error instanceof Refused) || error.status === 401) throw error;
    return { error: error.message };
  }
}

/** Why something is not shown. */
export function why(words) {
  return el("p", { class: "delivered lower" }, words);
}

/** A button that changes something once `question` is answered, and goes to the page `then`. */
export function action(words, question, change, then = undefined) {
  return el("button", { type: "button", "data-do": change, "data-question": question, "data-then": then }, words);
}

/** A table in a card, which scrolls where the screen is narrow. Columns of `numbers` stand on the right. */
export function table(label, heads, rows, numbers = []) {
  return el("div", { class: "card scroll", tabindex: 0, role: "region", "aria-label": label }, el("table", {},
    el("thead", {}, el("tr", {}, heads.map((head) => el("th", { scope: "col", class: numbers.includes(head) && "number" }, head)))),
    el("tbody", {}, rows)));
}

/** A command with a button that copies it. */
export function command(text) {
  return el("div", { class: "command" }, el("code", { tabindex: 0 }, text),
    el("button", { type: "button", "data-copy": text }, "Copy"));
}

export function counted(count, what) {
  return `${count.toLocaleString("en")} ${what}${count === 1 ? "" : "s"}`;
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

/** Stored bytes as people read them: text, or hex where they are none. `…`: there are more. */
export function text(stored) {
  if (stored.hex !== undefined) return `0x${stored.hex}${stored.hex.length / 2 < stored.bytes ? "…" : ""}`;
  return stored.text + (new TextEncoder().encode(stored.text).length < stored.bytes ? "…" : "");
}

/** Stored bytes as they stand in an address. */
export function address(stored) {
  return stored.hex !== undefined ? stored.hex.replace(/../g, "%$&") : encodeURIComponent(stored.text);
}

/** Text as a shell takes it. */
export function quoted(words) {
  return /^[\w@%+=:,./-]+$/.test(words) ? words : `'${words.replaceAll("'", "'\\''")}'`;
}

/** A revision, or another time in microseconds since 1970, in the reader's time zone. */
export function time(micros) {
  if (!micros) return "";
  const at = new Date(micros / 1000);
  const isToday = at.toDateString() === new Date().toDateString();
  return isToday ? at.toLocaleTimeString() : at.toLocaleString();
}
