// Waits for a lock. A waiter holds nothing, so it outlasts outages and the end of its own lease.
import { jittered } from "./backoff.js";
import type { Client } from "./client.js";
import { QuorateError, type RequestId } from "./errors.js";
import type { Lease, LockOptions } from "./leases.js";
import { notifyChanges, RETRY_MS, Wakeup } from "./notify.js";
import { ttlMillis } from "./values.js";

const LOCK_TTL_MS_DEFAULT = 10_000;
/** A waiter is notified when the lock is released, but also polls at this interval. */
export const LOCK_POLL_MS = 2000;
/** The delay after a first error. It doubles up to RETRY_MS. */
const RETRY_MS_FIRST = 50;
/** Permanent errors that concern only one lease, or the write of the key under it. */
const NEEDS_NEW_LEASE = new Set(["LEASE_LOST", "LEASE_NOT_FOUND", "BELOW_WINDOW", "REQUEST_ID_REUSED"]);

/** A lock's key, created under a lease that is still valid. */
interface Acquired {
  lease: Lease;
  /** The key's revision. */
  token: bigint;
}

/** One wait for a lock. */
export class LockWaiter {
  readonly #ttlMs: number;
  #lease: Lease | undefined;
  /** The write under this lease that may have created the key. Resending it returns its result. */
  #unresolved: RequestId | undefined;

  constructor(
    private readonly client: Client,
    private readonly key: Uint8Array,
    private readonly options: LockOptions,
  ) {
    this.#ttlMs = Number(ttlMillis(options)) || LOCK_TTL_MS_DEFAULT;
  }

  /** Waits until the key is created. When the wait expires, rejects with `LOCK_TAKEN` or the last try's error. */
  async acquire(): Promise<Acquired> {
    const { wait = Infinity, signal } = this.options;
    const until = performance.now() + wait;
    const [changed, ended] = [new Wakeup(), new AbortController()];
    let notifying: Promise<void> | undefined;
    let failures = 0;
    try {
      for (;;) {
        let delay = LOCK_POLL_MS;
        try {
          const acquired = await this.#try();
          if (acquired !== undefined) return acquired;
          failures = 0;
        } catch (error) {
          const { reason, isRetryable } = error as QuorateError;
          if (!(isRetryable || NEEDS_NEW_LEASE.has(reason)) || performance.now() >= until) throw error;
          if (!isRetryable) this.#dropLease();
          delay = Math.min(RETRY_MS_FIRST * 2 ** failures++, RETRY_MS);
        }
        const left = until - performance.now();
        if (left <= 0 && failures === 0) {
          const message = `failed to acquire the lock within ${wait} ms`;
          throw new QuorateError(message, { reason: "LOCK_TAKEN", isRetryable: true });
        }
        notifying ??= notifyChanges(this.client, { key: this.key }, changed, ended.signal);
        await changed.wait(Math.max(0, Math.min(left, jittered(delay))), signal);
      }
    } catch (error) {
      // Report the original error. If revoking fails, the lease expires later.
      await this.#lease?.revoke().catch(() => {});
      throw error;
    } finally {
      ended.abort();
    }
  }

  /** Tries to create the key. Returns undefined if it belongs to another holder. */
  async #try(): Promise<Acquired | undefined> {
    const { client, key } = this;
    const { value = "", signal } = this.options;
    if (this.#lease?.signal.aborted) this.#dropLease();
    const lease = (this.#lease ??= await client.lease({ ttlMs: this.#ttlMs }, { signal }));
    const requestId = this.#unresolved;
    const { succeeded, revision } = await client
      .compareAndSet(key, value, { absent: true, lease, requestId, signal })
      .catch((error: QuorateError) => {
        if (error.effect !== "none") this.#unresolved ??= error.requestId;
        throw error;
      });
    let isHeld = succeeded;
    // A replayed result can be old: the key may have been deleted since.
    if (succeeded && requestId !== undefined) {
      isHeld = (await client.get(key, { level: "linearizable", signal })).revision === revision;
    }
    this.#unresolved = undefined;
    if (!isHeld) return undefined;
    lease.signal.throwIfAborted();
    return { lease, token: revision };
  }

  /** Abandons the lease. Revoking it, or else its expiry, deletes a key that was created under it. */
  #dropLease(): void {
    this.#lease?.revoke().catch(() => {});
    this.#lease = this.#unresolved = undefined;
  }
}
