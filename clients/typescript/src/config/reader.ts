// Reads the version of a configuration that one instance should run (docs/internals/config-protocol.md).
import { randomBytes } from "node:crypto";
import { hostname } from "node:os";
import type { Client } from "../client.js";
import { invalid, QuorateError } from "../errors.js";
import type { Link } from "../link.js";
import { PERMANENT_RETRY_MS, RESERVED_PREFIX } from "../notify.js";
import { Kv, Level, type ScanResponse } from "../proto/quorate/v1/kv_pb.js";
import type { Got } from "../responses.js";

export const CONFIG_MAX_BYTES = 64 << 20;
export const AWAITS_RESTORE = "waiting for a restore or a new version";
export const WAITING = "the prefix is empty until its keyspace is restored; waiting for that, or for a new version";
const HOST_MAX_CHARS = 91;
const UNSAFE_IN_NAME = /[^A-Za-z0-9._-]/gu;
const level = "linearizable";
const REPLACED =
  "the cluster or keyspace was replaced, and lacks this configuration; " +
  "run `quorate backup restore`, or `quorate config apply` without stages";

/** The values under a prefix, and the last page of their scan. */
interface Scanned {
  values: Map<string, Uint8Array>;
  page: ScanResponse;
}

/** Identifies a version in an instance's report. */
export interface Progress {
  step: number;
  /** The rollout that has selected the instance, or 0. */
  rollout: number;
  round: number;
  /** Whether a rollout is running, with or without this instance. */
  isRollingOut?: boolean;
}

/** The result of one read. */
export interface Version {
  values: Map<string, Uint8Array>;
  /** In milliseconds since the Unix epoch. */
  readAt: number;
  /** Identifies the keyspace; 0 if it is unknown. */
  incarnation: bigint;
  /** Undefined if the values are from the copy, or the user may not read the metadata. */
  progress?: Progress;
}

export class Reader {
  readonly prefix: string;
  readonly dir: string;
  readonly rolloutKey: string;
  readonly instance: string;
  /** The applied values that were last read, from the cluster or from the copy. */
  applied: Version = { values: new Map(), readAt: 0, incarnation: 0n };
  #deniedUntil = 0;

  constructor(
    readonly client: Client,
    private readonly link: Link,
    prefix: string,
  ) {
    if (typeof prefix !== "string" || prefix.startsWith("/") || `${prefix}/`.startsWith(RESERVED_PREFIX)) {
      throw invalid("prefix", `must be a string that does not start with \`/\` or \`${RESERVED_PREFIX}\``);
    }
    const stem = prefix.replace(/\/+$/, "");
    const host = hostname().replace(UNSAFE_IN_NAME, "-").slice(0, HOST_MAX_CHARS);
    this.prefix = stem && `${stem}/`;
    this.dir = metadataDir(stem);
    this.rolloutKey = `${this.dir}rollout`;
    this.instance = `${host}-${randomBytes(4).toString("hex")}`;
  }

  async read(signal: AbortSignal | undefined): Promise<Version> {
    for (;;) {
      const readAt = Date.now();
      const { progress, revision } = await this.#readProgress(signal);
      const { values, page } = await this.#scan(this.prefix, signal);
      if (values.size === 0 && this.applied.readAt === 0 && (await this.#isRestoreAwaited(page, signal))) {
        const metadata = { restoring: this.client.keyspaceName };
        throw new QuorateError(WAITING, { reason: "KEYSPACE_REPLACED", isRetryable: true, metadata });
      }
      if (await this.#isIncomplete({ values, page }, signal)) {
        throw new QuorateError(REPLACED, { reason: "KEYSPACE_REPLACED", isRetryable: true });
      }
      this.applied = { values, readAt, progress, incarnation: page.keyspaceIncarnation };
      if (!progress?.rollout) return this.applied;
      const version = { ...this.applied, values: new Map(values) };
      for (const [key, value] of (await this.#scan(`${this.dir}staged/${progress.rollout}/`, signal)).values) {
        if (key.startsWith("put/")) version.values.set(key.slice("put/".length), value);
        if (key.startsWith("delete/")) version.values.delete(key.slice("delete/".length));
      }
      // The staged keys of a rollout that has ended meanwhile may be incomplete.
      if ((await this.client.get(this.rolloutKey, { level, signal })).revision === revision) return version;
    }
  }

  /** Also returns the revision of the rollout's record. */
  async #readProgress(signal: AbortSignal | undefined): Promise<{ progress?: Progress; revision?: bigint }> {
    if (performance.now() < this.#deniedUntil) return {};
    try {
      const rollout = await this.client.get(this.rolloutKey, { level, signal });
      const head = await this.client.get(`${this.dir}head`, { level, signal });
      const { id, round, selected, state } = (parse(rollout) ?? {}) as Record<string, unknown>;
      const isSelected = Array.isArray(selected) && selected.includes(this.instance);
      const progress = { step: integer(parse(head)), rollout: isSelected ? integer(id) : 0, round: integer(round) };
      const isRollingOut = state === "checking" || state === "updating" || state === "baking";
      return { progress: { ...progress, isRollingOut }, revision: rollout.revision };
    } catch (error) {
      if ((error as QuorateError).reason !== "PERMISSION_DENIED") throw error;
      this.#deniedUntil = performance.now() + PERMANENT_RETRY_MS;
      return {};
    }
  }

  /** Whether another instance has kept its values from a lost keyspace, or a restore followed the empty scan. */
  async #isRestoreAwaited(empty: ScanResponse, signal: AbortSignal | undefined): Promise<boolean> {
    try {
      const { values, page } = await this.#scan(`${this.dir}instance/`, signal);
      const isAwaited = [...values.values()].some((report) => Buffer.from(report).includes(AWAITS_RESTORE));
      return isAwaited || (page.isRestored && !empty.isRestored);
    } catch (error) {
      if ((error as QuorateError).reason !== "PERMISSION_DENIED") throw error;
      return false;
    }
  }

  /** Whether another keyspace lacks a known name, and neither a restore nor a step explains that. */
  async #isIncomplete({ values, page }: Scanned, signal: AbortSignal | undefined): Promise<boolean> {
    const known = this.applied;
    if (page.keyspaceIncarnation === known.incarnation || known.values.size === 0) return false;
    if (values.size === 0 || known.incarnation === 0n || page.isRestored) return values.size === 0;
    const hasStep = new Map<string, boolean>();
    for (const name of known.values.keys()) {
      if (values.has(name)) continue;
      let stem = this.prefix + name;
      do {
        if (stem === "") return true;
        stem = stem.slice(0, Math.max(0, stem.lastIndexOf("/")));
        if (!hasStep.has(stem)) hasStep.set(stem, await this.#hasStep(stem, page.atRevision, signal));
      } while (!hasStep.get(stem));
    }
    return false;
  }

  /** Whether a bundle has a step, and a scan at `revision` is not older than it. */
  async #hasStep(stem: string, revision: bigint, signal: AbortSignal | undefined): Promise<boolean> {
    try {
      const head = await this.client.get(`${metadataDir(stem)}head`, { level, signal });
      return head.revision > 0n && head.revision <= revision;
    } catch (error) {
      if ((error as QuorateError).reason !== "PERMISSION_DENIED") throw error;
      return false;
    }
  }

  async #scan(prefix: string, signal: AbortSignal | undefined): Promise<Scanned> {
    const values = new Map<string, Uint8Array>();
    const keyspace = this.client.keyspaceName;
    let pageToken: Uint8Array = new Uint8Array();
    let size = 0;
    for (;;) {
      const consistency = { rungs: [{ level: Level.LINEARIZABLE }] };
      const request = { keyspace, prefix: Buffer.from(prefix), pageToken, consistency };
      const page: ScanResponse = await this.link.run(Kv.method.scan, request, { signal });
      for (const { key, value } of page.entries) {
        const name = Buffer.from(key).toString().slice(prefix.length);
        if (name === "" || (prefix === "" && name.startsWith(RESERVED_PREFIX))) continue;
        size += key.length + value.length;
        values.set(name, value);
      }
      if (size > CONFIG_MAX_BYTES)
        throw invalid("prefix", `holds more than ${CONFIG_MAX_BYTES} bytes; use a longer prefix`);
      pageToken = page.nextPageToken;
      if (pageToken.length === 0) return { values, page };
    }
  }
}

/** `stem` is a prefix without its last `/`. */
function metadataDir(stem: string): string {
  const escape = (character: string) => Buffer.from(character).toString("hex").toUpperCase().replace(/../g, "%$&");
  return `${RESERVED_PREFIX}config/prefix/${stem.replace(UNSAFE_IN_NAME, escape) || "%"}/`;
}

/** A record that cannot be parsed counts as absent, so that it does not block the committed values. */
function parse(record: Got): unknown {
  try {
    return JSON.parse(record.text ?? "null");
  } catch {
    return undefined;
  }
}

function integer(value: unknown): number {
  return Number.isSafeInteger(value) ? (value as number) : 0;
}
