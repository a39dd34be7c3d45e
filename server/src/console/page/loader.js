// Loads the page that the URL names, and refreshes it. Nothing old looks current: navigation clears the previous
// view, a gap drops the page's samples, and content that could not be refreshed is marked with its age.

import { byId, el, update, warning } from "./dom.js";
import { span } from "./format.js";
import { NOT_RESPONDING, RequestError, TIMEOUT_MS, dataPath, messageOf, sendForJson } from "./requests.js";
import { accessCard, isAccessError, showSession } from "./session.js";
import { View, parseAddress } from "./view.js";

/** @import { Child, Page, Session } from "./types.js" */

/** The default refresh interval, in milliseconds. */
const REFRESH_MS = 2000;
const AGE_CHECK_MS = 500;

/** The pages, by the first segment of their address. @type {Record<string, Page>} */
let pages = {};
/** @type {number | undefined} */
let timer;
let running = new AbortController();
/** What the page keeps between refreshes. @type {Map<string, unknown>} */
let memory = new Map();
let address = parseAddress(location.hash);
/** When the content was loaded, by `Date.now`. Undefined if no data is shown. @type {number | undefined} */
let loadedAt;
/** The interval after which the content is refreshed, in milliseconds. */
let intervalMs = REFRESH_MS;
/** Why the last refresh failed, or the empty string. */
let failure = "";
/** The list to scroll to once it is shown, by the name of its cursor. @type {string | undefined} */
let pagedList;

function isOverdue() {
  return loadedAt !== undefined && Date.now() - loadedAt > intervalMs + TIMEOUT_MS;
}

function markAge() {
  const isOld = loadedAt !== undefined && (failure !== "" || isOverdue());
  const age = span((Date.now() - (loadedAt ?? 0)) / 1000);
  update(byId("lost"), isOld && `${failure || NOT_RESPONDING} This page shows data from ${age} ago.`);
  byId("lost").hidden = !isOld;
  byId("main").classList.toggle("old", isOld);
}

/** @param {Child} children */
function display(children) {
  update(byId("main"), children);
  [loadedAt, failure] = [Date.now(), ""];
  markAge();
  if (pagedList) document.querySelector(`[data-list="${CSS.escape(pagedList)}"]`)?.scrollIntoView({ block: "center" });
  pagedList = undefined;
}

/** Replaces the content with something that is not data. @param {Child} children */
function displayMessage(children) {
  update(byId("main"), children);
  [loadedAt, failure] = [undefined, ""];
  markAge();
}

/** @param {unknown} error */
function displayError(error) {
  if (!(error instanceof RequestError)) reportError(error);
  const status = error instanceof RequestError ? error.status : 0;
  if (isAccessError(error)) {
    if (status === 401) showSession(undefined, restart);
    displayMessage(accessCard(error, restart));
  } else if (loadedAt === undefined || (status >= 400 && status < 500)) {
    displayMessage(warning(messageOf(error)));
  } else {
    failure = messageOf(error);
    markAge();
  }
}

/** Loads the page again, and schedules the next refresh. */
export async function refresh() {
  clearTimeout(timer);
  running.abort();
  running = new AbortController();
  const [{ signal }, started] = [running, performance.now()];
  if (failure || isOverdue()) memory = new Map();
  try {
    /** @type {Session} */
    const session = await sendForJson(dataPath("session"), { signal });
    showSession(session, restart);
    const page = pages[Object.hasOwn(pages, address.page) ? address.page : ""];
    intervalMs = (await page?.(new View(session, signal, memory, display))) ?? REFRESH_MS;
  } catch (error) {
    if (signal.aborted) return;
    memory = new Map();
    displayError(error);
    // Only signing in helps, and each attempt would be audited.
    if (error instanceof RequestError && error.status === 401) return;
  }
  // A page that is slow to load keeps the node busy for at most half of the time.
  intervalMs = Math.max(intervalMs, Math.min(performance.now() - started, TIMEOUT_MS));
  if (!signal.aborted && !document.hidden) timer = setTimeout(() => void refresh(), intervalMs);
}

/** Clears the content, and loads the page that the URL names. */
function navigate() {
  const before = address;
  address = parseAddress(location.hash);
  if (address.page !== before.page) memory = new Map();
  const names = address.path === before.path ? [...address.query.keys(), ...before.query.keys()] : [];
  pagedList = names.find((name) => address.query.get(name) !== before.query.get(name));
  const tab = { key: "keys", flag: "flags", compare: "config" }[address.page] ?? address.page;
  for (const link of byId("pages").querySelectorAll("a")) link.ariaCurrent = link.hash === `#/${tab}` ? "page" : null;
  document.title = "Quorate";
  byId("main").replaceChildren();
  displayMessage(el("p", { class: "quiet" }, "Loading …"));
  scrollTo(0, 0);
  void refresh();
}

/** Loads the page for another user. */
function restart() {
  memory = new Map();
  navigate();
}

/** Shows the page that the URL names, now and after each navigation. @param {Record<string, Page>} all */
export function start(all) {
  pages = all;
  addEventListener("hashchange", navigate);
  document.addEventListener("visibilitychange", () => {
    markAge();
    if (!document.hidden) void refresh();
  });
  setInterval(markAge, AGE_CHECK_MS);
  navigate();
}
