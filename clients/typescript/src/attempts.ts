// Retry policy: the endpoint and timeout of each attempt, whether to retry, and which error to report. This module does
// no I/O.
//
// Reads are always safe to retry, and so are writes with a request ID, because the range deduplicates them. The
// eventual store deduplicates only per node, so puts and deletes may be applied twice there, which is harmless.
import { create, type DescMethodUnary, type Message, toBinary } from "@bufbuild/protobuf";
import type { Endpoints } from "./endpoints.js";
import { type Effect, ended, invalid, QuorateError, type RequestId } from "./errors.js";
import { effectOf, type Failure, isOneNodesView, tellingMore } from "./failures.js";
import type { Target } from "./liveness.js";
import { type Consistency, Level, type Receipt, RequestIdSchema } from "./proto/quorate/v1/kv_pb.js";
import { Identity } from "./request-ids.js";

const TIMEOUT_MAX_MS = 3_600_000;
/** The server's message size limit. It fits a value of the maximum size, its key and the other fields. */
export const MESSAGE_MAX_BYTES = 24 << 20;
/** The timeout of the first attempt. It doubles after each attempt that times out. */
const ATTEMPT_MS = 1000;
/** A shorter attempt would likely time out, and turn a definite rejection into an unknown outcome. */
const RETRY_MS_MIN = 50;
const BACKOFF_MS_FIRST = 5;
const BACKOFF_MS_MAX = 200;
/** The upper bound on a retry delay suggested by a server. */
export const RETRY_AFTER_MS_MAX = 2000;
const RENAMES_MAX = 2;

// With these reasons, the range has recorded a final result for the request ID that all attempts share.
const DECIDED = new Set(["COMPARE_FAILED", "ALREADY_EXISTS", "BELOW_WINDOW"]);
const NODES_TROUBLE = new Set(["NODE_STOPPING", "CLOCK_OFFSET"]);

/** Rejects timeouts that are zero or exceed the server's maximum. */
export function checkTimeout(timeout: number): number {
  if (timeout >= 1 && timeout <= TIMEOUT_MAX_MS) return timeout;
  throw invalid("timeout", `${timeout} ms; allowed: 1 to ${TIMEOUT_MAX_MS}`);
}

/** Returns a random delay of 50 to 100% of the maximum, so that clients do not retry in lockstep. */
export function jittered(longest: number): number {
  return longest * (0.5 + Math.random() / 2);
}

/** Returns the exponential backoff in milliseconds, given the number of earlier failures. */
export function backoff(failures: number): number {
  return Math.min(BACKOFF_MS_FIRST * 2 ** Math.min(failures, 16), BACKOFF_MS_MAX);
}

/** State shared by all clients that use the same connections. */
export class Known {
  readonly identity = new Identity();
  /** Keyspaces whose default level is an eventual one. */
  readonly eventualKeyspaces = new Set<string>();

  constructor(readonly endpoints: Endpoints) {}
}

/** Fields that are common to most requests. */
type Request = Message & { keyspace?: string; consistency?: Consistency; requestId?: RequestId };

/** The retry state of one request. */
export class Errand {
  /** The serialized request. */
  bytes!: Uint8Array;
  readonly #request: Request;
  readonly #isWrite: boolean;
  readonly #started: number;
  readonly #visited = new Set<number>();
  #index = 0;
  #attempts = 0;
  #timeouts = 0;
  #renames = 0;
  /** Whether an attempt may have been applied and no later response has ruled that out. */
  #maybeApplied = false;
  #told: Failure | undefined;
  /** The request ID, if it was allocated here and must be released. */
  #ownName: RequestId | undefined;

  /** A request is a write if it has a `requestId` field. */
  constructor(
    private readonly known: Known,
    private readonly method: DescMethodUnary,
    request: Message,
    private readonly timeout: number,
    private readonly clock: () => number = () => performance.now(),
  ) {
    checkTimeout(timeout);
    this.#request = request;
    this.#isWrite = "requestId" in method.input.field;
    this.#started = clock();
    this.#seal();
  }

  /** Returns the endpoint and timeout in milliseconds for the next attempt. Throws if the deadline has passed. */
  begin(): { index: number; timeout: number } {
    const left = this.#left();
    if (this.#attempts > 0 && left < RETRY_MS_MIN) throw this.#error();
    this.#index = this.#pick();
    this.#visited.add(this.#index);
    this.#attempts++;
    return { index: this.#index, timeout: Math.max(1, Math.min(left, ATTEMPT_MS * 2 ** Math.min(this.#timeouts, 16))) };
  }

  /** Returns the target of the current attempt. */
  target(): Target {
    return { index: this.#index, alternatives: this.known.endpoints.others(this.#visited), left: this.#left() };
  }

  /**
   * Records a failed attempt and returns the delay before the next one, in milliseconds. Throws the final error if the
   * request must not be retried.
   */
  failed(failure: Failure): number {
    const { endpoints } = this.known;
    const { refusal } = failure;
    const hasUntried = this.#visited.size < endpoints.count;
    const pause = this.#pauseAfter(failure, hasUntried);
    const isRenamed = pause === undefined && this.#mayRename(failure);
    if (this.#ownName !== undefined && (isRenamed || isReusedId(failure))) this.known.identity.retire(this.#ownName);
    if (pause === undefined && refusal?.effect === "none" && DECIDED.has(refusal.reason)) {
      this.#maybeApplied = false;
    } else if (!isRenamed) {
      this.#maybeApplied ||= effectOf(failure) !== "none";
    }
    if (pause !== undefined && (refusal === undefined || NODES_TROUBLE.has(refusal.reason))) {
      endpoints.rest(this.#index);
    }
    if (failure.isTimeout) this.#timeouts++;
    this.#told = tellingMore(this.#told, failure);
    if (!hasUntried) {
      this.#visited.clear();
      // All endpoints were tried, and none succeeded.
      if (isOneNodesView(this.#told)) throw this.#error(failure);
    }
    if (isRenamed) {
      this.#renames++;
      this.#told = undefined;
      this.close();
      this.#request.requestId = undefined;
      this.#seal();
      return 0;
    }
    if (pause === undefined || (pause > 0 && pause + RETRY_MS_MIN >= this.#left())) throw this.#error(failure);
    return jittered(pause);
  }

  /** Updates the shared state from a successful response. */
  answered(receipt: Receipt | undefined): void {
    this.known.endpoints.isFine(this.#index);
    if (receipt === undefined) return;
    this.known.identity.observe(receipt.revision);
    if (this.#request.consistency?.rungs.length) return;
    const { eventualKeyspaces } = this.known;
    if (receipt.level?.level === Level.EVENTUAL) eventualKeyspaces.add(this.#request.keyspace ?? "");
    else eventualKeyspaces.delete(this.#request.keyspace ?? "");
  }

  /** Returns the error for an aborted request. `failure` is the result of the interrupted attempt. */
  ended(signal: AbortSignal | undefined, failure?: Failure): QuorateError {
    if (failure !== undefined) this.#maybeApplied ||= effectOf(failure) !== "none";
    return ended(signal, this.#fate(failure));
  }

  /** Releases the request ID. No further attempts follow. */
  close(): void {
    if (this.#ownName !== undefined) this.known.identity.finish(this.#ownName);
    this.#ownName = undefined;
  }

  #left(): number {
    return this.timeout - (this.clock() - this.#started);
  }

  /** Allocates a request ID for a write that has none, and serializes the request. */
  #seal(): void {
    if (this.#isWrite && this.#request.requestId === undefined) {
      this.#ownName = this.known.identity.nameWrite();
      this.#request.requestId = create(RequestIdSchema, this.#ownName);
    }
    this.bytes = toBinary(this.method.input, this.#request);
    if (this.bytes.length > MESSAGE_MAX_BYTES) {
      this.close();
      throw invalid("request", `${this.bytes.length} bytes; allowed: ${MESSAGE_MAX_BYTES}`);
    }
  }

  /** Picks an endpoint. The eventual store has no leaders, so it prefers the node that has this client's writes. */
  #pick(): number {
    const rungs = this.#request.consistency?.rungs ?? [];
    const isEventual =
      rungs.length > 0
        ? rungs.every((rung) => rung.level === Level.EVENTUAL)
        : this.known.eventualKeyspaces.has(this.#request.keyspace ?? "");
    const { endpoints } = this.known;
    return isEventual ? endpoints.pickAtHand(this.#visited) : endpoints.pick(this.#visited);
  }

  /** Returns the retry delay in milliseconds, or undefined if retrying cannot help. */
  #pauseAfter(failure: Failure, hasUntried: boolean): number | undefined {
    const { refusal } = failure;
    if (refusal === undefined) return hasUntried ? 0 : backoff(this.#attempts - 1);
    if (!refusal.isRetryable) return hasUntried && isOneNodesView(failure) ? 0 : undefined;
    if (hasUntried && NODES_TROUBLE.has(refusal.reason)) return 0;
    // Honor the suggested delay under overload. Otherwise retry soon: a leader may be elected at any time.
    const longest = refusal.reason === "OVERLOADED" ? RETRY_AFTER_MS_MAX : BACKOFF_MS_MAX;
    return Math.max(Math.min(refusal.retryAfter ?? 0, longest), backoff(this.#attempts - 1));
  }

  /**
   * Whether the write can be retried under a new request ID: it was definitely not applied, and its ID is reused or too
   * old. Only this client can know that, because it chose the ID. `BELOW_WINDOW` with the effect `none` does not
   * qualify: it means that an outcome query closed the ID.
   */
  #mayRename(failure: Failure): boolean {
    const isTooOld = failure.refusal?.reason === "BELOW_WINDOW" && failure.refusal.effect !== "none";
    return (
      (isTooOld || isReusedId(failure)) &&
      this.#ownName !== undefined &&
      !this.#maybeApplied &&
      this.#renames < RENAMES_MAX
    );
  }

  /** Returns the combined result of all attempts. */
  #fate(last?: Failure): { effect: Effect; requestId?: RequestId; attempts: number } {
    const attempts = this.#attempts;
    if (!this.#isWrite) return { effect: "none", attempts };
    const effect = last?.refusal?.effect === "applied" ? "applied" : this.#maybeApplied ? "unknown" : "none";
    const { client, sequence, firstTried } = this.#request.requestId!;
    return { effect, requestId: { client, sequence, firstTried }, attempts };
  }

  #error(last?: Failure): QuorateError {
    const refusal = this.#told?.refusal;
    if (refusal !== undefined) return new QuorateError(refusal.message, { ...refusal, ...this.#fate(last) });
    const waited = this.clock() - this.#started;
    return noAnswer(this.#told?.problem ?? "timed out", waited, this.known.endpoints, this.#fate(last));
  }
}

/** Whether the server rejected the attempt because its request ID belongs to a different write. */
function isReusedId({ refusal }: Failure): boolean {
  return refusal?.reason === "REQUEST_ID_REUSED" && refusal.effect === "none";
}

/** Returns the error for a request that no server responded to. `waited` is in milliseconds. */
export function noAnswer(
  problem: string,
  waited: number,
  endpoints: Endpoints,
  fate: { effect?: Effect; requestId?: RequestId; attempts: number },
): QuorateError {
  const attempts = fate.attempts === 1 ? "1 attempt" : `${fate.attempts} attempts`;
  const seconds = (waited / 1000).toFixed(1);
  return new QuorateError(
    `no response within ${seconds} s in ${attempts} at ${endpoints.addresses.join(", ")}: ${problem}`,
    { ...fate, reason: "NO_ANSWER", isRetryable: true },
  );
}
