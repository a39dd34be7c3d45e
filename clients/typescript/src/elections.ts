// Leader elections. As with `quorate elect`, the leader is the holder of a lock.
import { create } from "@bufbuild/protobuf";
import type { Client } from "./client.js";
import type { QuorateError } from "./errors.js";
import type { Lock, LockOptions } from "./leases.js";
import { LOCK_POLL_MS } from "./lock-waiter.js";
import { notifyChanges, Wakeup } from "./notify.js";
import { KeyValueSchema } from "./proto/quorate/v1/kv_pb.js";
import { Entry } from "./responses.js";
import type { Data } from "./values.js";

/** An election. Created by `Client.election`. */
export class Election {
  /** @internal */
  constructor(
    private readonly client: Client,
    private readonly key: Uint8Array,
  ) {}

  /**
   * Waits until this candidate, identified by `value`, is elected. It leads while it holds the returned lock, and
   * resigns by unlocking it. It waits and fails as `Client.lock` does.
   */
  campaign(value: Data, options: Omit<LockOptions, "value"> = {}): Promise<Lock> {
    return this.client.lock(this.key, { ...options, value });
  }

  /** Returns the leader's entry, whose revision is its fencing token, or undefined if there is no leader. */
  async leader({ signal }: { signal?: AbortSignal } = {}): Promise<Entry | undefined> {
    const { value, revision } = await this.client.get(this.key, { level: "linearizable", signal });
    return value && new Entry(create(KeyValueSchema, { key: this.key, value, revision }));
  }

  /**
   * Yields the result of `leader` now and whenever it changes. Brief terms may be skipped. It waits while the cluster
   * is unavailable, and rejects only with errors that are not retryable, such as `ABORTED`.
   */
  async *observe({ signal }: { signal?: AbortSignal } = {}): AsyncGenerator<Entry | undefined, void, void> {
    const [changed, ended] = [new Wakeup(), new AbortController()];
    void notifyChanges(this.client, { key: this.key }, changed, ended.signal);
    try {
      for (let last: bigint | undefined = -1n; ; await changed.wait(LOCK_POLL_MS, signal)) {
        try {
          const leader = await this.leader({ signal });
          if (leader?.revision !== last) yield leader;
          last = leader?.revision;
        } catch (error) {
          if (!(error as QuorateError).isRetryable) throw error;
        }
      }
    } finally {
      ended.abort();
    }
  }
}
