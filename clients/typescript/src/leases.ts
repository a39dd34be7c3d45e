// Leases, which keep their keys alive while they are renewed, and locks, which are built on leases.
//
// A lease alone does not guarantee mutual exclusion: a holder can be paused past its expiry, resume, and overwrite the
// next holder's writes. The protected resource must therefore check the fencing token, which is the revision that
// created the lock's key, and reject stale holders.
import { uptime } from "node:os";
import { setTimeout as pause } from "node:timers/promises";
import type { Client } from "./client.js";
import { QuorateError } from "./errors.js";
import type { Link } from "./link.js";
import { LockWaiter } from "./lock-waiter.js";
import { Lease as Service } from "./proto/quorate/v1/lease_pb.js";
import type { Operation } from "./transactions.js";
import { type Data, data, refuseKeepTtl, ttlMillis, type TtlOptions } from "./values.js";

/** A lease is renewed this many times per TTL. */
const RENEWALS_PER_TTL = 3;
/** The delay before retrying a failed keep-alive. */
const RENEW_RETRY_MS = 100;
/** The interval between checks for whether this machine was suspended. */
const SUSPEND_CHECK_MS = 1000;
/**
 * A holder reads its lock's key at this interval, because other clients can delete or overwrite it. A watch would keep
 * the process running.
 */
const LOCK_CHECK_MS = 1000;

const started = uptime() * 1000 - performance.now();
let suspended = 0;

/**
 * The clock for leases, in milliseconds. It uses the system uptime to include time spent suspended, because leases
 * expire meanwhile. Some systems report uptime in whole seconds, so a lease may count as lost up to a second early.
 */
function now(): number {
  const running = performance.now();
  suspended = Math.max(suspended, uptime() * 1000 - running - started);
  return running + suspended;
}

/** A lease that is renewed in the background. Created by `Client.lease`. It does not keep the process running. */
export class Lease {
  readonly #lost = new AbortController();
  #expiresAt: number;

  private constructor(
    private readonly link: Link,
    private readonly keyspace: string,
    /** The ID by which other processes can refer to the lease. The CLI shows it in hexadecimal. */
    readonly id: bigint,
    /** The time to live after each keep-alive, in milliseconds. */
    readonly ttlMs: number,
    requestedAt: number,
  ) {
    // Measure from before the request was sent, so that the lease is certain to be valid until then.
    this.#expiresAt = requestedAt + ttlMs;
    void this.#keepAlive(requestedAt + ttlMs / RENEWALS_PER_TTL);
  }

  /** @internal */
  static async grant(link: Link, keyspace: string, ttl: TtlOptions, signal?: AbortSignal): Promise<Lease> {
    const requestedAt = now();
    const request = { keyspace, ttlMs: ttlMillis(ttl) };
    const { id, ttlMs } = await link.run(Service.method.grant, request, { signal });
    return new Lease(link, keyspace, id, Number(ttlMs), requestedAt);
  }

  /** Aborted, with a reason, when the lease can no longer be relied on. Pass it to requests that need the lease. */
  get signal(): AbortSignal {
    if (now() >= this.#expiresAt) this.#lose("no keep-alive succeeded in time");
    return this.#lost.signal;
  }

  /** Revokes the lease and deletes its keys. Revoking a lease that has already ended succeeds. */
  async revoke(): Promise<void> {
    this.#lose("it was revoked");
    try {
      await this.link.run(Service.method.revoke, { keyspace: this.keyspace, id: this.id });
    } catch (error) {
      if ((error as QuorateError).reason !== "LEASE_NOT_FOUND") throw error;
    }
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.revoke();
  }

  #lose(why: string): void {
    if (this.#lost.signal.aborted) return;
    this.#lost.abort(new QuorateError(`the lease cannot be relied on: ${why}`, { reason: "LEASE_LOST" }));
  }

  /** Renews the lease until it is lost or revoked. */
  async #keepAlive(renewAt: number): Promise<void> {
    const options = { signal: this.#lost.signal, ref: false };
    while (!this.signal.aborted) {
      if (now() < renewAt) {
        await pause(Math.min(SUSPEND_CHECK_MS, renewAt - now()), undefined, options).catch(() => {});
        continue;
      }
      const sent = now();
      const timeout = Math.max(1, Math.min(this.#expiresAt - sent, this.link.settings.timeout));
      const request = { keyspace: this.keyspace, ids: [this.id] };
      try {
        const { kept } = await this.link.run(Service.method.renew, request, { timeout, signal: options.signal });
        const ttl = Number(kept[0].ttlMs);
        if (ttl === 0) this.#lose("it was revoked, or has expired");
        this.#expiresAt = sent + ttl;
        renewAt = sent + this.ttlMs / RENEWALS_PER_TTL;
      } catch (error) {
        if ((error as QuorateError).reason === "CLOSED") this.#lose("the client is closed");
        renewAt = now() + RENEW_RETRY_MS;
      }
    }
  }
}

export function leaseId(lease: Lease | bigint | undefined): bigint | undefined {
  return lease instanceof Lease ? lease.id : lease;
}

/** The lock is released after its time to live, 10 s by default, if this process dies. */
export interface LockOptions extends TtlOptions {
  /** Identifies the holder to readers of the lock's key. */
  value?: Data;
  /** The maximum time to wait for the lock, in milliseconds. By default there is no limit. */
  wait?: number;
  /** Aborts the wait. */
  signal?: AbortSignal;
}

/**
 * An acquired lock. Created by `Client.lock`. Its `put` and `delete` methods are fenced: they succeed only while the
 * lock is still held.
 */
export class Lock {
  readonly #lost = new AbortController();

  private constructor(
    private readonly client: Client,
    private readonly name: Uint8Array,
    private readonly lease: Lease,
    /** The fencing token, which increases with each holder. */
    readonly token: bigint,
  ) {
    lease.signal.addEventListener("abort", () => this.#lost.abort(lease.signal.reason));
    void this.#checkKey();
  }

  /** @internal */
  static async take(client: Client, name: Data, options: LockOptions): Promise<Lock> {
    const key = data(name, "name");
    const { lease, token } = await new LockWaiter(client, key, options).acquire();
    return new Lock(client, key, lease, token);
  }

  /**
   * Aborted when the lock is released or its lease is lost (reason `LEASE_LOST`), or its key is deleted or overwritten
   * (`LOCK_LOST`). The key is checked once a second.
   */
  get signal(): AbortSignal {
    if (this.lease.signal.aborted) this.#lost.abort(this.lease.signal.reason);
    return this.#lost.signal;
  }

  /** Writes a key and returns its revision. Rejects with the reason `LOCK_LOST` if the lock is no longer held. */
  async put(key: Data, value: Data, options?: { keepTtl?: never }): Promise<bigint> {
    refuseKeepTtl(options);
    return this.#write({ put: key, value });
  }

  /** Deletes a key. Rejects with the reason `LOCK_LOST` if the lock is no longer held. */
  delete(key: Data): Promise<bigint> {
    return this.#write({ delete: key });
  }

  /** Releases the lock. */
  async unlock(): Promise<void> {
    await this.lease.revoke();
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.unlock();
  }

  async #checkKey(): Promise<void> {
    const { signal } = this;
    while (!signal.aborted) {
      try {
        await pause(LOCK_CHECK_MS, undefined, { signal, ref: false });
        const { revision } = await this.client.get(this.name, { level: "linearizable", signal });
        if (revision !== this.token) this.#loseKey();
      } catch {
        // If the cluster stays unavailable, the lease is lost instead.
      }
    }
  }

  #loseKey(): void {
    this.#lost.abort(new QuorateError("the lock's key was deleted or overwritten", { reason: "LOCK_LOST" }));
  }

  async #write(operation: Operation): Promise<bigint> {
    const compare = [{ key: this.name, revision: this.token }];
    const { succeeded, revision } = await this.client.transaction({ compare, then: [operation] });
    if (succeeded) return revision;
    this.#loseKey();
    throw new QuorateError("the lock is no longer held; nothing was written", { reason: "LOCK_LOST" });
  }
}
