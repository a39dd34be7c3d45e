// The life cycle of every action: offered if the user may take it, confirmed, pending, and then reported with its
// subject and its effect. A second click does nothing.

import { byId, el, update } from "./dom.js";
import { refresh } from "./loader.js";
import { LONG_TIMEOUT_MS, RequestError, dataPath, messageOf, sendForJson } from "./requests.js";

/** @import { Parameters } from "./types.js" */

/**
 * @typedef {object} Task
 * @property {string} subject What it changes, such as `flag dark`. One task of a subject runs at a time.
 * @property {string} what Follows "Failed to", such as `disable flag dark`.
 * @property {() => Promise<string>} run Returns the report of a success.
 */

/** How long the report of a success is shown, in milliseconds. A failure stays until it is dismissed. */
const SUCCESS_SHOWN_MS = 10000;

/** The subjects of the running tasks. @type {Set<string>} */
const pending = new Set();
/** @type {number | undefined} */
let hideTimer;

/** @param {"pending" | "success" | "failure"} state @param {string} words */
function report(state, words) {
  const outcome = byId("outcome");
  const hide = () => { outcome.hidden = true; };
  clearTimeout(hideTimer);
  update(outcome, [el("span", {}, words), state !== "pending" && el("button", { type: "button", onclick: hide }, "Dismiss")]);
  outcome.dataset.state = state;
  outcome.hidden = false;
  if (state === "success") hideTimer = setTimeout(hide, SUCCESS_SHOWN_MS);
}

function markButtons() {
  for (const button of document.querySelectorAll("[data-subject]")) {
    button.ariaDisabled = pending.has(button.getAttribute("data-subject") ?? "") ? "true" : null;
  }
}

/** Runs a task, and reports its progress. It stays pending until the page shows its effect. @param {Task} task */
export async function perform({ subject, what, run }) {
  if (pending.has(subject)) return;
  pending.add(subject);
  markButtons();
  report("pending", `Trying to ${what} …`);
  try {
    report("success", await run());
  } catch (error) {
    const isUnchanged = error instanceof RequestError && !error.mayHaveEffect;
    report("failure", `Failed to ${what}: ${messageOf(error)} ${isUnchanged ? "No change was made." : "The change may have been applied."}`);
  }
  await refresh();
  pending.delete(subject);
  markButtons();
}

/** Makes a click handler that ignores the later clicks of a double click. @param {() => unknown} handle */
export function onFirstClick(handle) {
  return (/** @type {MouseEvent} */ event) => {
    if (event.detail > 1) event.preventDefault();
    else handle();
  };
}

/** @param {string} question @param {string} label @param {Task} task */
function confirm(question, label, task) {
  const dialog = /** @type {HTMLDialogElement} */ (byId("sure"));
  const accept = () => {
    if (!dialog.open) return;
    dialog.close();
    void perform(task);
  };
  dialog.replaceChildren(el("h2", { id: "question" }, question), el("p", { class: "buttons" },
    el("button", { type: "button", onclick: onFirstClick(() => dialog.close()) }, "Cancel"),
    el("button", { type: "button", class: "main", onclick: onFirstClick(accept) }, label)));
  dialog.showModal();
}

/**
 * Renders a button that asks `question`, and performs the task as it was when the button was pressed.
 * @param {Task & { isAllowed: boolean, label: string, question: string }} action
 */
export function action({ isAllowed, label, question, ...task }) {
  const onclick = onFirstClick(() => pending.has(task.subject) || confirm(question, label, task));
  return isAllowed && el("button", { type: "button", "data-subject": task.subject, "aria-disabled": pending.has(task.subject) && "true", onclick }, label);
}

/** Requests a change, and returns the node's description of its effect. @param {string} name @param {Parameters} parameters */
export async function change(name, parameters) {
  /** @type {{ done: string }} */
  const { done } = await sendForJson(dataPath(`do/${name}`, parameters), { method: "POST", timeoutMs: LONG_TIMEOUT_MS });
  return done;
}
