// The stalled attempts of one request: those that have no response yet, and that a later attempt hedges.
//
// A timer cannot tell a slow node or link from a failed one. So an attempt that is overdue, or whose endpoint seems
// frozen, stays in flight while the retry loop continues. The first conclusive response ends the request.
import type { RetryState } from "./attempts.js";
import type { Connection } from "./connection.js";
import type { Failure } from "./failures.js";
import type { Destination } from "./routing.js";

/** What the retry policy records for an attempt that has outlasted its hedge delay. */
export const OVERDUE: Failure = { problem: "the response is overdue", isSent: true, isTimeout: true, isStalled: true };

/** How an attempt has ended or stalled. */
export type Result<R> = { response: R } | { failure: Failure; connection?: Connection };

interface Attempt<R> {
  to: Destination;
  /** Never rejects. */
  result: Promise<Result<R>>;
  cancel: () => void;
}

export class StalledAttempts<R> {
  readonly #inFlight = new Set<Attempt<R>>();

  constructor(private readonly retry: RetryState) {}

  add(attempt: Attempt<R>): void {
    this.#inFlight.add(attempt);
  }

  /**
   * Waits for `own`, unless a stalled attempt succeeds first. Throws the request's final error if one fails for good.
   * `isSending` tells whether `own` is an attempt.
   */
  async race<T>(own: Promise<T>, isSending: boolean): Promise<T | { response: R }> {
    while (this.#inFlight.size > 0) {
      const ends = [...this.#inFlight].map(async (attempt) => ({ attempt, result: await attempt.result }));
      const first = await Promise.race([...ends, own.then(() => undefined)]);
      if (first === undefined) break;
      const { attempt, result } = first;
      this.#inFlight.delete(attempt);
      if ("response" in result) {
        this.retry.resume(attempt.to);
        return result;
      }
      this.retry.failedLate(result.failure, isSending);
    }
    return own;
  }

  /** Cancels the attempts. */
  cancel(): void {
    for (const attempt of this.#inFlight) attempt.cancel();
  }
}
