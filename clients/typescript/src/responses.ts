// Response types, and their conversion from protobuf messages.
import { create } from "@bufbuild/protobuf";
import { readTyped, type Typed } from "./changes.js";
import { levelText } from "./levels.js";
import * as kv from "./proto/quorate/v1/kv_pb.js";
import { text } from "./values.js";

/** Describes how a request was served, including the consistency level achieved. */
export interface Receipt {
  /** The level achieved, such as `linearizable`, or undefined if this client version does not recognize it. */
  readonly level: string | undefined;
  /** The zero-based index of that level in the ladder. */
  readonly rung: number;
  /** The ID of the node that served the request. */
  readonly node: number;
  /** The role of that node for this request. `stand_in` is a fallback node. */
  readonly role: "leader" | "follower" | "primary" | "stand_in" | "unspecified";
  /** The ID of the range that served the request. */
  readonly range: bigint;
  /** The nodes known to have participated. */
  readonly replicas: readonly number[];
  /** Fallback nodes that participated in place of replicas. */
  readonly standIns: readonly number[];
  /** The revision of the write, or of the state that was read, in microseconds since the Unix epoch. */
  readonly revision: bigint;
  /** An upper bound on the age of the data in milliseconds, or undefined if no bound is known. */
  readonly stalenessMs: number | undefined;
  /** Whether there are values that have not been committed to the log yet. */
  readonly tentative: boolean;
  /** The number of concurrent values in addition to the first. */
  readonly siblings: number;
  /**
   * For a put in a session and without a context, the number of committed values that it replaced although the session
   * had not seen them. Otherwise 0.
   */
  readonly replacedUnseen: number;
  /** Whether this is the stored result of an earlier attempt of the same request. */
  readonly replayed: boolean;
  /** The reason why each earlier level of the ladder failed. */
  readonly failed: readonly string[];
  /** With `bestAvailable`, what the session has seen that the response may lack. Empty if nothing is missing. */
  readonly sessionMissing: string;
  /** The region of the serving node, or empty if it has none. */
  readonly region: string;
  /** The round-trip time from the contacted node to that region in microseconds, or 0 within one region. */
  readonly distanceUs: number;
  /** Whether a linearizable read was served under the leader's lease, which relies on clocks. */
  readonly byLease: boolean;
  /** Why an eventual request may not behave as on one copy: `primaries`, `leader` or `retry`; usually empty. */
  readonly fallback: string;
  /** The latency measured by the serving node, in microseconds. */
  readonly totalUs: number;
  /**
   * The key's causal context, in mixed and eventual keyspaces. A write that passes it replaces exactly the values that
   * were seen. After a put or delete, it covers that write and its context, but no sibling.
   */
  readonly context: Uint8Array;
  /** The session token, or empty if the request had none. Sessions track it automatically. */
  readonly sessionToken: Uint8Array;
}

/** A key and its value. */
export class Entry {
  readonly key: Uint8Array;
  /** Empty if only keys were requested, and for a set or map. */
  readonly value: Uint8Array;
  /** The revision of the write that set this value, in microseconds since the Unix epoch. */
  readonly revision: bigint;
  /** The time after which the key may be deleted, or undefined if it does not expire. */
  readonly expiresAt: Date | undefined;
  /** The dot (unique ID) of an eventual write, or empty for a committed value. */
  readonly dot: string;
  /** The number of other concurrent values. Use a get to read them. 0 in a watch event, which lists them. */
  readonly siblings: number;
  /** The state of a counter, set or map. Undefined for a plain value, and if only keys were requested. */
  readonly typed: Typed | undefined;

  constructor(wire: kv.KeyValue, typed = wire.typed) {
    this.key = wire.key;
    this.value = wire.value;
    this.revision = wire.revision;
    this.expiresAt = time(wire.expiresAt);
    this.dot = wire.dot;
    this.siblings = wire.siblings;
    this.typed = readTyped(typed);
  }

  /** The key as text. Throws a TypeError if it is not UTF-8. */
  get keyText(): string {
    return text(this.key);
  }

  /** The value as text. Throws a TypeError if it is not UTF-8. */
  get text(): string {
    return text(this.value);
  }
}

/** A key or a sub-prefix in a listing. */
export class Listed extends Entry {
  constructor(
    wire: kv.KeyValue,
    /** Whether `key` is a sub-prefix, which ends with the delimiter. The other fields are then empty. */
    readonly isPrefix: boolean,
  ) {
    super(wire);
  }
}

/** The result of a get. */
export class Got {
  /** The value, or undefined if the key does not exist. */
  readonly value: Uint8Array | undefined;
  /**
   * The revision of the write that set this value, or 0 if the key does not exist or the value is not committed yet.
   */
  readonly revision: bigint;
  /** The time after which the key may be deleted, or undefined if it does not expire. */
  readonly expiresAt: Date | undefined;
  /** Other values that were written concurrently with this one. */
  readonly siblings: readonly Entry[];
  /** The state of a counter, set or map, or undefined for a plain value. */
  readonly typed: Typed | undefined;
  /** Whether none of the queried nodes was a replica of the key, so the result may be incomplete. */
  readonly partial: boolean;
  readonly receipt: Receipt;

  constructor(wire: kv.GetResponse) {
    this.value = wire.found ? (wire.entry?.value ?? new Uint8Array()) : undefined;
    this.revision = wire.entry?.revision ?? 0n;
    this.expiresAt = time(wire.entry?.expiresAt ?? 0n);
    this.siblings = wire.siblings.map((item) => new Entry(item));
    this.typed = readTyped(wire.typed);
    this.partial = wire.partial;
    this.receipt = readReceipt(wire.receipt);
  }

  /** The value as text, or undefined if the key does not exist. Throws a TypeError if it is not UTF-8. */
  get text(): string | undefined {
    return this.value && text(this.value);
  }

  /** All values: `value`, and then those of the siblings. Empty if the key does not exist. */
  get values(): Uint8Array[] {
    return this.value === undefined ? [] : [this.value, ...this.siblings.map((item) => item.value)];
  }
}

/** The result of a put. */
export interface Written {
  /** The key's new revision, or 0 at eventual levels. */
  readonly revision: bigint;
  /** The dot (unique ID) of an eventual write, or empty for a committed write. */
  readonly dot: string;
  readonly receipt: Receipt;
}

/** The result of a delete. */
export interface Deleted {
  /** Whether the key existed. */
  readonly deleted: boolean;
  /** The revision of the delete, or 0 at eventual levels. */
  readonly revision: bigint;
  readonly receipt: Receipt;
}

/** The result of a compare-and-set. */
export interface Swapped {
  /** Whether the comparison succeeded and the key was written. */
  readonly succeeded: boolean;
  /** The key's new revision, or 0 if it was not written. */
  readonly revision: bigint;
  /** The current entry if the comparison failed; undefined if the key does not exist or the result is `replayed`. */
  readonly current: Entry | undefined;
  readonly receipt: Receipt;
}

/** The result of a touch. */
export interface Touched {
  /** Whether the key exists. */
  readonly found: boolean;
  /** The key's new revision, or 0 if it does not exist. */
  readonly revision: bigint;
  readonly receipt: Receipt;
}

/** The result of updating a counter, set or map. */
export interface Updated {
  /** The resulting state on the node that accepted the update. */
  readonly typed: Typed;
  readonly receipt: Receipt;
}

/** One page of a scan or an index query. */
export interface ScanPage {
  readonly entries: readonly Entry[];
  /** The revision of the snapshot that all pages are read from. */
  readonly revision: bigint;
  readonly receipt: Receipt;
}

export function readReceipt(wire: kv.Receipt = create(kv.ReceiptSchema)): Receipt {
  const role = kv.Role[wire.role] ?? "UNSPECIFIED";
  return {
    level: levelText(wire.level),
    rung: wire.rung,
    node: Number(wire.node),
    role: role.toLowerCase() as Receipt["role"],
    range: wire.range,
    replicas: wire.replicas.map(Number),
    standIns: wire.standIns.map(Number),
    revision: wire.revision,
    stalenessMs: wire.stalenessMs === undefined ? undefined : Number(wire.stalenessMs),
    tentative: wire.tentative,
    siblings: wire.siblings,
    replacedUnseen: wire.replacedUnseen,
    replayed: wire.replayed,
    failed: wire.failed,
    sessionMissing: wire.sessionMissing,
    region: wire.region,
    distanceUs: Number(wire.distanceUs),
    byLease: wire.byLease,
    fallback: wire.fallback,
    totalUs: Number(wire.micros?.total ?? 0n),
    context: wire.context,
    sessionToken: wire.sessionToken,
  };
}

function time(micros: bigint): Date | undefined {
  return micros === 0n ? undefined : new Date(Number(micros / 1000n));
}
