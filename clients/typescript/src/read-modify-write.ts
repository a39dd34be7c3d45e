// Reads all values of a key, merges them, and writes the result. In keyspaces with siblings, the write carries the
// read's causal context. Strong keyspaces have no contexts, and use a compare-and-set loop.
import { setTimeout as pause } from "node:timers/promises";
import { backoff, checkTimeout, jittered, RETRY_MS_MIN } from "./attempts.js";
import type { Client, PutOptions } from "./client.js";
import { QuorateError } from "./errors.js";
import type { GetResponse } from "./proto/quorate/v1/kv_pb.js";
import { Got, type Written } from "./responses.js";
import { type Data, ttlMillis } from "./values.js";

/** The parts of a level that are meant for the write. */
const WRITE_SUFFIXES = /,strict|,memory/g;

/** Computes a key's new value from all of its values: none if it does not exist, several after concurrent writes. */
export type Merge = (values: Uint8Array[]) => Data | Promise<Data>;

/** The options of a put. The timeout covers the whole call. */
export type ReadModifyWriteOptions = Omit<PutOptions, "context" | "keepTtl" | "requestId" | "ttl">;

/** The requests that the algorithm needs. */
interface Store extends Pick<Client, "put" | "compareAndSet"> {
  read(level: string, timeout: number): Promise<GetResponse>;
}

/** Implements `Client.readModifyWrite`. */
export async function readModifyWrite(
  store: Store,
  key: Uint8Array,
  merge: Merge,
  options: ReadModifyWriteOptions & { timeout: number },
): Promise<Written> {
  const { timeout, signal, fence, lease } = options;
  const givenTtlMs = Number(ttlMillis(options));
  const deadline = performance.now() + checkTimeout(timeout);
  const left = () => Math.max(1, Math.min(timeout, deadline - performance.now()));
  let level = options.level ?? "eventual:quorum";
  for (let conflicts = 0; ; conflicts++) {
    const startedAt = performance.now();
    const response = await store.read(level.replace(WRITE_SUFFIXES, ""), left()).catch((error: QuorateError) => {
      if (options.level !== undefined || error.reason !== "LEVEL_NOT_SERVED") throw error;
      level = "linearizable";
      return store.read(level, left());
    });
    const got = new Got(response);
    const value = await merge(got.values);
    if (performance.now() >= deadline) throw notWritten("TIMED_OUT", `the read and merge took over ${timeout} ms`);
    const ttlMs = givenTtlMs || (lease === undefined ? remainingTtlMs(response) : undefined);
    const write = { level, ttlMs, lease, fence, signal, timeout: left() };
    const { context } = got.receipt;
    if (context.length > 0) return store.put(key, value, { ...write, context });

    const expected = response.found ? { revision: got.revision } : { absent: true as const };
    const { succeeded, revision, receipt } = await store.compareAndSet(key, value, { ...write, ...expected });
    if (succeeded) return { revision, dot: "", receipt };
    const delay = jittered(backoff(conflicts));
    // A write that runs out of time would have an unknown effect.
    if (delay + (performance.now() - startedAt) + RETRY_MS_MIN >= left()) {
      throw notWritten("COMPARE_FAILED", `the key kept changing for ${timeout} ms`);
    }
    // If the signal interrupts the delay, the next read reports it.
    await pause(delay, undefined, { signal }).catch(() => {});
  }
}

/** The time until the last value of a read expires. Undefined if there are no values, or one is permanent. */
function remainingTtlMs({ found, entry, siblings, readAt }: GetResponse): number | undefined {
  const expiriesUs = [entry, ...siblings].map((item) => Number(item?.expiresAt ?? 0n));
  if (!found || expiriesUs.includes(0)) return undefined;
  // Servers before 0.5.0 do not report the time of the read.
  const nowUs = Number(readAt) || Date.now() * 1000;
  return Math.max(1, (Math.max(...expiriesUs) - nowUs) / 1000);
}

function notWritten(reason: string, problem: string): QuorateError {
  return new QuorateError(`failed to write the merged value: ${problem}; nothing was written`, {
    reason,
    isRetryable: true,
  });
}
