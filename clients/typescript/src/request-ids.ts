// The names of a client's writes, by which servers apply each of them once.
//
// A range remembers the results of a client's newest writes, a bounded number of them. A write that is still being
// tried must not fall out of that window. So between the oldest write on its way and the newest one there are never
// more than SEQUENCE_SPREAD_MAX numbers: before that, the client goes on under a fresh id.
import { randomBytes } from "node:crypto";
import type { RequestId } from "./errors.js";

export const SEQUENCE_SPREAD_MAX = 1024n;

/** Who a client is to the servers. */
export class Identity {
  #client = 0n;
  #next = 1n;
  #oldest = 1n;
  readonly #onTheirWay = new Set<bigint>();
  /** The newest revision in any answer: with it a slow local clock alone makes no name too old. */
  #newestSeen = 0n;

  constructor() {
    this.#begin();
  }

  /** Names a write that was never tried before. `finish` ends it. */
  nameWrite(): RequestId {
    if (this.#next - this.#oldest >= SEQUENCE_SPREAD_MAX) this.#begin();
    const sequence = this.#next++;
    this.#onTheirWay.add(sequence);
    const now = BigInt(Date.now()) * 1000n;
    const firstTried = now > this.#newestSeen ? now : this.#newestSeen;
    return { client: this.#client, sequence, firstTried };
  }

  /** The write is not tried any more. */
  finish(name: RequestId): void {
    if (name.client !== this.#client) return; // an id that names nothing new any more
    this.#onTheirWay.delete(name.sequence);
    while (this.#oldest < this.#next && !this.#onTheirWay.has(this.#oldest)) this.#oldest++;
  }

  /** Another process may share the client ID of this write: later writes get a new one. */
  retire(name: RequestId): void {
    if (name.client === this.#client) this.#begin();
  }

  /** Takes note of a revision in an answer. */
  observe(revision: bigint): void {
    if (revision > this.#newestSeen) this.#newestSeen = revision;
  }

  #begin(): void {
    // Clones of a VM may share their random state, but hardly the time. 0 means "none".
    this.#client = (randomBytes(8).readBigUInt64LE() ^ process.hrtime.bigint()) || 1n;
    this.#next = this.#oldest = 1n;
    this.#onTheirWay.clear();
  }
}
