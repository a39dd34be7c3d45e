// Reads the version of a configuration that one instance should run (docs/internals/config-protocol.md).
import { randomBytes } from "node:crypto";
import { hostname } from "node:os";
import type { Client } from "../client.js";
import { invalid, type QuorateError } from "../errors.js";
import { PERMANENT_RETRY_MS, RESERVED_PREFIX } from "../notify.js";
import type { Got } from "../responses.js";

export const CONFIG_MAX_BYTES = 64 << 20;
const HOST_MAX_CHARS = 91;
const UNSAFE_IN_NAME = /[^A-Za-z0-9._-]/gu;
const level = "linearizable";

/** Identifies a version in an instance's report. */
export interface Progress {
  step: number;
  /** The rollout that has selected the instance, or 0. */
  rollout: number;
  round: number;
}

/** The result of one read. */
export interface Version {
  values: Map<string, Uint8Array>;
  /** In milliseconds since the Unix epoch. */
  readAt: number;
  /** Undefined if the values are from the copy, or the user may not read the metadata. */
  progress?: Progress;
}

export class Reader {
  readonly prefix: string;
  readonly dir: string;
  readonly rolloutKey: string;
  readonly instance: string;
  #deniedUntil = 0;

  constructor(
    readonly client: Client,
    prefix: string,
  ) {
    if (typeof prefix !== "string" || prefix.startsWith("/") || `${prefix}/`.startsWith(RESERVED_PREFIX)) {
      throw invalid("prefix", `must be a string that does not start with \`/\` or \`${RESERVED_PREFIX}\``);
    }
    const stem = prefix.replace(/\/+$/, "");
    const escape = (character: string) => Buffer.from(character).toString("hex").toUpperCase().replace(/../g, "%$&");
    const host = hostname().replace(UNSAFE_IN_NAME, "-").slice(0, HOST_MAX_CHARS);
    this.prefix = stem && `${stem}/`;
    this.dir = `${RESERVED_PREFIX}config/prefix/${stem.replace(UNSAFE_IN_NAME, escape) || "%"}/`;
    this.rolloutKey = `${this.dir}rollout`;
    this.instance = `${host}-${randomBytes(4).toString("hex")}`;
  }

  async read(signal: AbortSignal | undefined): Promise<Version> {
    for (;;) {
      const readAt = Date.now();
      const { progress, revision } = await this.#readProgress(signal);
      const version = { values: await this.#scan(this.prefix, signal), readAt, progress };
      if (!progress?.rollout) return version;
      for (const [key, value] of await this.#scan(`${this.dir}staged/${progress.rollout}/`, signal)) {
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
      const { id, round, selected } = (parse(rollout) ?? {}) as Record<string, unknown>;
      const isSelected = Array.isArray(selected) && selected.includes(this.instance);
      const progress = { step: integer(parse(head)), rollout: isSelected ? integer(id) : 0, round: integer(round) };
      return { progress, revision: rollout.revision };
    } catch (error) {
      if ((error as QuorateError).reason !== "PERMISSION_DENIED") throw error;
      this.#deniedUntil = performance.now() + PERMANENT_RETRY_MS;
      return {};
    }
  }

  async #scan(prefix: string, signal: AbortSignal | undefined): Promise<Map<string, Uint8Array>> {
    const values = new Map<string, Uint8Array>();
    let size = 0;
    for await (const { key, value } of this.client.scan(prefix, { level, signal })) {
      const name = Buffer.from(key).toString().slice(prefix.length);
      if (name === "" || (prefix === "" && name.startsWith(RESERVED_PREFIX))) continue;
      size += key.length + value.length;
      if (size > CONFIG_MAX_BYTES)
        throw invalid("prefix", `holds more than ${CONFIG_MAX_BYTES} bytes; use a longer prefix`);
      values.set(name, value);
    }
    return values;
  }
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
