// The retry budget, and the distinction between a slow node and a failed one. The caller passes the time, in
// milliseconds.
//
// The budget is a token bucket, as in gRPC's retry throttling, with two differences: a retry waits for a token instead
// of failing, and gets it back unless it fails from load again.
import { isMessage, type Message } from "@bufbuild/protobuf";
import { backoff, jittered, RETRY_MS_MIN } from "./backoff.js";
import { isDegraded } from "./detours.js";
import { type Failure, isOverdue } from "./failures.js";
import {
  CompareAndSetRequestSchema,
  Copies,
  LeaseGrantRequestSchema,
  LeaseKeepAliveRequestSchema,
  LeaseRevokeRequestSchema,
  Level,
  type Receipt,
} from "./proto/quorate/v1/kv_pb.js";

const TOKENS_MAX = 10;
/** The bucket gains one token in this time. Tokens are counted in that unit. */
const TOKEN_MS = 200;
/** It also gains one from this many successful requests. */
const SUCCESSES_PER_TOKEN = 10;

const LEASE_REQUESTS = [LeaseGrantRequestSchema, LeaseKeepAliveRequestSchema, LeaseRevokeRequestSchema];

/** A client's tokens, and the recent activity of its endpoints. */
export class RetryBudget {
  readonly respondedAt: number[];
  /** When each last served a request that an isolated node could not have served. */
  readonly servedAt: number[];
  #fullAt = -Infinity;

  constructor(endpoints: number) {
    this.respondedAt = Array<number>(endpoints).fill(-Infinity);
    this.servedAt = [...this.respondedAt];
  }

  /** Whether the endpoint has been silent while another one has responded. */
  isDown(index: number, since: number): boolean {
    return this.respondedAt[index] < since && this.respondedAt.some((time) => time >= since);
  }

  /** Returns false if the bucket is empty. */
  takeToken(now: number): boolean {
    const fullAt = Math.max(this.#fullAt, now) + TOKEN_MS;
    if (fullAt > now + TOKENS_MAX * TOKEN_MS) return false;
    this.#fullAt = fullAt;
    return true;
  }

  /** Adds to the bucket. Any excess is lost. */
  deposit(amountMs: number): void {
    this.#fullAt -= amountMs;
  }
}

/** What a failed attempt leaves in place because its node is only slow. */
export interface Kept {
  /** The endpoint is not avoided, and its routes are not forgotten. */
  route: boolean;
  connection: boolean;
}

/** One request's use of the budget. */
export class RetryGate {
  #attempt = { index: 0, timeout: 0, began: 0 };
  /** Activity since this time shows that the endpoint was running during the failed attempt. */
  #since = 0;
  #needsToken = false;
  #hasToken = false;
  /** How often the next retry has been delayed. */
  #delays = 0;

  constructor(
    private readonly budget: RetryBudget,
    private readonly request: Message,
  ) {}

  /** Records the start of an attempt. */
  begin(index: number, timeout: number, now: number): void {
    this.#attempt = { index, timeout, began: now };
  }

  /** Returns to an earlier attempt, which has responded first. Its hedge gets no refund. */
  resume(index: number): void {
    this.#attempt = { ...this.#attempt, index };
    this.#hasToken = false;
  }

  /** Records that the attempt succeeded. */
  succeeded(receipt: Receipt | undefined, now: number): void {
    const { index } = this.#attempt;
    this.budget.respondedAt[index] = now;
    if (receipt !== undefined && isReplicated(receipt)) this.budget.servedAt[index] = now;
    this.budget.deposit((this.#hasToken ? TOKEN_MS : 0) + TOKEN_MS / SUCCESSES_PER_TOKEN);
  }

  /** Records that the attempt failed. */
  failed(failure: Failure, hasUntried: boolean, now: number): Kept {
    const { budget } = this;
    const { index, timeout, began } = this.#attempt;
    // Responses at the start of the attempt may have been sent before the node failed.
    this.#since = began + (now - began) / 4;
    const hasRunOut = now - began >= timeout / 2;
    const isServing = budget.servedAt[index] >= this.#since;
    const reason = failure.rejection?.reason;
    if (reason !== undefined) budget.respondedAt[index] = now;
    let kept: Kept | undefined;
    if (reason === "OVERLOADED") {
      kept = { route: true, connection: true };
    } else if (isOverdue(failure) || reason === "TIMED_OUT" || (reason === "HOLDERS_MISSING" && hasRunOut)) {
      // An isolated node times out too. As a last resort, a new connection may reach another.
      kept = { route: isServing, connection: isServing || hasUntried };
    } else if (failure.isTimeout && failure.isSent && hasRunOut && !failure.isFrozen) {
      kept = { route: isServing, connection: budget.respondedAt[index] >= this.#since };
    }
    if (this.#hasToken && kept === undefined) budget.deposit(TOKEN_MS);
    this.#needsToken = kept !== undefined && !isExempt(this.request);
    this.#hasToken = false;
    this.#delays = 0;
    return kept ?? { route: false, connection: false };
  }

  /** Returns how long to wait before calling this again. At 0 the retry may be sent, if the time left allows it. */
  delay(left: number, now: number): number {
    if (!this.#needsToken) return 0;
    // No retry can follow, but the budget must not end a request before its timeout.
    if (left < RETRY_MS_MIN) return this.#delays > 0 ? Math.max(0, left) : 0;
    if (this.budget.isDown(this.#attempt.index, this.#since)) return 0;
    if (!this.budget.takeToken(now)) return Math.min(jittered(backoff(this.#delays++)), left);
    this.#needsToken = false;
    this.#hasToken = true;
    return 0;
  }
}

/** Requests that keep a lease, or take or release a lock, never wait for the budget. */
function isExempt(request: Message): boolean {
  if (isMessage(request, CompareAndSetRequestSchema)) return request.lease !== 0n;
  return LEASE_REQUESTS.some(({ typeName }) => typeName === request.$typeName);
}

/** Whether the response needed a majority of the replicas. */
function isReplicated(receipt: Receipt): boolean {
  const { level, copies } = receipt.level ?? {};
  return (level === Level.LINEARIZABLE || copies === Copies.QUORUM || copies === Copies.ALL) && !isDegraded(receipt);
}
