// Builds and updates elements. Strings become text nodes and are never parsed as HTML.

/** @import { Child } from "./types.js" */
/** @typedef {Record<string, string | number | boolean | null | undefined | ((event: never) => unknown)>} Attributes */

/** The attributes that may hold a function. */
const HANDLERS = ["onclick", "oninput", "onkeydown", "onsubmit"];

/**
 * Flattens children, and drops those that stand for nothing.
 * @param {Child} child
 * @returns {(Node | string)[]}
 */
export function nodesOf(child) {
  if (Array.isArray(child)) return child.flatMap(nodesOf);
  if (child === undefined || child === null || child === false || child === "") return [];
  return [child instanceof Node ? child : String(child)];
}

/** @template {Element} E @param {E} element @param {Attributes} attributes @param {Child[]} children */
function filled(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (typeof value === "function") Reflect.set(element, name, value);
    else if (value === true) element.setAttribute(name, "");
    else if (value !== undefined && value !== null && value !== false) element.setAttribute(name, String(value));
  }
  for (const child of nodesOf(children)) element.append(child);
  return element;
}

/** Creates an HTML element. @param {string} name @param {Attributes} attributes @param {Child[]} children */
export function el(name, attributes, ...children) {
  return filled(document.createElement(name), attributes, children);
}

/** Creates an SVG element. @param {string} name @param {Attributes} attributes @param {Child[]} children */
export function svg(name, attributes, ...children) {
  return filled(document.createElementNS("http://www.w3.org/2000/svg", name), attributes, children);
}

/** Returns an element of `index.html`. @param {string} id */
export function byId(id) {
  return /** @type {HTMLElement} */ (document.getElementById(id));
}

/**
 * Gives `parent` these children, changing only what differs, to keep focus, selection and scrolling.
 * @param {Element} parent
 * @param {Child} children
 */
export function update(parent, children) {
  const wanted = nodesOf(children).map((child) => (typeof child === "string" ? new Text(child) : child));
  const present = [...parent.childNodes];
  wanted.forEach((fresh, at) => (present[at] ? morph(present[at], fresh) : parent.append(fresh)));
  present.slice(wanted.length).forEach((extra) => extra.remove());
}

/** @param {ChildNode} old @param {Node} fresh */
function morph(old, fresh) {
  if (old.nodeName !== fresh.nodeName) {
    old.replaceWith(fresh);
  } else if (old instanceof Element && fresh instanceof Element) {
    for (const name of old.getAttributeNames()) {
      if (!fresh.hasAttribute(name) && name !== "open") old.removeAttribute(name);
    }
    for (const { name, value } of fresh.attributes) {
      if (old.getAttribute(name) !== value) old.setAttribute(name, value);
    }
    for (const name of HANDLERS) Reflect.set(old, name, Reflect.get(fresh, name));
    update(old, [...fresh.childNodes]);
  } else if (old.nodeValue !== fresh.nodeValue) {
    old.nodeValue = fresh.nodeValue;
  }
}

/** Renders a message that needs attention, such as an error in place of content. @param {Child[]} words */
export function warning(...words) {
  return el("p", { class: "delivered lower" }, words);
}

/** Renders a remark. @param {Child[]} words */
export function note(...words) {
  return el("p", { class: "delivered" }, words);
}

/** Renders a part of a page under its heading. @param {string} title @param {Child[]} children */
export function section(title, ...children) {
  return el("section", {}, el("h2", {}, title), children);
}

/**
 * Renders a table in a card that scrolls on narrow screens. Columns in `numbers` are right-aligned.
 * @param {string} label
 * @param {string[]} heads
 * @param {Child} rows
 * @param {string[]} numbers
 */
export function table(label, heads, rows, numbers = []) {
  return el("div", { class: "card scroll", tabindex: 0, role: "region", "aria-label": label }, el("table", {},
    el("thead", {}, el("tr", {}, heads.map((head) => el("th", { scope: "col", class: numbers.includes(head) && "number" }, head)))),
    el("tbody", {}, rows)));
}

/**
 * Renders a form, which calls `submit` with its fields and the value of the button that was pressed.
 * @param {Attributes} attributes
 * @param {(fields: Record<string, string>, pressed: string) => unknown} submit
 * @param {Child[]} children
 */
export function form(attributes, submit, ...children) {
  /** @param {SubmitEvent} event */
  const onsubmit = (event) => {
    event.preventDefault();
    const fields = Object.fromEntries(new FormData(/** @type {HTMLFormElement} */ (event.target)));
    submit(/** @type {Record<string, string>} */ (fields), event.submitter?.getAttribute("value") ?? "");
  };
  return el("form", { ...attributes, onsubmit }, children);
}

/** Renders a command with a copy button. It must work when pasted. @param {string} text */
export function command(text) {
  return el("div", { class: "command" }, el("code", { tabindex: 0 }, text), el("button", { type: "button", onclick: copy }, "Copy"));
}

/** @param {MouseEvent} event */
async function copy(event) {
  const button = /** @type {HTMLElement} */ (event.target);
  const code = /** @type {Node} */ (button.previousSibling);
  // The clipboard API is available only on localhost and over HTTPS.
  if (isSecureContext) {
    await navigator.clipboard.writeText(code.textContent ?? "");
  } else {
    getSelection()?.selectAllChildren(code);
    document.execCommand("copy");
  }
  button.textContent = "Copied";
  setTimeout(() => { button.textContent = "Copy"; }, 1500);
}
