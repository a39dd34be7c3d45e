// Client for Quorate, a distributed key-value store with per-request consistency levels. Start with `connect`.
export type { Deleted, Entry, Got, Receipt, ScanPage, Swapped, Written } from "./responses.js";
export {
  type Client,
  type CompareAndSetOptions,
  connect,
  type DeleteOptions,
  type Expected,
  type GetOptions,
  type PutOptions,
  type RequestOptions,
  type Scan,
  type ScanOptions,
  type Session,
  type WriteOptions,
} from "./client.js";
export { type Effect, QuorateError, type RequestId } from "./errors.js";
export type { Lease, Lock, LockOptions } from "./leases.js";
export type { ConnectOptions } from "./options.js";
export type { Data } from "./values.js";
export type { Watch, WatchEvent, WatchOptions, WatchPosition } from "./watch.js";
