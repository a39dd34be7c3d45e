// Retry policy: the endpoint and hedge delay of each attempt, whether to retry, and which error to report. This module
// does no I/O.
//
// Reads are always safe to retry, and so are writes with a request ID, because the range deduplicates them. The
// eventual store deduplicates only per node, so a retry states its age, and the server keeps newer values.
// An increment that may have been received is never retried.
import { create, type DescMethodUnary, isMessage, type Message, toBinary } from "@bufbuild/protobuf";
import { backoff, BACKOFF_MS_MAX, jittered, RETRY_MS_MIN } from "./backoff.js";
import { hasIncrements } from "./changes.js";
import { Detours } from "./detours.js";
import type { Endpoints } from "./endpoints.js";
import { type Effect, abortError, invalid, QuorateError, type RequestId } from "./errors.js";
import { clusterTimeOf, effectOf, type Failure, isNodeSpecific, isOverdue, moreInformative } from "./failures.js";
import type { Target } from "./liveness.js";
import {
  type Change,
  ClientClock,
  type Consistency,
  Level,
  type Receipt,
  RequestIdSchema,
  type Rung,
  TxnRequestSchema,
} from "./proto/quorate/v1/kv_pb.js";
import { Identity } from "./request-ids.js";
import { type Kept, RetryBudget, RetryGate } from "./retry-budget.js";
import { type Destination, Router } from "./routing.js";

const TIMEOUT_MAX_MS = 3_600_000;
/** The server's message size limit. It fits a value of the maximum size, its key and the other fields. */
export const MESSAGE_MAX_BYTES = 24 << 20;
/**
 * The time after which the first attempt is hedged with another. It doubles after each hedge, timeout or OVERLOADED
 * error. An attempt itself lasts until the request's deadline.
 */
const ATTEMPT_MS = 1000;
/** The upper bound on a retry delay suggested by a server. */
export const RETRY_AFTER_MS_MAX = 2000;
const ID_CHANGES_MAX = 2;

// With these reasons, the range has recorded a final result for the request ID that all attempts share.
const DECIDED = new Set(["COMPARE_FAILED", "ALREADY_EXISTS", "BELOW_WINDOW"]);
const NODE_FAULTS = new Set(["NODE_STOPPING", "CLOCK_OFFSET"]);

/** Rejects timeouts that are zero or exceed the server's maximum. */
export function checkTimeout(timeout: number): number {
  if (timeout >= 1 && timeout <= TIMEOUT_MAX_MS) return timeout;
  throw invalid("timeout", `${timeout} ms; allowed: 1 to ${TIMEOUT_MAX_MS}`);
}

/** State shared by all clients that use the same connections. */
export class SharedState {
  readonly identity = new Identity();
  /** Keyspaces whose default level is an eventual one. */
  readonly eventualKeyspaces = new Set<string>();
  readonly router: Router;
  readonly budget: RetryBudget;
  readonly detours = new Detours();

  constructor(readonly endpoints: Endpoints) {
    this.router = new Router(endpoints);
    this.budget = new RetryBudget(endpoints.count);
  }

  /** Records that the endpoint's process is running. */
  noteResponse(index: number): void {
    this.endpoints.noteResponse(index);
    this.budget.respondedAt[index] = performance.now();
  }

  /** Avoids an endpoint temporarily, and stops using it as the detour. */
  markFailed(index: number): void {
    this.endpoints.markFailed(index);
    this.detours.drop(index);
  }
}

/** Fields that are common to most requests. */
type Request = Message & { keyspace?: string; consistency?: Consistency; requestId?: RequestId; change?: Change };

/** The retry state of one request. */
export class RetryState {
  /** The serialized request. */
  bytes!: Uint8Array;
  /** Whether the request may be sent again after an attempt with an unknown effect. */
  readonly isIdempotent: boolean;
  readonly #request: Request;
  readonly #isWrite: boolean;
  readonly #started: number;
  readonly #visited = new Set<number>();
  readonly #gate: RetryGate;
  #to!: Destination;
  #attempts = 0;
  #timeouts = 0;
  #idChanges = 0;
  /** The moment that the request ID's `firstTried` stands for. */
  #firstTriedAt: number;
  /** The number of attempts before the write's time was corrected, or 0. */
  #correctedAfter = 0;
  /** Whether an attempt may have been applied and no later response has ruled that out. */
  #maybeApplied = false;
  /** Whether such an attempt has ended. Otherwise all are stalled, and their responses can still rule that out. */
  #hasUncertainFailure = false;
  /** The number of stalled attempts in flight. */
  #stalled = 0;
  /** Whether the deadline leaves no time for another attempt. */
  #isExhausted = false;
  #bestFailure: Failure | undefined;
  /** The request ID, if it was allocated here and must be released. */
  #ownId: RequestId | undefined;

  constructor(
    private readonly shared: SharedState,
    private readonly method: DescMethodUnary,
    request: Message,
    private readonly timeout: number,
    private readonly clock: () => number = () => performance.now(),
  ) {
    checkTimeout(timeout);
    this.#request = request;
    this.#gate = new RetryGate(shared.budget, request);
    this.#isWrite = "requestId" in method.input.field && !isReadOnlyTransaction(request);
    this.isIdempotent = !hasIncrements(this.#request.change);
    this.#started = this.#firstTriedAt = clock();
    const { consistency } = this.#request;
    if (!this.#isWrite && timeout > ATTEMPT_MS && consistency !== undefined && consistency.rungs.length > 1) {
      this.#request.consistency = { ...consistency, rungs: withSharedTime(consistency.rungs) };
    }
    this.#serialize();
  }

  /** Returns the endpoint and hedge delay in milliseconds for the next attempt. Throws after the deadline. */
  begin(): { index: number; timeout: number } {
    const left = this.#left();
    // Neither the first attempt nor the corrected one needs a minimum of time.
    if (this.#isExhausted || (this.#attempts > this.#correctedAfter && left < RETRY_MS_MIN)) throw this.#error();
    const isEventual = this.shared.eventualKeyspaces.has(this.#request.keyspace ?? "");
    this.#to = this.shared.router.pick(this.#request, isEventual, this.#visited);
    const detour = this.shared.detours.around(this.#to.index, this.#visited);
    if (detour !== undefined && this.shared.router.isEligible(detour, this.#to)) {
      this.#to.avoided = this.#to.index;
      this.#to.index = detour;
    }
    const { index } = this.#to;
    this.#visited.add(index);
    this.#attempts++;
    if (this.#isWrite && this.#attempts > 1) this.#serialize();
    // No attempt can follow one that times out.
    const limit = this.isIdempotent ? ATTEMPT_MS * 2 ** Math.min(this.#timeouts, 16) : left;
    const timeout = Math.max(1, Math.min(left, limit));
    this.#gate.begin(index, timeout, this.clock());
    return { index, timeout };
  }

  /** Where the current attempt goes. */
  get destination(): Destination {
    return this.#to;
  }

  /** Returns the target of the current attempt. */
  target(): Target {
    return { index: this.#to.index, alternatives: this.shared.endpoints.others(this.#visited), left: this.#left() };
  }

  /** Records a failed attempt in the retry budget. `failed` must follow. */
  assess(failure: Failure): Kept {
    const { endpoints } = this.shared;
    if (failure.rejection !== undefined) endpoints.noteResponse(this.#to.index);
    return this.#gate.failed(failure, this.#visited.size < endpoints.count, this.clock());
  }

  /**
   * Returns the milliseconds to wait before calling this again, or 0 if `begin` may follow. A request has at most as
   * many attempts in flight as there are endpoints, or two, because they may share one slow link.
   */
  budgetDelay(): number {
    if (this.#stalled > 0) {
      const isFull = this.#stalled >= Math.max(2, this.shared.endpoints.count);
      if (isFull || this.#isExhausted || this.#left() < RETRY_MS_MIN) return RETRY_MS_MIN;
    }
    return this.#gate.delay(this.#left(), this.clock());
  }

  /**
   * Records a failed attempt and returns the delay before the next one, in milliseconds. Throws the final error if the
   * request must not be retried.
   */
  failed(failure: Failure, kept?: Kept): number {
    if (this.#correctTime(failure)) return 0;
    if (failure.isStalled) this.#stalled++;
    else this.#hasUncertainFailure ||= effectOf(failure) !== "none";
    const { endpoints } = this.shared;
    const { rejection } = failure;
    const hasUntried = this.#visited.size < endpoints.count;
    const delay = this.#retryDelay(failure, hasUntried);
    const needsNewId = delay === undefined && this.#canReassignId(failure);
    if (this.#ownId !== undefined && (needsNewId || isReusedId(failure))) this.shared.identity.retire(this.#ownId);
    if (delay === undefined && isDecided(failure)) {
      this.#maybeApplied = false;
    } else if (!needsNewId) {
      this.#maybeApplied ||= effectOf(failure) !== "none";
    }
    if (delay !== undefined && !kept?.route) {
      const isNodeFault = rejection === undefined ? !isOverdue(failure) : NODE_FAULTS.has(rejection.reason);
      this.shared.router.failed(this.#to, isNodeFault);
      if (isNodeFault) this.shared.markFailed(this.#to.index);
    }
    // An eventual request that runs out of time reports the replicas that it lacks.
    // An overloaded node queues only the writes that have time to wait.
    const needsMoreTime = rejection?.reason === "HOLDERS_MISSING" || rejection?.reason === "OVERLOADED";
    if (failure.isTimeout || needsMoreTime) this.#timeouts++;
    this.#bestFailure = moreInformative(this.#bestFailure, failure);
    if (!hasUntried) {
      this.#visited.clear();
      // All endpoints were tried, and none succeeded.
      if (isNodeSpecific(this.#bestFailure)) throw this.#error(failure);
    }
    if (needsNewId) {
      this.#idChanges++;
      this.#bestFailure = undefined;
      this.close();
      this.#request.requestId = undefined;
      this.#serialize();
      return 0;
    }
    if (this.#maybeApplied && !this.isIdempotent) throw this.#error(failure);
    // A hedge may be unable to tell the outcome of the attempt that is still in flight.
    if (delay === undefined && effectOf(failure) !== "unknown") throw this.#error(failure);
    if (delay !== undefined && (delay === 0 || delay + RETRY_MS_MIN < this.#left())) return jittered(delay);
    if (this.#stalled === 0) throw this.#error(failure);
    this.#isExhausted = true;
    return 0;
  }

  /**
   * Records that a stalled attempt has failed. Throws the final error if no retry can change that. `isSending` tells
   * whether an attempt is in flight that has not stalled.
   */
  failedLate(failure: Failure, isSending: boolean): void {
    this.#stalled--;
    this.#hasUncertainFailure ||= effectOf(failure) !== "none";
    this.#maybeApplied = this.#hasUncertainFailure || this.#stalled > 0;
    this.#bestFailure = moreInformative(this.#bestFailure, failure);
    if (failure.rejection === undefined || failure.rejection.isRetryable || isNodeSpecific(failure)) return;
    if (this.#ownId !== undefined && isReusedId(failure)) this.shared.identity.retire(this.#ownId);
    this.#maybeApplied = (this.#maybeApplied || isSending) && !isDecided(failure);
    throw this.#error(failure);
  }

  /** Returns to a stalled attempt that has succeeded. `succeeded` must follow. */
  resume(to: Destination): void {
    this.#to = to;
    this.#gate.resume(to.index);
  }

  /** Updates the shared state from a successful response. Returns its destination if routes should be refreshed. */
  succeeded(receipt: Receipt | undefined): Destination | undefined {
    this.shared.endpoints.markHealthy(this.#to.index);
    this.#gate.succeeded(receipt, this.clock());
    if (receipt === undefined) return undefined;
    this.shared.identity.observe(receipt.revision);
    if (!this.#request.consistency?.rungs.length) {
      const { eventualKeyspaces } = this.shared;
      if (receipt.level?.level === Level.EVENTUAL) eventualKeyspaces.add(this.#request.keyspace ?? "");
      else eventualKeyspaces.delete(this.#request.keyspace ?? "");
    }
    return this.shared.router.succeeded(this.#to, receipt) ? this.#to : undefined;
  }

  /** Returns the error for an aborted request. `failure` is the result of the interrupted attempt. */
  abortError(signal: AbortSignal | undefined, failure?: Failure): QuorateError {
    if (failure !== undefined) this.#maybeApplied ||= effectOf(failure) !== "none";
    return abortError(signal, this.#outcome(failure));
  }

  /** Releases the request ID. No further attempts follow. */
  close(): void {
    if (this.#ownId !== undefined) this.shared.identity.finish(this.#ownId);
    this.#ownId = undefined;
  }

  #left(): number {
    return this.timeout - (this.clock() - this.#started);
  }

  /** Adopts the cluster's time after CLOCK_SKEW. Returns whether to resend the write at once. */
  #correctTime(failure: Failure): boolean {
    const clusterTimeUs = clusterTimeOf(failure);
    if (clusterTimeUs === undefined || this.#ownId === undefined || this.#correctedAfter > 0) return false;
    this.shared.identity.setClusterTime(clusterTimeUs);
    if (this.#left() <= 0) return false;
    const now = this.clock();
    if (!this.#maybeApplied) this.#firstTriedAt = now;
    const ageUs = Math.ceil((now - this.#firstTriedAt) * 1000);
    this.#ownId = { ...this.#ownId, firstTried: BigInt(Math.max(0, clusterTimeUs - ageUs)) };
    this.#correctedAfter = this.#attempts;
    this.#serialize();
    this.#visited.delete(this.#to.index); // The endpoint is not at fault.
    return true;
  }

  /** The age of a write that may have been applied, in microseconds, and zero for any other write. */
  #retryAge(firstTried: bigint): bigint {
    if (this.#ownId !== undefined && !this.#maybeApplied) return 0n;
    const sinceFirstCall = this.#ownId === undefined ? this.shared.identity.clusterTimeUs() - Number(firstTried) : 0;
    return BigInt(Math.ceil(Math.max(1, (this.clock() - this.#firstTriedAt) * 1000, sinceFirstCall)));
  }

  /** Allocates a request ID for a write that has none, and serializes the request. */
  #serialize(): void {
    if (this.#isWrite && this.#request.requestId === undefined) {
      this.#ownId = this.shared.identity.allocate();
    }
    const id = this.#ownId ?? this.#request.requestId;
    if (id !== undefined) {
      const { client, sequence, firstTried } = id;
      const retryAgeUs = this.#retryAge(firstTried);
      const ownClock = this.#correctedAfter > 0 ? ClientClock.CORRECTED : ClientClock.ESTIMATED;
      const clock = this.#ownId === undefined ? ClientClock.UNSPECIFIED : ownClock;
      this.#request.requestId = create(RequestIdSchema, { client, sequence, firstTried, retryAgeUs, clock });
    }
    this.bytes = toBinary(this.method.input, this.#request);
    if (this.bytes.length > MESSAGE_MAX_BYTES) {
      this.close();
      throw invalid("request", `${this.bytes.length} bytes; allowed: ${MESSAGE_MAX_BYTES}`);
    }
  }

  /** Returns the retry delay in milliseconds, or undefined if retrying cannot help. */
  #retryDelay(failure: Failure, hasUntried: boolean): number | undefined {
    const { rejection } = failure;
    if (rejection === undefined) return hasUntried ? 0 : backoff(this.#attempts - 1);
    if (!rejection.isRetryable) return hasUntried && isNodeSpecific(failure) ? 0 : undefined;
    if (hasUntried && NODE_FAULTS.has(rejection.reason)) return 0;
    // Honor the suggested delay under overload. Otherwise retry soon: a leader may be elected at any time.
    const maxDelay = rejection.reason === "OVERLOADED" ? RETRY_AFTER_MS_MAX : BACKOFF_MS_MAX;
    return Math.max(Math.min(rejection.retryAfter ?? 0, maxDelay), backoff(this.#attempts - 1));
  }

  /**
   * Whether the write can be retried under a new request ID: it was definitely not applied, and its ID is reused or too
   * old. Only this client can know that, because it chose the ID. `BELOW_WINDOW` with the effect `none` does not
   * qualify: it means that an outcome query closed the ID.
   */
  #canReassignId(failure: Failure): boolean {
    const isTooOld = failure.rejection?.reason === "BELOW_WINDOW" && failure.rejection.effect !== "none";
    return (
      ((isTooOld && this.isIdempotent) || isReusedId(failure)) &&
      this.#ownId !== undefined &&
      !this.#maybeApplied &&
      this.#idChanges < ID_CHANGES_MAX
    );
  }

  /** Returns the combined result of all attempts. */
  #outcome(last?: Failure): { effect: Effect; requestId?: RequestId; attempts: number } {
    const attempts = this.#attempts;
    if (!this.#isWrite) return { effect: "none", attempts };
    const effect = last?.rejection?.effect === "applied" ? "applied" : this.#maybeApplied ? "unknown" : "none";
    const { client, sequence, firstTried } = this.#request.requestId!;
    return { effect, requestId: { client, sequence, firstTried }, attempts };
  }

  #error(last?: Failure): QuorateError {
    const rejection = this.#bestFailure?.rejection;
    if (rejection !== undefined) return new QuorateError(rejection.message, { ...rejection, ...this.#outcome(last) });
    const waited = this.clock() - this.#started;
    return noResponse(this.#bestFailure?.problem ?? "timed out", waited, this.shared.endpoints, this.#outcome(last));
  }
}

/**
 * Gives each rung of a read that has no budget, except the last, half of what is left of the first hedge delay. The
 * server would share the whole timeout, and fall back late.
 */
function withSharedTime(rungs: readonly Rung[]): Rung[] {
  let share = ATTEMPT_MS;
  return rungs.map((rung, at) =>
    rung.budgetMs || at === rungs.length - 1 ? rung : { ...rung, budgetMs: (share >>= 1) },
  );
}

/** Whether no attempt of the request was or will be applied. */
function isDecided({ rejection }: Failure): boolean {
  return rejection?.effect === "none" && DECIDED.has(rejection.reason);
}

function isReadOnlyTransaction(request: Message): boolean {
  if (!isMessage(request, TxnRequestSchema)) return false;
  return [...request.then, ...request.otherwise].every(({ operation }) => operation.case === "get");
}

/** Whether the server rejected the attempt because its request ID belongs to a different write. */
function isReusedId({ rejection }: Failure): boolean {
  return rejection?.reason === "REQUEST_ID_REUSED" && rejection.effect === "none";
}

/** Returns the error for a request that no server responded to. `waited` is in milliseconds. */
export function noResponse(
  problem: string,
  waited: number,
  endpoints: Endpoints,
  outcome: { effect?: Effect; requestId?: RequestId; attempts: number },
): QuorateError {
  const attempts = outcome.attempts === 1 ? "1 attempt" : `${outcome.attempts} attempts`;
  const seconds = (waited / 1000).toFixed(1);
  return new QuorateError(
    `no response within ${seconds} s in ${attempts} at ${endpoints.addresses.join(", ")}: ${problem}`,
    { ...outcome, reason: "NO_ANSWER", isRetryable: true },
  );
}
