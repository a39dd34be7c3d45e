// One request through all its attempts: where each goes, how long it may take, whether another one may follow, and
// what is said when none succeeds. Nothing here waits or sends.
//
// A named write may be sent any number of times, for the range knows its name; reads change nothing. The eventual
// store remembers names at one node only: there puts and deletes may be applied again, which does no harm.
import { create, type DescMethodUnary, type Message, toBinary } from "@bufbuild/protobuf";
import type { Endpoints } from "./endpoints.js";
import { type Effect, ended, invalid, QuorateError, type RequestId } from "./errors.js";
import { effectOf, type Failure, isOneNodesView, tellingMore } from "./failures.js";
import type { Target } from "./liveness.js";
import { type Consistency, Level, type Receipt, RequestIdSchema } from "./proto/quorate/v1/kv_pb.js";
import { Identity } from "./request-ids.js";

const TIMEOUT_MAX_MS = 3_600_000;
/** No server takes a larger one. A value of the greatest size fits with its key and what goes with it. */
export const MESSAGE_MAX_BYTES = 24 << 20;
/** Time of the first attempt; each that runs out of time doubles it for the next. */
const ATTEMPT_MS = 1000;
/** A shorter attempt would only be cut off, and put an unknown outcome in the place of a clear refusal. */
const RETRY_MS_MIN = 50;
const BACKOFF_MS_FIRST = 5;
const BACKOFF_MS_MAX = 200;
/** The longest pause that a server's suggestion is followed for. */
export const RETRY_AFTER_MS_MAX = 2000;
const RENAMES_MAX = 2;

// The range itself has decided on the name that all attempts carried, and remembers it.
const DECIDED = new Set(["COMPARE_FAILED", "ALREADY_EXISTS", "BELOW_WINDOW"]);
const NODES_TROUBLE = new Set(["NODE_STOPPING", "CLOCK_OFFSET"]);

/** Refuses times that are zero, or longer than servers take. */
export function checkTimeout(timeout: number): number {
  if (timeout >= 1 && timeout <= TIMEOUT_MAX_MS) return timeout;
  throw invalid("timeout", `${timeout} ms; allowed: 1 to ${TIMEOUT_MAX_MS}`);
}

/** Between half and whole, so that clients that failed together do not come back together. */
export function jittered(longest: number): number {
  return longest * (0.5 + Math.random() / 2);
}

/** The pause after so many failures before this one, milliseconds. */
export function backoff(failures: number): number {
  return Math.min(BACKOFF_MS_FIRST * 2 ** Math.min(failures, 16), BACKOFF_MS_MAX);
}

/** What a client learns by the way, shared by all that have its connections. */
export class Known {
  readonly identity = new Identity();
  /** Keyspaces whose default level is an eventual one. */
  readonly eventualKeyspaces = new Set<string>();

  constructor(readonly endpoints: Endpoints) {}
}

/** What requests have in common, as far as they have it. */
type Request = Message & { keyspace?: string; consistency?: Consistency; requestId?: RequestId };

/** A request on its way. */
export class Errand {
  /** As it is sent. */
  bytes!: Uint8Array;
  readonly #request: Request;
  readonly #isWrite: boolean;
  readonly #started: number;
  readonly #visited = new Set<number>();
  #index = 0;
  #attempts = 0;
  #timeouts = 0;
  #renames = 0;
  /** Some attempt may have been applied, and no answer has said otherwise since. */
  #maybeApplied = false;
  #told: Failure | undefined;
  /** A name that this errand has made up, and must give back. */
  #ownName: RequestId | undefined;

  /** `request` has a place for a name if it is a write. */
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

  /** The endpoint of the next attempt, and how many milliseconds it may take. Throws if time is up. */
  begin(): { index: number; timeout: number } {
    const left = this.#left();
    if (this.#attempts > 0 && left < RETRY_MS_MIN) throw this.#error();
    this.#index = this.#pick();
    this.#visited.add(this.#index);
    this.#attempts++;
    return { index: this.#index, timeout: Math.max(1, Math.min(left, ATTEMPT_MS * 2 ** Math.min(this.#timeouts, 16))) };
  }

  /** Where the current attempt goes. */
  target(): Target {
    return { index: this.#index, alternatives: this.known.endpoints.others(this.#visited), left: this.#left() };
  }

  /**
   * Takes note of a failed attempt. Returns the pause before the next one, milliseconds. Throws what went wrong if
   * there is to be none.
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
      // One node has said so, and no other knows better.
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

  /** Takes note of what an answer tells by the way. */
  answered(receipt: Receipt | undefined): void {
    this.known.endpoints.isFine(this.#index);
    if (receipt === undefined) return;
    this.known.identity.observe(receipt.revision);
    if (this.#request.consistency?.rungs.length) return;
    const { eventualKeyspaces } = this.known;
    if (receipt.level?.level === Level.EVENTUAL) eventualKeyspaces.add(this.#request.keyspace ?? "");
    else eventualKeyspaces.delete(this.#request.keyspace ?? "");
  }

  /** What is thrown where the request is given up; `failure` is that of the attempt it was in. */
  ended(signal: AbortSignal | undefined, failure?: Failure): QuorateError {
    if (failure !== undefined) this.#maybeApplied ||= effectOf(failure) !== "none";
    return ended(signal, this.#fate(failure));
  }

  /** The request is not tried any more. */
  close(): void {
    if (this.#ownName !== undefined) this.known.identity.finish(this.#ownName);
    this.#ownName = undefined;
  }

  #left(): number {
    return this.timeout - (this.clock() - this.#started);
  }

  /** Names a write that has no name, and puts the request into bytes. */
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

  /** The eventual store has no leaders: the node that has what this client wrote is the best one. */
  #pick(): number {
    const rungs = this.#request.consistency?.rungs ?? [];
    const isEventual =
      rungs.length > 0
        ? rungs.every((rung) => rung.level === Level.EVENTUAL)
        : this.known.eventualKeyspaces.has(this.#request.keyspace ?? "");
    const { endpoints } = this.known;
    return isEventual ? endpoints.pickAtHand(this.#visited) : endpoints.pick(this.#visited);
  }

  /** Milliseconds; undefined: there is no use in trying again. */
  #pauseAfter(failure: Failure, hasUntried: boolean): number | undefined {
    const { refusal } = failure;
    if (refusal === undefined) return hasUntried ? 0 : backoff(this.#attempts - 1);
    if (!refusal.isRetryable) return hasUntried && isOneNodesView(failure) ? 0 : undefined;
    if (hasUntried && NODES_TROUBLE.has(refusal.reason)) return 0;
    // Of an overload the suggestion protects the server. Else a leader may be there any moment.
    const longest = refusal.reason === "OVERLOADED" ? RETRY_AFTER_MS_MAX : BACKOFF_MS_MAX;
    return Math.max(Math.min(refusal.retryAfter ?? 0, longest), backoff(this.#attempts - 1));
  }

  /**
   * Whether the write is surely not done, and its request ID is taken or too old: only this client can know, because it
   * chose the ID. `BELOW_WINDOW` with the effect `none` is different: a query for the outcome closed the ID.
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

  /** What all attempts together may have done. */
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
    return noAnswer(this.#told?.problem ?? "time was up", waited, this.known.endpoints, this.#fate(last));
  }
}

/** Whether the server rejected the attempt because its request ID belongs to a different write. */
function isReusedId({ refusal }: Failure): boolean {
  return refusal?.reason === "REQUEST_ID_REUSED" && refusal.effect === "none";
}

/** What is thrown where no server has given an answer. `waited` is in milliseconds. */
export function noAnswer(
  problem: string,
  waited: number,
  endpoints: Endpoints,
  fate: { effect?: Effect; requestId?: RequestId; attempts: number },
): QuorateError {
  const attempts = fate.attempts === 1 ? "1 attempt" : `${fate.attempts} attempts`;
  return new QuorateError(
    `no answer within ${(waited / 1000).toFixed(1)} s in ${attempts} at ${endpoints.addresses.join(", ")}: ${problem}`,
    { ...fate, reason: "NO_ANSWER", isRetryable: true },
  );
}
