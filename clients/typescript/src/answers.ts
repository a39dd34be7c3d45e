// What requests are answered with, and how it is read off the wire.
import { create } from "@bufbuild/protobuf";
import { levelText } from "./levels.js";
import * as kv from "./proto/quorate/v1/kv_pb.js";

// A byte order mark is part of the value.
const utf8 = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });

/** What was really delivered. */
export interface Receipt {
  /** The level that was met, as `linearizable`; undefined if this version does not know it. */
  readonly level: string | undefined;
  /** Its place in the ladder, from 0. */
  readonly rung: number;
  /** The node that served. */
  readonly node: number;
  /** As what it served. */
  readonly role: "leader" | "follower" | "primary" | "stand_in" | "unspecified";
  /** The range of keys that served. */
  readonly range: bigint;
  /** Nodes known to have taken part. */
  readonly replicas: readonly number[];
  /** Nodes that took part in the place of others. */
  readonly standIns: readonly number[];
  /** Of the write, or of the state that was read: microseconds since 1970. */
  readonly revision: bigint;
  /** The greatest age of what was read, milliseconds; undefined: no bound is known. */
  readonly stalenessMs: number | undefined;
  /** Values exist that the log has not committed yet. */
  readonly tentative: boolean;
  /** Concurrent values beside the first. */
  readonly siblings: number;
  /** Committed values that a put has replaced and its client had not seen. */
  readonly replacedUnseen: number;
  /** The answer is that of an earlier attempt of the same request. */
  readonly replayed: boolean;
  /** Of a ladder: why the levels above the one that was met were not. */
  readonly failed: readonly string[];
  /** With `bestAvailable`: what the session had seen and the answer may not show; empty: nothing. */
  readonly sessionMissing: string;
  /** Of the node that served; empty: it has none. */
  readonly region: string;
  /** The round trip to that region from the node that was asked, microseconds; 0: it is the same one. */
  readonly distanceUs: number;
  /** A linearizable read was served by the leader's lease: it rests on the clocks. */
  readonly byLease: boolean;
  /** How long it took, as the serving node saw it, microseconds. */
  readonly totalUs: number;
  /** What has been seen of the key: a write that is given it replaces that and nothing else. */
  readonly context: Uint8Array;
  /** Empty: the request had none. A session remembers it by itself. */
  readonly sessionToken: Uint8Array;
}

/** A key and its value. */
export class Entry {
  readonly key: Uint8Array;
  /** Empty if only keys were asked for. */
  readonly value: Uint8Array;
  /** Of the write that made it so: microseconds since 1970. */
  readonly revision: bigint;
  /** After which the key may be gone; undefined: it stays. */
  readonly expiresAt: Date | undefined;
  /** The name of an eventual write; empty: a committed value. */
  readonly dot: string;
  /** Of a row of a scan at an eventual level: values beside this one, which a get shows. */
  readonly siblings: number;

  constructor(wire: kv.KeyValue) {
    this.key = wire.key;
    this.value = wire.value;
    this.revision = wire.revision;
    this.expiresAt = time(wire.expiresAt);
    this.dot = wire.dot;
    this.siblings = wire.siblings;
  }

  /** The key as text. Throws a TypeError if it is not UTF-8. */
  get keyText(): string {
    return utf8.decode(this.key);
  }

  /** The value as text. Throws a TypeError if it is not UTF-8. */
  get text(): string {
    return utf8.decode(this.value);
  }
}

/** The answer to a get. */
export class Got {
  /** Undefined: there is no such key. */
  readonly value: Uint8Array | undefined;
  /** Of the write that made it so; 0: there is no such key, or the value is not committed yet. */
  readonly revision: bigint;
  /** After which the key may be gone; undefined: it stays. */
  readonly expiresAt: Date | undefined;
  /** Values that were written concurrently, beside this one. */
  readonly siblings: readonly Entry[];
  /** No replica of the key was among the nodes that were asked: there may be more than is shown. */
  readonly partial: boolean;
  readonly receipt: Receipt;

  constructor(wire: kv.GetResponse) {
    this.value = wire.found ? (wire.entry?.value ?? new Uint8Array()) : undefined;
    this.revision = wire.entry?.revision ?? 0n;
    this.expiresAt = time(wire.entry?.expiresAt ?? 0n);
    this.siblings = wire.siblings.map((it) => new Entry(it));
    this.partial = wire.partial;
    this.receipt = readReceipt(wire.receipt);
  }

  /** The value as text; undefined: there is no such key. Throws a TypeError if it is not UTF-8. */
  get text(): string | undefined {
    return this.value && utf8.decode(this.value);
  }
}

/** The answer to a put. */
export interface Written {
  /** The key's new revision; 0 at eventual levels. */
  readonly revision: bigint;
  /** The name of an eventual write; empty: it is committed. */
  readonly dot: string;
  readonly receipt: Receipt;
}

/** The answer to a delete. */
export interface Deleted {
  /** Whether there was something to delete. */
  readonly deleted: boolean;
  /** Of the delete; 0 at eventual levels. */
  readonly revision: bigint;
  readonly receipt: Receipt;
}

/** The answer to a compare-and-set. */
export interface Swapped {
  /** Whether the key was as expected, and is written. */
  readonly succeeded: boolean;
  /** The key's new revision; 0: it was not written. */
  readonly revision: bigint;
  /** What is there instead of what was expected; undefined: no such key, or the answer is `replayed`. */
  readonly current: Entry | undefined;
  readonly receipt: Receipt;
}

/** One page of a scan. */
export interface ScanPage {
  readonly entries: readonly Entry[];
  /** The moment that all pages show. */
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
    totalUs: Number(wire.micros?.total ?? 0n),
    context: wire.context,
    sessionToken: wire.sessionToken,
  };
}

function time(micros: bigint): Date | undefined {
  return micros === 0n ? undefined : new Date(Number(micros / 1000n));
}
