// Routes the URL to a page, refreshes it periodically, and prompts for a login if the node requires one.

import { cluster } from "./cluster.js";
import { configuration } from "./configuration.js";
import { flags } from "./flags.js";
import { find, key, keys } from "./keys.js";
import { HttpError, command, el, send, show, token } from "./page.js";
import { devPages } from "./partitions.js";
import { ranges } from "./ranges.js";
import { traffic } from "./traffic.js";

/** The default refresh interval, in milliseconds. */
const REFRESH_MS = 2000;
/** How long the outcome of a change is shown, in milliseconds. */
const DONE_SHOWN = 10000;

// Keyed by the first URL segment after `#/`. Each takes the other segments and returns its refresh delay.
const pages = { ...devPages, "": cluster, keys, key, ranges, traffic, config: configuration, flags };
/** Submit handlers, by form name. */
const forms = { find, login, sure };

let timer;
let running;
let lastResponseAt;
/** The change awaiting confirmation, as it was on the page when its button was pressed. */
let pendingChange;
let doneTimer;

function confirmChange(button) {
  pendingChange = { ...button.dataset };
  const dialog = document.getElementById("sure");
  dialog.querySelector("h2").textContent = pendingChange.question;
  dialog.querySelector(".main").textContent = button.textContent;
  dialog.showModal();
}

async function sure(_, button) {
  document.getElementById("sure").close();
  if (button.value !== "yes") return;
  const [change, done] = [pendingChange, document.getElementById("done")];
  clearTimeout(doneTimer);
  try {
    const response = await send(`console/data/do/${change.do}`, { method: "POST" });
    done.textContent = (await response.json()).done;
    if (change.then) location.hash = change.then;
  } catch (error) {
    done.textContent = error instanceof HttpError ? error.message : "The node did not respond. The change may have been applied.";
  }
  done.hidden = false;
  doneTimer = setTimeout(() => { done.hidden = true; }, DONE_SHOWN);
  refresh();
}

function login(form) {
  token.set(new FormData(form).get("token").trim());
  refresh();
}

const ACCESS_ERRORS = {
  401: ["Authentication required", "Get an access token in a terminal, and paste it here. This tab keeps it until you close it."],
  403: ["Permission denied", "To continue as another user, paste their access token:"],
  421: ["Open the console at a different address"],
};

/** Renders the login or error card that replaces a page when access is denied. */
function accessCard({ status, message }) {
  const hasToken = token.get() !== null;
  const [title, advice] = ACCESS_ERRORS[status];
  // A 403 without a token means that a client certificate is missing, which a form cannot supply.
  const takesToken = status === 401 || (status === 403 && hasToken);
  return el("div", { class: "card login" },
    el("h1", {}, title),
    (status !== 401 || hasToken) && el("p", { class: "quiet" }, message),
    takesToken && [
      el("p", {}, advice),
      command("quorate login USER"),
      el("form", { "data-form": "login" },
        el("input", { name: "token", type: "password", required: true, autocomplete: "off", "aria-label": "Access token", placeholder: "Access token" }),
        el("button", {}, "Log in")),
    ]);
}

function showError(error) {
  const lost = document.getElementById("lost");
  if (error instanceof HttpError && error.status in ACCESS_ERRORS) {
    lost.hidden = true;
    show(accessCard(error));
    return;
  }
  const since = lastResponseAt ? ` Showing data from ${lastResponseAt.toLocaleTimeString()}.` : "";
  lost.textContent = `${error instanceof HttpError ? error.message : "The node is not responding."}${since}`;
  lost.hidden = false;
}

async function refresh() {
  clearTimeout(timer);
  running?.abort();
  const controller = new AbortController();
  running = controller;
  const [name, ...rest] = location.hash.replace(/^#\/?/, "").split("/");
  const page = pages[name] ?? cluster;
  for (const link of document.querySelectorAll(".top nav a")) {
    const isHere = link.hash.replace(/^#\/?/, "") === (name === "key" ? "keys" : name);
    if (isHere) link.setAttribute("aria-current", "page");
    else link.removeAttribute("aria-current");
  }
  let pause = REFRESH_MS;
  try {
    pause = (await page(rest, controller.signal)) ?? REFRESH_MS;
    lastResponseAt = new Date();
    document.getElementById("lost").hidden = true;
  } catch (error) {
    if (controller.signal.aborted) return;
    showError(error);
  }
  if (running === controller && !document.hidden) timer = setTimeout(refresh, pause);
}

document.addEventListener("submit", (event) => {
  event.preventDefault();
  forms[event.target.dataset.form]?.(event.target, event.submitter);
});
document.addEventListener("click", async (event) => {
  if (event.target.dataset?.do) confirmChange(event.target);
  if (event.target.matches(".skip")) {
    // Otherwise its fragment would be routed as a page.
    event.preventDefault();
    document.getElementById("main").focus();
  }
  const text = event.target.dataset?.copy;
  if (text === undefined) return;
  // The clipboard API is available only on localhost and over HTTPS.
  if (navigator.clipboard) {
    await navigator.clipboard.writeText(text);
  } else {
    getSelection().selectAllChildren(event.target.previousSibling);
    document.execCommand("copy");
  }
  event.target.textContent = "Copied";
  setTimeout(() => { event.target.textContent = "Copy"; }, 1500);
});
document.addEventListener("visibilitychange", () => { if (!document.hidden) refresh(); });
addEventListener("hashchange", () => {
  scrollTo(0, 0);
  refresh();
});
refresh();
