// Client for Quorate, a distributed key-value store with per-request consistency levels. Start with `connect`.
export type { Deleted, Entry, Got, Listed, Receipt, ScanPage, Swapped, Touched, Updated, Written } from "./responses.js";
export type { Change, FieldChange, Typed } from "./changes.js";
export {
  type Client,
  type CompareAndSetOptions,
  connect,
  type ConditionalOptions,
  type DeleteOptions,
  type GetOptions,
  type ListOptions,
  type PutOptions,
  type QueryOptions,
  type RequestOptions,
  type ScanOptions,
  type Session,
  type TouchOptions,
  type TransactionOptions,
  type UpdateOptions,
  type WriteOptions,
} from "./client.js";
export type { ConfigValues, LiveConfig, LiveConfigOptions } from "./config/live.js";
export type { Election } from "./elections.js";
export { type Effect, QuorateError, type RequestId } from "./errors.js";
export type { Lease, Lock, LockOptions } from "./leases.js";
export type { ConnectOptions } from "./options.js";
export type { Merge, ReadModifyWriteOptions } from "./read-modify-write.js";
export type { Scan } from "./scan.js";
export { type Match, Span, type Term } from "./terms.js";
export type { Compare, Expected, Operation, Transaction, TransactionResult } from "./transactions.js";
export type { Data, TtlOptions } from "./values.js";
export type { Watch, WatchEvent, WatchOptions, WatchPosition } from "./watch.js";
