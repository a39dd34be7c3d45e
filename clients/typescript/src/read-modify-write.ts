// Reads all values of a key, merges them, and writes the result with their lifetime. At `linearizable`, this is a
// compare-and-set loop. At other levels, the write carries the read's causal context.
import { setTimeout as pause } from "node:timers/promises";
import { checkTimeout } from "./attempts.js";
import { backoff, jittered, RETRY_MS_MIN } from "./backoff.js";
import type { CompareAndSetOptions, PutOptions } from "./client.js";
import { QuorateError } from "./errors.js";
import { parseLadder } from "./levels.js";
import { type GetResponse, Level } from "./proto/quorate/v1/kv_pb.js";
import { Got, type Swapped, type Written } from "./responses.js";
import { type Data, ttlMillis } from "./values.js";

/** The parts of a level that are meant for the write. */
const WRITE_SUFFIXES = /,strict|,memory/g;

/** Computes a key's new value from all of its values: none if it does not exist, several after concurrent writes. */
export type Merge = (values: Uint8Array[]) => Data | Promise<Data>;

/** The options of a put. The timeout covers the whole call. */
export type ReadModifyWriteOptions = Omit<PutOptions, "context" | "keepTtl" | "requestId">;

/** The requests that the algorithm needs. `expiresAt` is in microseconds since the epoch; 0: never. */
export interface Store {
  read(level: string | undefined, timeout: number): Promise<GetResponse>;
  put(value: Data, options: PutOptions, expiresAt: bigint | undefined): Promise<Written>;
  compareAndSet(value: Data, options: CompareAndSetOptions, expiresAt: bigint | undefined): Promise<Swapped>;
}

/** Implements `Client.readModifyWrite`. */
export async function readModifyWrite(
  store: Store,
  merge: Merge,
  options: ReadModifyWriteOptions & { timeout: number },
): Promise<Written> {
  const { level, timeout, signal, fence, lease } = options;
  const ttlMs = Number(ttlMillis(options)) || undefined;
  const deadline = performance.now() + checkTimeout(timeout);
  const left = () => Math.max(1, Math.min(timeout, deadline - performance.now()));
  for (let conflicts = 0; ; conflicts++) {
    const startedAt = performance.now();
    const response = await store.read(level?.replace(WRITE_SUFFIXES, ""), left());
    const got = new Got(response);
    const value = await merge(got.values);
    if (performance.now() >= deadline) throw notWritten("TIMED_OUT", `the read and merge took over ${timeout} ms`);
    const expiresAt = ttlMs || lease !== undefined ? undefined : lastExpiry(response);
    const write = { level, ttlMs, lease: lease ?? response.lease, fence, signal, timeout: left() };
    if (!isAtomic(response, level)) return store.put(value, { ...write, context: got.receipt.context }, expiresAt);

    const expected = response.found ? { revision: got.revision } : { absent: true as const };
    const swapping = store.compareAndSet(value, { ...write, ...expected, replaceSiblings: true }, expiresAt);
    const swapped = await swapping.catch((error: QuorateError) => {
      // The key's lease has ended in another range, and its value is about to be removed.
      if (lease !== undefined || error.reason !== "LEASE_NOT_FOUND" || error.effect !== "none") throw error;
    });
    if (swapped?.succeeded) return { revision: swapped.revision, dot: "", receipt: swapped.receipt };
    const delay = jittered(backoff(conflicts));
    // A write that runs out of time would have an unknown effect.
    if (delay + (performance.now() - startedAt) + RETRY_MS_MIN >= left()) {
      throw notWritten("COMPARE_FAILED", `the key kept changing for ${timeout} ms`);
    }
    // If the signal interrupts the delay, the next read reports it.
    await pause(delay, undefined, { signal }).catch(() => {});
  }
}

/** Whether the merge is a compare-and-set: the level is `linearizable`, without a weaker one to fall back to. */
function isAtomic({ receipt }: GetResponse, level: string | undefined): boolean {
  if (receipt?.level?.level === Level.EVENTUAL) return false;
  // Only a strong keyspace returns no context.
  if (level === undefined || !receipt?.context.length) return true;
  return parseLadder(level).every((rung) => rung.level === Level.LINEARIZABLE);
}

/** When the last value of a read expires; 0 if one is permanent. Undefined if there are no values. */
function lastExpiry({ entry, siblings }: GetResponse): bigint | undefined {
  if (entry === undefined) return undefined;
  const expiries = [entry, ...siblings].map((item) => item.expiresAt);
  return expiries.includes(0n) ? 0n : expiries.reduce((last, at) => (at > last ? at : last));
}

function notWritten(reason: string, problem: string): QuorateError {
  return new QuorateError(`failed to write the merged value: ${problem}; nothing was written`, {
    reason,
    isRetryable: true,
  });
}
