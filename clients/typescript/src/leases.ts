// Leases, which keep their keys alive while they are renewed, and locks, which are built on leases.
//
// A lease alone does not guarantee mutual exclusion: a holder can be paused past its expiry, resume, and overwrite the
// next holder's writes. The protected resource must therefore check the fencing token, which is the revision that
// created the lock's key, and reject stale holders.
import { uptime } from "node:os";
import { setTimeout as pause } from "node:timers/promises";
import type { MessageInitShape } from "@bufbuild/protobuf";
import { jittered } from "./attempts.js";
import type { Client } from "./client.js";
import { QuorateError } from "./errors.js";
import type { Link } from "./link.js";
import { Kv, type OperationSchema } from "./proto/quorate/v1/kv_pb.js";
import { Lease as Service } from "./proto/quorate/v1/lease_pb.js";
import { type Data, data, ttlMillis } from "./values.js";
import type { Watch } from "./watch.js";

/** A lease is renewed this many times per TTL. */
const RENEWALS_PER_TTL = 3;
/** The delay before retrying a failed keep-alive. */
const RENEW_RETRY_MS = 100;
/** The interval between checks for whether this machine was suspended. */
const SUSPEND_CHECK_MS = 1000;
const LOCK_TTL_MS_DEFAULT = 10_000;
/** A waiter is notified when the lock is released, but also polls at this interval. */
const LOCK_POLL_MS = 2000;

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
    readonly ttl: number,
    requestedAt: number,
  ) {
    // Measure from before the request was sent, so that the lease is certain to be valid until then.
    this.#expiresAt = requestedAt + ttl;
    void this.#keepAlive(requestedAt + ttl / RENEWALS_PER_TTL);
  }

  /** @internal */
  static async grant(link: Link, keyspace: string, ttl: number, signal?: AbortSignal): Promise<Lease> {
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
        renewAt = sent + this.ttl / RENEWALS_PER_TTL;
      } catch (error) {
        if ((error as QuorateError).reason === "CLOSED") this.#lose("the client is closed");
        renewAt = now() + RENEW_RETRY_MS;
      }
    }
  }
}

export interface LockOptions {
  /** Identifies the holder to readers of the lock's key. */
  value?: Data;
  /** The time in milliseconds after which the lock is released if this process dies. Defaults to 10,000. */
  ttl?: number;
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
  private constructor(
    private readonly link: Link,
    private readonly keyspace: string,
    private readonly name: Uint8Array,
    private readonly lease: Lease,
    /** The fencing token, which increases with each holder. */
    readonly token: bigint,
  ) {}

  /** @internal */
  static async take(client: Client, link: Link, name: Data, options: LockOptions): Promise<Lock> {
    const { value = "", ttl = LOCK_TTL_MS_DEFAULT, wait = Infinity, signal } = options;
    const key = data(name, "name");
    const until = performance.now() + wait;
    const lease = await client.lease(ttl, { signal });
    let watch: Watch | undefined;
    let nextEvent: Promise<void> | undefined;
    try {
      for (;;) {
        const swapped = await client.compareAndSet(key, value, { absent: true, lease, signal });
        if (swapped.succeeded) return new Lock(link, client.keyspaceName, key, lease, swapped.revision);
        const left = until - performance.now();
        if (left <= 0) {
          const message = `failed to acquire the lock within ${wait} ms`;
          throw new QuorateError(message, { reason: "LOCK_TAKEN", isRetryable: true });
        }
        // The lock may have been released before the watch started, so retry immediately.
        if (watch === undefined) {
          watch = await client.watch("", { key, signal });
          continue;
        }
        nextEvent ??= watch.next().then(() => {
          nextEvent = undefined;
        });
        await Promise.race([nextEvent, pause(Math.min(left, jittered(LOCK_POLL_MS)), undefined, { ref: false })]);
      }
    } catch (error) {
      // Report the original error. If revoking fails, the lease expires later.
      await lease.revoke().catch(() => {});
      throw error;
    } finally {
      watch?.close();
    }
  }

  /** Aborted when the lock can no longer be relied on. */
  get signal(): AbortSignal {
    return this.lease.signal;
  }

  /** Writes a key and returns its revision. Rejects with the reason `LOCK_LOST` if the lock is no longer held. */
  put(key: Data, value: Data): Promise<bigint> {
    return this.#write({ case: "put", value: { key: data(key, "key"), value: data(value, "value") } });
  }

  /** Deletes a key. Rejects with the reason `LOCK_LOST` if the lock is no longer held. */
  delete(key: Data): Promise<bigint> {
    return this.#write({ case: "delete", value: { key: data(key, "key") } });
  }

  /** Releases the lock. */
  async unlock(): Promise<void> {
    await this.lease.revoke();
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.unlock();
  }

  async #write(operation: MessageInitShape<typeof OperationSchema>["operation"]): Promise<bigint> {
    const { succeeded, revision } = await this.link.run(Kv.method.txn, {
      keyspace: this.keyspace,
      compare: [{ key: this.name, expect: { state: { case: "revision", value: this.token } } }],
      then: [{ operation }],
    });
    if (succeeded) return revision;
    throw new QuorateError("the lock is no longer held; nothing was written", { reason: "LOCK_LOST" });
  }
}
