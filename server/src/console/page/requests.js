// Requests to the node that served the page. Each has a timeout, and carries the access token if there is one.

import { address } from "./format.js";

/** @import { Parameters } from "./types.js" */
/** @typedef {{ method?: string, body?: string, signal?: AbortSignal, timeoutMs?: number }} Options */

const TOKEN = "quorate-access-token";
/** The default timeout, in milliseconds, for requests that a node serves alone. */
export const TIMEOUT_MS = 5000;
/** The timeout of changes and of a page's data, which may be large, in milliseconds. */
export const LONG_TIMEOUT_MS = 30000;

export const NOT_RESPONDING = "The node is not responding.";

/** A failed request. */
export class RequestError extends Error {
  /**
   * @param {number} status The HTTP status code, or 0 if the node did not respond.
   * @param {string} message
   * @param {boolean} mayHaveEffect Whether the request may have changed data.
   */
  constructor(status, message, mayHaveEffect) {
    super(message);
    this.status = status;
    this.mayHaveEffect = mayHaveEffect;
  }
}

/** The access token, which lasts until the tab is closed. */
export const token = {
  get: () => sessionStorage.getItem(TOKEN),
  /** @param {string} text */
  set: (text) => sessionStorage.setItem(TOKEN, text),
  forget: () => sessionStorage.removeItem(TOKEN),
};

/** The relative URL of a data endpoint. @param {string} endpoint @param {Parameters} parameters */
export function dataPath(endpoint, parameters = {}) {
  const query = Object.entries(parameters).map(([name, value]) => `${name}=${address(value)}`).join("&");
  return `console/data/${endpoint}${query && "?"}${query}`;
}

/**
 * Sends a request, and returns the whole body of its response.
 * @param {string} path
 * @param {Options} options
 * @throws {RequestError}
 */
export async function send(path, { method, body, signal, timeoutMs = TIMEOUT_MS } = {}) {
  const headers = new Headers({ "quorate-console": "1" });
  if (body) headers.set("content-type", "application/json");
  const secret = token.get();
  if (secret !== null && !/^[!-~]+$/.test(secret)) {
    throw new RequestError(401, "the access token is not valid: paste it without quotes or spaces", false);
  }
  if (secret !== null) headers.set("authorization", `Bearer ${secret}`);
  const signals = [AbortSignal.timeout(timeoutMs), ...(signal ? [signal] : [])];
  let response, received;
  try {
    response = await fetch(path, { method, body, headers, signal: AbortSignal.any(signals) });
    received = new Uint8Array(await response.arrayBuffer());
  } catch {
    throw new RequestError(0, NOT_RESPONDING, true);
  }
  if (response.ok) return received;
  // Only the console's own endpoints state an effect. Anything else may fail after passing the request on.
  const effect = response.headers.get("quorate-effect") ?? (response.status < 500 ? "none" : "unknown");
  throw new RequestError(response.status, new TextDecoder().decode(received).trim() || `HTTP status ${response.status}`, effect !== "none");
}

/**
 * Like `send`, for a response in JSON.
 * @template T
 * @param {string} path
 * @param {Options} [options]
 * @returns {Promise<T>}
 */
export async function sendForJson(path, options) {
  /** @type {unknown} */
  const json = JSON.parse(new TextDecoder().decode(await send(path, options)));
  return /** @type {T} */ (json);
}

/** The message of an error, as a sentence. @param {unknown} error */
export function messageOf(error) {
  return (error instanceof Error ? error.message : String(error)).replace(/\.?$/, ".");
}
