// Wakes a background task when keys may have changed. The task must also poll, because a watch can lag or fail.
import { setTimeout as pause } from "node:timers/promises";
import { jittered } from "./backoff.js";
import type { Client } from "./client.js";
import type { QuorateError } from "./errors.js";
import type { Data } from "./values.js";

/** The delays before background work is retried after a transient and a permanent error. */
export const RETRY_MS = 1000;
export const PERMANENT_RETRY_MS = 60_000;
/** The delay after an error that a restore or a new token ends. */
const RECOVERY_RETRY_MS = 4000;
export const RESERVED_PREFIX = ".quorate/";

/** Wakes one waiting task. Several calls of `set` may cause a single wakeup. */
export class Wakeup {
  #pending = new AbortController();

  readonly set = (): void => this.#pending.abort();

  /** Waits up to `timeout` milliseconds, unless `set` was called since the last wait or `signal` is aborted. */
  async wait(timeout: number, signal: AbortSignal | undefined): Promise<void> {
    if (signal?.aborted) return;
    signal?.addEventListener("abort", this.set);
    await pause(timeout, undefined, { signal: this.#pending.signal }).catch(() => {});
    signal?.removeEventListener("abort", this.set);
    this.#pending = new AbortController();
  }
}

/** Waits before background work is retried, or until `signal` is aborted. */
export async function pauseAfter(error: unknown, signal: AbortSignal): Promise<void> {
  const { isRetryable, reason } = error as QuorateError;
  // A new lease or a new watch does not have these problems.
  const isTransient = isRetryable || reason === "LEASE_NOT_FOUND" || reason === "REVISION_COLLECTED";
  const delay = ["KEYSPACE_NOT_FOUND", "UNAUTHENTICATED"].includes(reason) ? RECOVERY_RETRY_MS : PERMANENT_RETRY_MS;
  await pause(isTransient ? jittered(RETRY_MS) : delay, undefined, { signal, ref: false }).catch(() => {});
}

/** Watches a prefix or a key until `signal` is aborted or the client is closed. Never rejects. */
export async function notifyChanges(
  client: Client,
  { prefix, key }: { prefix?: Data; key?: Data },
  changed: Wakeup,
  signal: AbortSignal,
): Promise<void> {
  while (!signal.aborted) {
    try {
      const watch = await client.watch(prefix, { key, signal, perRange: true });
      changed.set(); // For changes from before the watch started.
      for await (const { entry } of watch) {
        if (key !== undefined || !Buffer.from(entry.key).toString().startsWith(RESERVED_PREFIX)) changed.set();
      }
    } catch (error) {
      if ((error as QuorateError).reason === "CLOSED") return changed.set();
      await pauseAfter(error, signal);
    }
  }
}
