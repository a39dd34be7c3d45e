// Live configuration: delivers each version of a prefix to the program.
import { setTimeout as pause } from "node:timers/promises";
import { isDeepStrictEqual } from "node:util";
import type { Client } from "../client.js";
import { invalid, QuorateError } from "../errors.js";
import type { Link } from "../link.js";
import { notifyChanges, RETRY_MS, Wakeup } from "../notify.js";
import { text } from "../values.js";
import { Copy } from "./copy.js";
import { Layers } from "./layers.js";
import { AWAITS_RESTORE, Reader, type Version, WAITING } from "./reader.js";
import { Reporter } from "./reporter.js";

/** The interval between reads while no watch reports a change. */
const REFRESH_MS = 4000;
/** The delay between an event and the next read, so that one read covers a burst of changes. */
const DEBOUNCE_MS = 50;
const CACHE_MAX_AGE_MS_DEFAULT = 86_400_000;
/** The interval at which the warning about an unchanged problem is repeated. */
const WARNING_MS = 60_000;
const REJECTED = "the program rejected the values";
/** The errors at startup that the copy must not hide. */
const FATAL_REASONS = ["PERMISSION_DENIED", "FIELD_INVALID", "ABORTED", "CLOSED"];

/**
 * One immutable version of a configuration. Names are relative to the prefix, such as `db/host`. Logging it shows no
 * values, because they may be secrets.
 */
export class ConfigValues {
  readonly #values: ReadonlyMap<string, Uint8Array>;

  /** @internal */
  constructor(values: ReadonlyMap<string, Uint8Array>) {
    this.#values = values;
  }

  /** The sorted names. */
  get names(): string[] {
    return [...this.#values.keys()].sort();
  }

  /** Returns a copy of a value, or undefined if it is missing. */
  bytes(name: string): Uint8Array | undefined {
    return this.#values.get(name)?.slice();
  }

  /** Returns a value as text, or undefined if it is missing. Throws a TypeError if it is not UTF-8. */
  text(name: string): string | undefined {
    const value = this.#values.get(name);
    return value && text(value);
  }
}

export interface LiveConfigOptions {
  /**
   * Called with the first version before `liveConfig` resolves, and then with each new one, never concurrently. If it
   * throws or rejects, the previous values stay, the instance is unhealthy, and the call is retried within 4 s.
   */
  onChange?: (values: ConfigValues) => unknown;
  /** Sub-prefixes to merge, such as `["base", "env/prod"]`. Each name takes its value from the last layer that has it. */
  layers?: readonly string[];
  /**
   * The directory of the last-known-good copy, which is used at startup if the cluster has no values that work.
   * Defaults to QUORATE_CACHE, then to no copy. The copy holds secrets in plaintext.
   */
  cacheDir?: string;
  /** The maximum age of a usable copy, in milliseconds. Defaults to 24 hours. */
  cacheMaxAge?: number;
  /** Receives warnings, such as that the values are no longer up to date. Defaults to `console.warn`. */
  onWarning?: (warning: string) => void;
  /** Aborts the first read, which waits for a pending restore unless there is a copy. */
  signal?: AbortSignal;
}

/**
 * A configuration that is kept current in the background. Created by `Client.liveConfig`. It keeps its values while the
 * cluster is unavailable or awaits a restore, and keeps the process running until it or its client is closed.
 */
export class LiveConfig {
  readonly #reader: Reader;
  readonly #layers: Layers;
  readonly #reporter: Reporter;
  readonly #copy: Copy | undefined;
  readonly #onChange: LiveConfigOptions["onChange"];
  readonly #onWarning: (warning: string) => void;
  readonly #closed = new AbortController();
  #reporting: Promise<void> | undefined;
  #saving: Promise<void> | undefined;
  #values = new ConfigValues(new Map());
  /** Undefined until a delivery succeeds. A failed one may have changed the program's state in part. */
  #delivered: Version["values"] | undefined;
  #readAt = 0;
  #isCached = false;
  #error: unknown;
  /** The kind of problem that was last logged, and when. */
  #warned: { kind: string; at: number } | undefined;

  private constructor(reader: Reader, endpoints: readonly string[], options: LiveConfigOptions) {
    const { cacheDir = process.env.QUORATE_CACHE, cacheMaxAge = CACHE_MAX_AGE_MS_DEFAULT } = options;
    if (!(cacheMaxAge > 0)) throw invalid("cacheMaxAge", `${cacheMaxAge} ms; allowed: more than 0`);
    this.#reader = reader;
    this.#layers = new Layers(options.layers ?? []);
    this.#reporter = new Reporter(this.#layers.reportFields());
    this.#copy = cacheDir ? new Copy(cacheDir, cacheMaxAge, endpoints, reader) : undefined;
    this.#onChange = options.onChange;
    this.#onWarning = options.onWarning ?? console.warn;
  }

  /** @internal */
  static async open(client: Client, link: Link, prefix: string, options: LiveConfigOptions): Promise<LiveConfig> {
    const reader = new Reader(client, link, prefix);
    const config = new LiveConfig(reader, link.settings.endpoints, options);
    const copy = config.#copy;
    const saved = await copy
      ?.load()
      .then((version) => copy.checkAge((reader.applied = version)))
      .catch((problem: Error) => problem);
    const hasCopy = saved !== undefined && !(saved instanceof Error);
    await config.#firstRefresh(hasCopy, options.signal).catch((error: unknown) => config.#startFromCopy(saved, error));
    if (config.values.names.length === 0) {
      config.#warn("empty", "the prefix is empty; check the prefix, the keyspace and the endpoints");
    }
    void config.#follow(link);
    return config;
  }

  /** The latest version that the program accepted. Keep it in a variable to read related names. */
  get values(): ConfigValues {
    return this.#values;
  }

  /** Whether the values are from the last-known-good copy, and the cluster has not confirmed them yet. */
  get isCached(): boolean {
    return this.#isCached;
  }

  /** The milliseconds since the values were last known to match the cluster. */
  get age(): number {
    return Math.max(0, Date.now() - this.#readAt);
  }

  /** Why the last refresh failed to read, deliver or save the values, or undefined. */
  get error(): unknown {
    return this.#error;
  }

  /** The name of this instance in `quorate config status`. */
  get instance(): string {
    return this.#reader.instance;
  }

  /**
   * Reports that the current values do not work, which rolls back a rollout that delivered them. It lasts until
   * `reportHealthy` or the next version. The first 200 characters of `detail` are stored and displayed, so it must not
   * contain secrets.
   */
  reportFailure(detail: string): void {
    this.#reporter.setFailure(detail || "the program reported a failure");
  }

  /** Withdraws `reportFailure`. A rollout that has reached this instance still fails. */
  reportHealthy(): void {
    this.#reporter.setFailure("");
  }

  /**
   * Stops following the prefix, and removes the instance's report. The values remain readable. A rollout then continues
   * without this instance, as it does after an exit with code 0. Any other exit counts as a crash.
   */
  async close(): Promise<void> {
    this.#closed.abort();
    await Promise.allSettled([this.#reporting, this.#saving]);
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.close();
  }

  /** Without a copy, waits while a restore is in progress, or other instances wait for one. */
  async #firstRefresh(hasCopy: boolean, signal: AbortSignal | undefined): Promise<void> {
    for (let isWaiting = false; ; isWaiting = true) {
      try {
        return await this.#refresh(signal);
      } catch (error) {
        if (hasCopy || signal?.aborted || !(error instanceof QuorateError && error.isRetryable)) throw error;
        if (!isWaiting && !("restoring" in error.metadata)) throw error;
      }
      this.#warn("restore", WAITING);
      await pause(RETRY_MS);
    }
  }

  async #startFromCopy(saved: Version | Error | undefined, error: unknown): Promise<void> {
    if (saved instanceof Error && error instanceof QuorateError && error.isRetryable) {
      throw new QuorateError(`${error.message}; no usable last-known-good copy: ${saved.message}`, error);
    }
    if (saved === undefined || saved instanceof Error) throw error;
    const values = this.#layers.merge(saved.values);
    const applied = this.#layers.merge(this.#reader.applied.values);
    const isAlternative = values.size > 0 && !isDeepStrictEqual(values, applied);
    if (error instanceof QuorateError ? FATAL_REASONS.includes(error.reason) : !isAlternative) throw error;
    await this.#deliver(saved);
    this.#isCached = true;
    this.#recordOutdated(error);
  }

  async #follow(link: Link): Promise<void> {
    const { client, prefix, dir, rolloutKey } = this.#reader;
    const { signal } = this.#closed;
    const changed = new Wakeup();
    void notifyChanges(client, { prefix }, changed, signal);
    void notifyChanges(client, { key: rolloutKey }, changed, signal);
    this.#reporting = this.#reporter.run(client, link.settings, `${dir}instance/${this.instance}`, signal);
    while (!signal.aborted) {
      await changed.wait(REFRESH_MS, signal);
      await pause(DEBOUNCE_MS);
      try {
        await this.#refresh(signal);
      } catch (error) {
        if (!signal.aborted) this.#recordOutdated(error);
      }
    }
  }

  /** Reads, delivers, reports and saves a version. Rejects with the error of the read or of `onChange`. */
  async #refresh(signal: AbortSignal | undefined): Promise<void> {
    const version = await this.#reader.read(signal).catch((error: QuorateError) => {
      if (error.reason === "CLOSED") this.#closed.abort();
      if (error.reason === "KEYSPACE_REPLACED") {
        this.#reporter.setProgress({ step: 0, rollout: 0, round: 0 }, AWAITS_RESTORE);
      }
      throw error;
    });
    if (this.#closed.signal.aborted) return;
    try {
      await this.#deliver(version);
    } finally {
      if (version.progress) this.#reporter.setProgress(version.progress, this.#delivered ? "" : REJECTED);
    }
    this.#isCached = false;
    this.#saving = version.progress?.rollout ? undefined : this.#copy?.save(version);
    this.#error = await this.#saving?.catch((error: unknown) => error);
    if (this.#error instanceof Error) this.#warn("save", `failed to save the copy: ${this.#error.message}`);
    else this.#warned = undefined;
  }

  #recordOutdated(error: unknown): void {
    this.#error = error;
    // The error of `onChange` may quote a secret.
    const [kind, cause] = error instanceof QuorateError ? [error.reason, error.message] : ["rejected", REJECTED];
    this.#warn(kind, `no longer up to date; keeping the last values that worked: ${cause}`);
  }

  #warn(kind: string, warning: string): void {
    if (kind === this.#warned?.kind && performance.now() - this.#warned.at < WARNING_MS) return;
    this.#warned = { kind, at: performance.now() };
    this.#onWarning(`configuration \`${this.#reader.prefix}\`: ${warning}`);
  }

  async #deliver(version: Version): Promise<void> {
    for (const layer of this.#layers.newlyEmpty(version.values)) {
      this.#warn(`layer ${layer}`, `the layer "${layer}" has no keys; check its name`);
    }
    const merged = this.#layers.merge(version.values);
    if (!isDeepStrictEqual(merged, this.#delivered)) {
      const values = new ConfigValues(merged);
      this.#delivered = undefined;
      this.reportHealthy();
      await this.#onChange?.(values);
      this.#delivered = merged;
      this.#values = values;
    }
    this.#readAt = version.readAt;
  }
}
