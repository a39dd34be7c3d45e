// Errors. Each reports why a request failed and its effect on the data.

/**
 * The effect of a failed request on the data. `none`: nothing was changed, and nothing will be. `applied`: the request
 * took effect despite the error. `unknown`: it may have taken effect, or may still do so.
 */
export type Effect = "none" | "applied" | "unknown";

/** Identifies a write. Retries with the same ID are applied at most once. */
export interface RequestId {
  readonly client: bigint;
  readonly sequence: bigint;
  /** The time of the first attempt, in microseconds since the Unix epoch. */
  readonly firstTried: bigint;
}

/** The fields of an error other than its message. */
export interface ErrorDetails {
  reason: string;
  effect?: Effect;
  isRetryable?: boolean;
  requestId?: RequestId;
  handle?: string;
  attempts?: number;
  retryAfter?: number;
  metadata?: Readonly<Record<string, string>>;
  cause?: unknown;
}

/** The error for any failed request. */
export class QuorateError extends Error {
  /**
   * A machine-readable reason, such as `COMPARE_FAILED` or `NO_MAJORITY`. In addition to the server's reasons, the
   * client uses `FIELD_INVALID` (an argument is invalid and nothing was sent), `NO_ANSWER` (no server responded in
   * time), `ABORTED` (by the request's signal), `CLOSED` (the client is closed), `LEASE_LOST`, `LOCK_TAKEN` (another
   * client holds the lock), `LOCK_LOST` (the lock is no longer held and nothing was written) and `KEYSPACE_REPLACED`
   * (a live configuration awaits a restore).
   */
  readonly reason: string;
  /** The combined effect of all attempts. Always `none` for reads. */
  readonly effect: Effect;
  /** Whether the same request may succeed later. If the effect is unknown, retry a write with `requestId`. */
  readonly isRetryable: boolean;
  /** The request ID that all attempts shared, or undefined for reads. */
  readonly requestId: RequestId | undefined;
  /** The handle to pass to `quorate outcome`, if the server returned one. */
  readonly handle: string | undefined;
  /** The number of attempts, including those that failed to connect. */
  readonly attempts: number;
  /** The retry delay suggested by the server, in milliseconds. */
  readonly retryAfter: number | undefined;
  /** Details of the error, such as the field, limit, revision, ranges, replicas or levels. */
  readonly metadata: Readonly<Record<string, string>>;

  constructor(message: string, details: ErrorDetails) {
    super(message, details.cause === undefined ? undefined : { cause: details.cause });
    // Node.js uses this name for all aborted operations.
    this.name = details.reason === "ABORTED" ? "AbortError" : "QuorateError";
    this.reason = details.reason;
    this.effect = details.effect ?? "none";
    this.isRetryable = details.isRetryable ?? false;
    this.requestId = details.requestId;
    this.handle = details.handle;
    this.attempts = details.attempts ?? 0;
    this.retryAfter = details.retryAfter;
    this.metadata = details.metadata ?? {};
  }
}

/** Returns the error for an invalid argument. */
export function invalid(field: string, problem: string): QuorateError {
  return new QuorateError(`${field}: ${problem}`, { reason: "FIELD_INVALID", metadata: { field } });
}

/** Returns the error for a request or watch that was aborted by its signal, or by closing the client. */
export function abortError(signal: AbortSignal | undefined, outcome: Omit<ErrorDetails, "reason"> = {}): QuorateError {
  return signal?.aborted
    ? new QuorateError("the operation was aborted", { ...outcome, reason: "ABORTED", cause: signal.reason })
    : new QuorateError("the client is closed", { ...outcome, reason: "CLOSED" });
}
