// Signing in and out: who the user is, and the card that replaces a page when access is denied.

import { byId, command, el, form, update } from "./dom.js";
import { quoted } from "./format.js";
import { RequestError, messageOf, token } from "./requests.js";

/** @import { Session } from "./types.js" */

/** @type {Record<number, string | undefined>} */
const TITLES = { 401: "Sign in", 403: "Permission denied", 421: "Open the console at a different address" };

/** The user name in the command that prints a token. */
let userName = "";

/** @param {unknown} error @returns {error is RequestError} */
export function isAccessError(error) {
  return error instanceof RequestError && error.status in TITLES;
}

/**
 * Shows the node and the user in the header.
 * @param {Session | undefined} session Undefined if nobody is signed in.
 * @param {() => void} restart Loads the page for another user.
 */
export function showSession(session, restart) {
  const signOut = () => {
    token.forget();
    byId("outcome").hidden = true;
    showSession(undefined, restart);
    restart();
  };
  const hasToken = token.get() !== null;
  update(byId("seen"), session && [
    el("span", {}, `${session.cluster}, as seen by node ${session.node}`),
    session.user && el("span", {}, "Signed in as ", el("strong", {}, session.user), !hasToken && ", by certificate"),
    hasToken && el("button", { type: "button", onclick: signOut }, "Sign out"),
  ]);
}

function loginCommand() {
  return command(`quorate login ${(userName && quoted(userName)) || '"$USER"'} --print`);
}

/** @param {Event} event */
function typeUserName(event) {
  userName = /** @type {HTMLInputElement} */ (event.target).value.trim();
  update(byId("login-command"), loginCommand());
}

/**
 * Renders the card that replaces a page when access is denied.
 * @param {RequestError} error
 * @param {() => void} restart Loads the page for another user.
 */
export function accessCard(error, restart) {
  const hasToken = token.get() !== null;
  // A 403 without a token means that a client certificate is missing or insufficient, which a form cannot change.
  const takesToken = error.status === 401 || (error.status === 403 && hasToken);
  /** @param {Record<string, string>} fields */
  const signIn = (fields) => {
    token.set(fields.token?.trim() ?? "");
    restart();
  };
  return el("div", { class: "card login" },
    el("h1", {}, TITLES[error.status]),
    (error.status !== 401 || hasToken) && el("p", { class: "delivered lower", role: "alert" }, messageOf(error)),
    takesToken && [
      el("p", {}, "Paste an access token or a JWT. This tab keeps it until you sign out or close the tab."),
      form({}, signIn,
        el("input", { name: "token", type: "password", required: true, autocomplete: "off", "aria-label": "Access token", placeholder: "Access token" }),
        el("button", { class: "main" }, "Sign in")),
      el("p", {}, el("label", {}, "If you have a password, this command prints a token for the user ",
        el("input", { value: userName, placeholder: "$USER", autocomplete: "off", spellcheck: "false", "aria-label": "User name", oninput: typeUserName }))),
      el("div", { id: "login-command" }, loginCommand()),
    ]);
}
