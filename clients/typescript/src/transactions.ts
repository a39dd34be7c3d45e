// Transactions: their conditions, operations and results.
import type { MessageInitShape } from "@bufbuild/protobuf";
import { invalid, QuorateError } from "./errors.js";
import { type Lease, leaseId } from "./leases.js";
import type * as kv from "./proto/quorate/v1/kv_pb.js";
import { Entry, readReceipt, type Receipt } from "./responses.js";
import { type Data, data, ttlMillis, type TtlOptions } from "./values.js";

/** The expected state of a key: a value, a revision, absence or presence. */
export type Expected = { expect: Data } | { revision: bigint } | { absent: true } | { present: true };

/** A condition on one key. */
export type Compare = { key: Data } & Expected;

/** A put, delete or get of the named key. See `PutOptions` for the time to live and `lease`. */
export type Operation =
  ({ put: Data; value: Data; lease?: Lease | bigint } & TtlOptions) | { delete: Data } | { get: Data };

/** Executes `then` if all conditions hold, and `otherwise` if not. Without conditions, it is an atomic batch. */
export interface Transaction {
  compare?: readonly Compare[];
  then?: readonly Operation[];
  otherwise?: readonly Operation[];
}

/** The result of a transaction. */
export interface TransactionResult {
  /** Whether all conditions held and `then` was executed. */
  readonly succeeded: boolean;
  /** The revision of all of the transaction's writes. */
  readonly revision: bigint;
  /** One item per executed operation: the entry that a get found, otherwise undefined. */
  readonly entries: readonly (Entry | undefined)[];
  readonly receipt: Receipt;
}

export function encodeExpected(options: object): MessageInitShape<typeof kv.ExpectSchema> {
  const { expect, revision, absent, present }: { expect?: Data; revision?: bigint; absent?: true; present?: true } =
    options;
  if ([expect !== undefined, revision !== undefined, absent === true, present === true].filter(Boolean).length !== 1) {
    throw invalid("expect", "set exactly one of expect, revision, absent and present");
  }
  if (expect !== undefined) return { state: { case: "value", value: data(expect, "expect") } };
  if (revision !== undefined) return { state: { case: "revision", value: revision } };
  return { state: { case: absent ? "absent" : "present", value: true } };
}

export function encodeTransaction({ compare = [], then = [], otherwise = [], ...others }: Transaction) {
  // A misspelled `compare` would make the writes unconditional.
  const [unknown] = Object.keys(others);
  if (unknown !== undefined) throw invalid("transaction", `\`${unknown}\`; allowed: compare, then, otherwise`);
  return {
    compare: compare.map((item) => ({ key: data(item.key, "key"), expect: encodeExpected(item) })),
    then: then.map(encodeOperation),
    otherwise: otherwise.map(encodeOperation),
  };
}

function encodeOperation(step: Operation): MessageInitShape<typeof kv.OperationSchema> {
  if (["put", "delete", "get"].filter((name) => name in step).length !== 1) {
    throw invalid("operation", "set exactly one of put, delete and get");
  }
  if ("get" in step) return { operation: { case: "get", value: { key: data(step.get, "key") } } };
  if ("delete" in step) return { operation: { case: "delete", value: { key: data(step.delete, "key") } } };
  const [key, value] = [data(step.put, "key"), data(step.value, "value")];
  return { operation: { case: "put", value: { key, value, ttlMs: ttlMillis(step), lease: leaseId(step.lease) } } };
}

export function readTransaction(transaction: Transaction, wire: kv.TxnResponse): TransactionResult {
  const { succeeded, revision } = wire;
  const entries = wire.results.map(({ entry, error }) => {
    if (error === undefined) return entry && new Entry(entry);
    // A replayed get whose result is no longer retained must not look like a missing key.
    const branch = succeeded ? "then" : "otherwise";
    const effect = transaction[branch]?.every((step) => "get" in step) ? "none" : "applied";
    const message = `the transaction ran \`${branch}\`, but a result is lost: ${error.message}`;
    throw new QuorateError(message, { reason: error.reason, effect });
  });
  return { succeeded, revision, entries, receipt: readReceipt(wire.receipt) };
}
