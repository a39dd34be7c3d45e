// Detects a frozen endpoint, one that accepts connections but never responds, within a fraction of a request's timeout.
// An attempt that is merely slow must keep its whole timeout, so a slow response alone proves nothing. The client sends
// the endpoint a health check, which a running node answers at once, and leaves the endpoint only if it stays
// silent while another endpoint answers one. If there is only one endpoint, a new connection to it counts
// as another: a load balancer or a DNS name may lead it to a different node.
import type { SharedState } from "./attempts.js";
import type { Connection } from "./connection.js";
import type { Failure } from "./failures.js";
import { RECONNECT_MS, type Transport } from "./transport.js";

/**
 * The probe delay is how long an attempt waits before its endpoint is sent a health check, and how long the endpoint
 * has to answer that. It is the remaining timeout divided by this, within the bounds below.
 */
const PROBES_PER_DEADLINE = 8;
const PROBE_DELAY_MS_MIN = 10;
const PROBE_DELAY_MS_MAX = 250;
/** A request that cannot be retried is preceded by a health check, unless its endpoint responded within this time. */
const RESPONSE_FRESHNESS_MS = 1000;
/**
 * Both the silence after which an open watch sends its endpoint a health check, and the time for the response. The
 * second doubles while the watch's streams stall.
 */
const STREAM_PROBE_DELAY_MS = 1000;

/** The probe delay of a request that has `left` milliseconds of its timeout. */
export function probeDelay(left: number): number {
  return Math.max(PROBE_DELAY_MS_MIN, Math.min(left / PROBES_PER_DEADLINE, PROBE_DELAY_MS_MAX));
}

/** The failure of an attempt whose endpoint seems frozen. */
export const FROZEN: Failure = {
  problem: "the endpoint did not respond to a health check",
  isSent: true,
  isTimeout: true,
  isFrozen: true,
};

/** The destination of an attempt. */
export interface Target {
  index: number;
  /** The endpoints that the request could go to instead. */
  alternatives: readonly number[];
  /** What remains of the request's timeout, in milliseconds. */
  left: number;
}

/** Monitors the node of an open stream until `stop`, and calls `abandon` if it leaves a health check unanswered. */
export class StreamMonitor {
  isFrozen = false;
  #timer: NodeJS.Timeout;
  #probe: { cancel(): void } | undefined;

  /** Each of the `stalls` doubles the time for a response. */
  constructor(
    private readonly transport: Transport,
    private readonly shared: SharedState,
    private readonly index: number,
    private readonly connection: Connection,
    private readonly stalls: number,
    private readonly abandon: () => void,
  ) {
    this.#timer = setTimeout(() => this.#check(), STREAM_PROBE_DELAY_MS);
  }

  stop(): void {
    clearTimeout(this.#timer);
    this.#probe?.cancel();
    this.#probe = undefined;
  }

  /** Waits if the connection has responded lately. Otherwise sends a health check, or gives up on one. */
  #check(): void {
    const { transport, shared, index, connection } = this;
    if (transport.isEnded() || connection.isClosed) return;
    const isLate = this.#probe !== undefined;
    const silence = transport.isCurrent(index, connection) ? shared.endpoints.silence(index) : Infinity;
    if (silence < STREAM_PROBE_DELAY_MS) return this.#wait(STREAM_PROBE_DELAY_MS - silence);
    if (isLate) {
      this.isFrozen = true;
      return this.abandon();
    }
    this.#wait(STREAM_PROBE_DELAY_MS * 2 ** this.stalls);
    const probe = (this.#probe = transport.probe(connection, (hasResponded) => {
      if (!hasResponded || this.#probe !== probe) return;
      if (transport.isCurrent(index, connection)) shared.noteResponse(index);
      this.#wait(STREAM_PROBE_DELAY_MS);
    }));
  }

  #wait(delay: number): void {
    this.stop();
    this.#timer = setTimeout(() => this.#check(), delay);
  }
}

/** Monitors the endpoint of one attempt until `stop`, and calls `abandon` if it is frozen. */
export class Liveness {
  isFrozen = false;
  readonly #delay: number;
  /** When the endpoint's pending health check was requested. */
  #checkedAt = 0;
  #timer: NodeJS.Timeout | undefined;
  readonly #probes: { cancel(): void }[] = [];

  constructor(
    private readonly transport: Transport,
    private readonly shared: SharedState,
    private readonly target: Target,
    private readonly connection: Connection,
    private readonly abandon: () => void,
  ) {
    this.#delay = probeDelay(target.left);
    if (target.alternatives.length > 0 || shared.endpoints.count === 1) this.#wait();
  }

  /** Whether a request that cannot be retried may be sent to the endpoint. */
  static async check(
    transport: Transport,
    shared: SharedState,
    target: Target,
    signal?: AbortSignal,
  ): Promise<boolean> {
    const { endpoints } = shared;
    const isAlone = endpoints.count === 1;
    if (target.alternatives.length === 0 && !isAlone) return true;
    if (endpoints.respondedWithin(target.index, RESPONSE_FRESHNESS_MS)) return true;
    const connection = transport.connection(target.index);
    return new Promise((resolve) => {
      let isCancelled = false;
      const probe = transport.probe(connection, (hasResponded) => {
        liveness.stop();
        clearTimeout(timer);
        signal?.removeEventListener("abort", cancel);
        // If the only endpoint is unreachable, the request itself reports why.
        const maySend = hasResponded || (isAlone && !isCancelled);
        if (!maySend && !signal?.aborted) transport.replace(connection);
        resolve(maySend);
      });
      const cancel = () => {
        isCancelled = true;
        probe.cancel();
      };
      const liveness = new Liveness(transport, shared, target, connection, cancel);
      const timer = setTimeout(cancel, target.left);
      signal?.addEventListener("abort", cancel);
    });
  }

  stop(): void {
    clearTimeout(this.#timer);
    for (const probe of this.#probes.splice(0)) probe.cancel();
  }

  #wait(): void {
    this.stop();
    this.#timer = setTimeout(() => this.#check(), this.#delay);
  }

  /** An endpoint whose connection fails is not frozen, because attempts there fail promptly. */
  #check(): void {
    const { transport, connection } = this;
    const { index } = this.target;
    if (transport.isEnded() || connection.isClosed) return;
    const isCurrent = transport.isCurrent(index, connection);
    if (isCurrent && this.shared.endpoints.respondedWithin(index, this.#delay)) return this.#wait();
    this.#checkedAt = performance.now();
    this.#probe(index, connection, () => this.#wait());
    this.#timer = setTimeout(() => this.#checkOthers(), this.#delay);
  }

  /** An endpoint that responds to other requests is not frozen, even if its health check is late. */
  #isSilent(): boolean {
    const { index } = this.target;
    return !this.transport.isCurrent(index, this.connection) || this.shared.budget.respondedAt[index] < this.#checkedAt;
  }

  #checkOthers(): void {
    const { transport } = this;
    const { index, alternatives } = this.target;
    if (transport.isEnded()) return;
    if (!this.#isSilent()) return this.#wait();
    for (const other of alternatives) this.#compareWith(other, transport.connection(other));
    if (alternatives.length > 0) return;
    // Keep the first health check, and replace that of the previous new connection, which may be frozen too.
    for (const probe of this.#probes.splice(1)) probe.cancel();
    this.#timer = setTimeout(() => this.#checkOthers(), RECONNECT_MS);
    if (!transport.isCurrent(index, this.connection)) return this.#compareWith(index, transport.connection(index));
    const spare = transport.spare(index);
    if (spare === undefined) return;
    this.#compareWith(index, spare);
    spare.release();
  }

  /** Abandons the attempt if the other connection responds first. */
  #compareWith(index: number, other: Connection): void {
    this.#probe(index, other, (hasResponded) => {
      if (!hasResponded) return;
      if (!this.#isSilent()) return this.#wait();
      if (this.transport.isCurrent(index, this.connection)) this.transport.adopt(index, other);
      this.stop();
      this.isFrozen = true;
      this.abandon();
    });
  }

  #probe(index: number, connection: Connection, done: (hasResponded: boolean) => void): void {
    const probe = this.transport.probe(connection, (hasResponded) => {
      if (hasResponded && this.transport.isCurrent(index, connection)) this.shared.noteResponse(index);
      if (this.#probes.includes(probe)) done(hasResponded);
    });
    this.#probes.push(probe);
  }
}
