// Encoding of keys, values and TTLs.
import { invalid } from "./errors.js";

/** A key or value. Strings are encoded as UTF-8. */
export type Data = string | Uint8Array;

const utf8 = new TextEncoder();
// Keep a byte order mark: it is part of the value.
const decoder = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });

/** Encodes a key or value as bytes. */
export function data(value: Data, field: string): Uint8Array {
  if (typeof value === "string") return utf8.encode(value);
  if (value instanceof Uint8Array) return value;
  throw invalid(field, `${value === null ? "null" : typeof value}; allowed: string, Uint8Array`);
}

/** Decodes a key or value. Throws a TypeError if it is not UTF-8. */
export function text(bytes: Uint8Array): string {
  return decoder.decode(bytes);
}

/** Decodes UTF-8, or UTF-16 with a byte-order mark, and removes the mark. May modify `bytes`. */
export function decodeFile(bytes: Buffer): string {
  const mark = bytes.subarray(0, 2).toString("hex");
  if (mark === "feff") bytes.swap16();
  return bytes.toString(mark === "feff" || mark === "fffe" ? "utf16le" : "utf8").replace(/^\ufeff/, "");
}

/** A time to live of at least 1 ms. Setting both of these fails with the reason `FIELD_INVALID`. */
export interface TtlOptions {
  /** The time to live in milliseconds. */
  ttlMs?: number;
  /** The time to live in seconds. */
  ttlSeconds?: number;
}

/** Throws if the options of a request that cannot keep a TTL ask for that. */
export function refuseKeepTtl(options: object | undefined): void {
  if ((options as { keepTtl?: unknown } | undefined)?.keepTtl) {
    throw invalid("keepTtl", "allowed only in the put and compareAndSet of a client or session");
  }
}

/** Validates a TTL and converts it to milliseconds for the protocol, in which 0 selects the default. */
export function ttlMillis(options: TtlOptions, { allowsKeepTtl = false } = {}): bigint {
  if (!allowsKeepTtl) refuseKeepTtl(options);
  // If it were ignored, the key would be permanent.
  if ((options as { ttl?: unknown }).ttl !== undefined) throw invalid("ttl", "has no unit; use ttlMs or ttlSeconds");
  const { ttlMs, ttlSeconds } = options;
  if (ttlMs === undefined && ttlSeconds === undefined) return 0n;
  if (ttlMs !== undefined && ttlSeconds !== undefined) throw invalid("ttlMs", "set only one of ttlMs and ttlSeconds");
  const field = ttlMs === undefined ? "ttlSeconds" : "ttlMs";
  const millis = ttlMs ?? Math.round(ttlSeconds! * 1000);
  if (!(millis >= 1 && millis <= Number.MAX_SAFE_INTEGER)) throw invalid(field, `${millis} ms; allowed: 1 ms or more`);
  return BigInt(Math.floor(millis));
}
