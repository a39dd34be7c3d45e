// Encoding of keys, values and TTLs.
import { invalid } from "./errors.js";

/** A key or value. Strings are encoded as UTF-8. */
export type Data = string | Uint8Array;

const utf8 = new TextEncoder();

/** Encodes a key or value as bytes. */
export function data(value: Data, field: string): Uint8Array {
  if (typeof value === "string") return utf8.encode(value);
  if (value instanceof Uint8Array) return value;
  throw invalid(field, `${value === null ? "null" : typeof value}; allowed: string, Uint8Array`);
}

/** Validates a TTL in milliseconds and converts it for the protocol. */
export function ttlMillis(ttl: number | undefined): bigint {
  if (ttl === undefined) return 0n; // the keyspace's default
  if (!(ttl >= 1 && ttl <= Number.MAX_SAFE_INTEGER)) throw invalid("ttl", `${ttl} ms; allowed: 1 or more`);
  return BigInt(Math.floor(ttl));
}
