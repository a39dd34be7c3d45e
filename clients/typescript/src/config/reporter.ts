// Stores an instance's version and health under a lease.
import type { Client } from "../client.js";
import type { Lease } from "../leases.js";
import { pauseAfter, RETRY_MS, Wakeup } from "../notify.js";
import type { Settings } from "../options.js";
import { reportAtExit } from "./exit.js";
import type { Progress } from "./reader.js";

const REPORT_TTL_MS = 10_000;
/** The last report of an instance that stops during a rollout lasts this long, so that a new driver sees it. */
const STOPPED_TTL_MS = 60_000;
const DETAIL_MAX_CHARS = 200;

export class Reporter {
  readonly #changed = new Wakeup();
  #progress: Progress | undefined;
  // The causes of bad health, and the one that is reported. Empty means none.
  #rejection = "";
  #failure = "";
  #detail = "";

  constructor(private readonly constantFields: object) {}

  /** Records the version that was read, and why the program does not run it, if so. */
  setProgress(progress: Progress, rejection: string): void {
    if (this.#progress?.rollout !== progress.rollout) this.#detail = "";
    this.#progress = progress;
    this.#rejection = rejection;
    this.#update();
  }

  setFailure(detail: string): void {
    // Encoding replaces half of a surrogate pair, which would make the report invalid JSON for the cluster.
    this.#failure = Buffer.from(detail.slice(0, DETAIL_MAX_CHARS)).toString();
    this.#update();
  }

  /** Keeps the report in `key` current until `signal` is aborted, and then removes it. Never rejects. */
  async run(client: Client, { source, timeout }: Settings, key: string, signal: AbortSignal): Promise<void> {
    const target = { keyspace: client.keyspaceName, key, ttlMs: STOPPED_TTL_MS, timeout };
    const cancelExitReport = reportAtExit(() =>
      this.#progress?.isRollingOut ? { ...target, source: source(), value: this.#report(true) } : undefined,
    );
    let lease: Lease | undefined;
    let stored: string | undefined;
    while (!signal.aborted) {
      if (lease?.signal.aborted) lease = stored = undefined;
      const report = this.#report(false);
      if (this.#progress === undefined || report === stored) {
        await this.#changed.wait(RETRY_MS, signal);
        continue;
      }
      try {
        lease ??= await client.lease({ ttlMs: REPORT_TTL_MS }, { signal });
        // Without the signal: an aborted write could overwrite the last report.
        await client.put(key, report, { lease, level: "linearizable" });
        stored = report;
      } catch (error) {
        stored = undefined;
        await pauseAfter(error, signal);
      }
    }
    // The rollout would take a missing report for a crash.
    if (lease !== undefined && this.#progress?.isRollingOut) {
      const announced = client.put(key, this.#report(true), { ttlMs: STOPPED_TTL_MS, level: "linearizable" });
      // After the client was closed, only the exit can still announce it.
      await announced.then(cancelExitReport, () => {});
    } else {
      cancelExitReport();
    }
    // If this fails, the report expires with the lease.
    await lease?.revoke().catch(() => {});
  }

  #report(stopped: boolean): string {
    const { step, rollout, round } = this.#progress ?? {};
    const health = { healthy: !this.#detail, detail: this.#detail, stopped };
    return JSON.stringify({ step, rollout, round, ...health, ...this.constantFields });
  }

  #update(): void {
    // A failure lasts for the whole rollout, so that the cluster cannot miss it.
    if (!(this.#detail && this.#progress?.rollout)) this.#detail = this.#failure || this.#rejection;
    this.#changed.set();
  }
}
