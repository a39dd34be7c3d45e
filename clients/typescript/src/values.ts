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

/** Validates a TTL in milliseconds and converts it for the protocol. */
export function ttlMillis(ttl: number | undefined): bigint {
  if (ttl === undefined) return 0n; // the keyspace's default
  if (!(ttl >= 1 && ttl <= Number.MAX_SAFE_INTEGER)) throw invalid("ttl", `${ttl} ms; allowed: 1 or more`);
  return BigInt(Math.floor(ttl));
}
