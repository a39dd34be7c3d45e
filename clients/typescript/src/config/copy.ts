// The last-known-good copy of a configuration.
//
// The file holds a SHA-256 checksum of its identity and body, and then the body: a ScanResponse whose `atRevision` is
// the time when the values last matched the cluster, in microseconds since the Unix epoch.
import { createHash, randomUUID } from "node:crypto";
import { mkdir, readFile, rename, rm, stat, writeFile } from "node:fs/promises";
import { dirname, resolve } from "node:path";
import { isDeepStrictEqual } from "node:util";
import { create, fromBinary, toBinary } from "@bufbuild/protobuf";
import { ScanResponseSchema } from "../proto/quorate/v1/kv_pb.js";
import { CONFIG_MAX_BYTES, type Reader, type Version } from "./reader.js";

const CHECKSUM_BYTES = 32;
const FILE_MAX_BYTES = 4 * CONFIG_MAX_BYTES;
/** An unchanged copy is rewritten at least this often, to record that it is still current. */
const REWRITE_MS = 60_000;

/** The copy for one set of endpoints, keyspace and prefix. */
export class Copy {
  readonly #name: string;
  readonly #path: string;
  #saved: Version | undefined;

  /** `maxAge` is in milliseconds. */
  constructor(
    dir: string,
    private readonly maxAge: number,
    endpoints: readonly string[],
    { client, prefix }: Reader,
  ) {
    const identity = `${[...endpoints].sort().join(",")}\n${client.keyspaceName}\n${prefix}`;
    this.#name = createHash("sha256").update(identity).digest("hex");
    this.#path = resolve(dir, `${this.#name}.config`);
  }

  /** Returns the copy, whatever its age. Rejects if it is missing or corrupt. */
  async load(): Promise<Version> {
    if ((await stat(this.#path)).size > FILE_MAX_BYTES) throw new Error(`${this.#path} is too large`);
    const content = new Uint8Array(await readFile(this.#path));
    const body = content.subarray(CHECKSUM_BYTES);
    if (!this.#checksum(body).equals(content.subarray(0, CHECKSUM_BYTES))) throw new Error(`${this.#path} is corrupt`);
    const { entries, atRevision, keyspaceIncarnation } = fromBinary(ScanResponseSchema, body);
    const values = new Map(entries.map(({ key, value }) => [Buffer.from(key).toString(), value]));
    return { values, readAt: Number(atRevision / 1000n), incarnation: keyspaceIncarnation };
  }

  /** Throws if a program may not start from this copy. */
  checkAge(version: Version): Version {
    const age = Date.now() - version.readAt;
    if (age < 0 || age > this.maxAge) throw new Error(`${this.#path} is too old, or dated in the future`);
    return version;
  }

  /** Replaces the file atomically. Only its owner can read it. */
  async save(version: Version): Promise<void> {
    const age = version.readAt - (this.#saved?.readAt ?? 0);
    const isRecent = age >= 0 && age < Math.min(REWRITE_MS, this.maxAge / 4);
    const keyspaceIncarnation = version.incarnation;
    const isSameKeyspace = keyspaceIncarnation === this.#saved?.incarnation;
    if (isRecent && isSameKeyspace && isDeepStrictEqual(version.values, this.#saved?.values)) return;
    const entries = [...version.values].map(([name, value]) => ({ key: Buffer.from(name), value }));
    const atRevision = BigInt(version.readAt) * 1000n;
    const wire = create(ScanResponseSchema, { entries, atRevision, keyspaceIncarnation });
    const body = toBinary(ScanResponseSchema, wire);
    const temporary = `${this.#path}.${randomUUID()}.tmp`;
    await mkdir(dirname(this.#path), { recursive: true, mode: 0o700 });
    try {
      await writeFile(temporary, [this.#checksum(body), body], { flag: "wx", mode: 0o600, flush: true });
      await rename(temporary, this.#path);
    } finally {
      await rm(temporary, { force: true });
    }
    this.#saved = version;
  }

  #checksum(body: Uint8Array): Buffer {
    return createHash("sha256").update(this.#name).update(body).digest();
  }
}
