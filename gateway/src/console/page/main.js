// Finds the page that the address names, keeps it up to date, and asks for a log-in where the node wants one.

import { cluster } from "./cluster.js";
import { configuration } from "./configuration.js";
import { flags } from "./flags.js";
import { find, key, keys } from "./keys.js";
import { Refused, command, el, send, show, token } from "./page.js";
import { ranges } from "./ranges.js";
import { traffic } from "./traffic.js";

/** How often a page is asked for anew, in milliseconds. */
const PAUSE = 2000;
/** How long the outcome of a change is shown, in milliseconds. */
const DONE_SHOWN = 10000;

// By the first word of the address behind `#/`. Each takes the other words, and says when to ask again.
const pages = { "": cluster, keys, key, ranges, traffic, config: configuration, flags };
/** What a page's forms do, by their name. */
const forms = { find, login, sure };

let timer;
let running;
let lastAnswer;
/** The change that waits for a yes, as it was on the page when its button was pressed. */
let wanted;
let doneTimer;

function inquire(button) {
  wanted = { ...button.dataset };
  const dialog = document.getElementById("sure");
  dialog.querySelector("h2").textContent = wanted.question;
  dialog.querySelector(".main").textContent = button.textContent;
  dialog.showModal();
}

async function sure(_, button) {
  document.getElementById("sure").close();
  if (button.value !== "yes") return;
  const [change, done] = [wanted, document.getElementById("done")];
  clearTimeout(doneTimer);
  try {
    const answer = await send(`console/data/do/${change.do}`, { method: "POST" });
    done.textContent = (await answer.json()).done;
    if (change.then) location.hash = change.then;
  } catch (error) {
    done.textContent = error instanceof Refused ? error.message : "This node has not answered. The change may have been made.";
  }
  done.hidden = false;
  doneTimer = setTimeout(() => { done.hidden = true; }, DONE_SHOWN);
  refresh();
}

function login(form) {
  token.set(new FormData(form).get("token").trim());
  refresh();
}

const DOORS = {
  401: ["This cluster wants to know who asks", "Get an access token in a terminal, and paste it here. This tab keeps it until you close it."],
  403: ["You may not see this", "Another user may. Paste an access token of theirs:"],
  421: ["Open the console by another address"],
};

/** What stands in the place of a page that is not shown to whoever asks. */
function door({ status, message }) {
  const hasToken = token.get() !== null;
  const [title, advice] = DOORS[status];
  // Without a token it is the certificate that is missing, which no form takes.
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

function complain(error) {
  const lost = document.getElementById("lost");
  if (error instanceof Refused && error.status in DOORS) {
    lost.hidden = true;
    show(door(error));
    return;
  }
  const since = lastAnswer ? ` What you see is from ${lastAnswer.toLocaleTimeString()}.` : "";
  lost.textContent = `${error instanceof Refused ? error.message : "This node does not answer."}${since}`;
  lost.hidden = false;
}

async function refresh() {
  clearTimeout(timer);
  running?.abort();
  const mine = new AbortController();
  running = mine;
  const [name, ...rest] = location.hash.replace(/^#\/?/, "").split("/");
  const page = pages[name] ?? cluster;
  for (const link of document.querySelectorAll(".top nav a")) {
    const isHere = link.hash.replace(/^#\/?/, "") === (name === "key" ? "keys" : name);
    if (isHere) link.setAttribute("aria-current", "page");
    else link.removeAttribute("aria-current");
  }
  let pause = PAUSE;
  try {
    pause = (await page(rest, mine.signal)) ?? PAUSE;
    lastAnswer = new Date();
    document.getElementById("lost").hidden = true;
  } catch (error) {
    if (mine.signal.aborted) return;
    complain(error);
  }
  if (running === mine && !document.hidden) timer = setTimeout(refresh, pause);
}

document.addEventListener("submit", (event) => {
  event.preventDefault();
  forms[event.target.dataset.form]?.(event.target, event.submitter);
});
document.addEventListener("click", async (event) => {
  if (event.target.dataset?.do) inquire(event.target);
  if (event.target.matches(".skip")) {
    // Its address would be taken for that of a page.
    event.preventDefault();
    document.getElementById("main").focus();
  }
  const text = event.target.dataset?.copy;
  if (text === undefined) return;
  // Browsers give the clipboard to pages of this machine and of https alone.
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
