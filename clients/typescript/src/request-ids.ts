// Request IDs, which servers use to deduplicate writes. A range remembers the results of a bounded window of each
// client's latest writes. A write that is still being retried must stay in that window, so the client switches to a new
// client ID before the oldest in-flight write and the newest one are more than SEQUENCE_SPREAD_MAX sequence numbers
// apart.
import { randomBytes } from "node:crypto";
import type { RequestId } from "./errors.js";

export const SEQUENCE_SPREAD_MAX = 1024n;

/** Allocates request IDs. */
export class Identity {
  #client = 0n;
  #next = 1n;
  #oldest = 1n;
  readonly #inFlight = new Set<bigint>();
  /** The highest revision in any response. It keeps a slow local clock from making a request ID look too old. */
  #newestSeen = 0n;
  /** The cluster's time minus the wall clock, as of the last CLOCK_SKEW. */
  #clockOffsetUs = 0;

  constructor() {
    this.#begin();
  }

  /** Allocates the ID of a new write. Release it with `finish`. */
  allocate(): RequestId {
    if (this.#next - this.#oldest >= SEQUENCE_SPREAD_MAX) this.#begin();
    const sequence = this.#next++;
    this.#inFlight.add(sequence);
    const now = BigInt(this.clusterTimeUs());
    const firstTried = now > this.#newestSeen ? now : this.#newestSeen;
    return { client: this.#client, sequence, firstTried };
  }

  /** Marks a write as no longer in flight. */
  finish(id: RequestId): void {
    if (id.client !== this.#client) return; // The client ID has been retired.
    this.#inFlight.delete(id.sequence);
    while (this.#oldest < this.#next && !this.#inFlight.has(this.#oldest)) this.#oldest++;
  }

  /** Another process may share the client ID of this write: later writes get a new one. */
  retire(id: RequestId): void {
    if (id.client === this.#client) this.#begin();
  }

  /** Records a revision from a response. */
  observe(revision: bigint): void {
    if (revision > this.#newestSeen) this.#newestSeen = revision;
  }

  /** Estimates the cluster's time. */
  clusterTimeUs(): number {
    return Date.now() * 1000 + this.#clockOffsetUs;
  }

  /** Records the time that a node has just reported. */
  setClusterTime(clusterTimeUs: number): void {
    this.#clockOffsetUs = clusterTimeUs - Date.now() * 1000;
  }

  #begin(): void {
    // Mix in the time, because clones of a VM may share their RNG state. 0 is reserved for "no client".
    this.#client = (randomBytes(8).readBigUInt64LE() ^ process.hrtime.bigint()) || 1n;
    this.#next = this.#oldest = 1n;
    this.#inFlight.clear();
  }
}
