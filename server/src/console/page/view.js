// What a page gets from the loader for one refresh: its address, its requests, and its place on the screen.

import { warning } from "./dom.js";
import { fromAddress, text } from "./format.js";
import { LONG_TIMEOUT_MS, RequestError, dataPath, sendForJson } from "./requests.js";

/** @import { Child, Endpoints, Loaded, Parameters, Session } from "./types.js" */

/** Splits `#/PAGE/SEGMENT/…?QUERY`. @param {string} hash */
export function parseAddress(hash) {
  const [path = "", ...query] = hash.split("?");
  const [page = "", ...segments] = path.replace(/^#\/?/, "").split("/");
  return { path: path || "#/", page, segments: segments.map(fromAddress), query: new URLSearchParams(query.join("?")) };
}

export class View {
  /**
   * @param {Session} session
   * @param {AbortSignal} signal Aborted once the view is no longer wanted.
   * @param {Map<string, unknown>} memory
   * @param {(children: Child) => void} display
   */
  constructor(session, signal, memory, display) {
    this.session = session;
    this.signal = signal;
    this.memory = memory;
    this.display = display;
    this.address = parseAddress(location.hash);
    /** Whether the node has read any steps for this view without a majority. */
    this.isStale = false;
  }

  /** A segment of the address, after the page's name. It may have any bytes. @param {number} index */
  segment(index) {
    return this.address.segments[index] ?? { text: "", bytes: 0 };
  }

  /** Like `segment`, as text. @param {number} index */
  word(index) {
    return text(this.segment(index));
  }

  /** A parameter of the address, or the empty string. @param {string} name */
  option(name) {
    return this.address.query.get(name) ?? "";
  }

  /** The address with other parameters. Empty ones are removed. @param {Record<string, string>} changes */
  linkWith(changes) {
    const all = Object.entries({ ...Object.fromEntries(this.address.query), ...changes });
    const query = new URLSearchParams(all.filter(([, value]) => value !== "")).toString();
    return `${this.address.path}${query && "?"}${query}`;
  }

  /**
   * Returns an object, such as a list of samples, that lasts for as long as the page is refreshed without a gap.
   * @template {object} T
   * @param {string} name
   * @param {T} initial
   */
  remembered(name, initial) {
    if (!this.memory.has(name)) this.memory.set(name, initial);
    return /** @type {T} */ (this.memory.get(name));
  }

  /**
   * Fetches from a data endpoint. `source` in the result is the path from which its values can be downloaded.
   * @template {keyof Endpoints} E
   * @param {E} endpoint
   * @param {Parameters} [parameters]
   * @returns {Promise<Loaded<E>>}
   */
  async fetch(endpoint, parameters) {
    const source = dataPath(endpoint, parameters);
    /** @type {Endpoints[E] & { is_stale?: boolean }} */
    const response = await sendForJson(source, { signal: this.signal, timeoutMs: LONG_TIMEOUT_MS });
    this.isStale ||= response.is_stale === true;
    return { ...response, source };
  }

  /**
   * Like `fetch`, but returns the node's refusal as `{ error }`, so that the page's form stays usable.
   * @template {keyof Endpoints} E
   * @param {E} endpoint
   * @param {Parameters} parameters
   * @returns {Promise<Loaded<E> | { error: string }>}
   */
  async fetchOrError(endpoint, parameters) {
    try {
      return await this.fetch(endpoint, parameters);
    } catch (error) {
      if (!(error instanceof RequestError) || [0, 401].includes(error.status)) throw error;
      return { error: error.message };
    }
  }

  /** Replaces the page's content, unless the user has left it. @param {string} title @param {Child[]} children */
  show(title, ...children) {
    if (this.signal.aborted) return;
    document.title = `${title} · Quorate`;
    this.display([this.isStale && warning(`Read at stale through node ${this.session.node}, which reaches no majority. There may be newer steps.`), children]);
  }
}
