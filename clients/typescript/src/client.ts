// The client API. Endpoint selection and retries are in attempts.ts.
import type { DescMessage, DescMethodUnary, MessageInitShape } from "@bufbuild/protobuf";
import {
  type Deleted,
  Entry,
  Got,
  type Listed,
  readReceipt,
  type Swapped,
  type Touched,
  type Updated,
  type Written,
} from "./responses.js";
import { type Change, encodeChange, readTyped, Typed } from "./changes.js";
import { LiveConfig, type LiveConfigOptions } from "./config/live.js";
import { Election } from "./elections.js";
import { invalid, type RequestId } from "./errors.js";
import { Lease, leaseId, Lock, type LockOptions } from "./leases.js";
import { parseLadder } from "./levels.js";
import { type RpcResponse, Link } from "./link.js";
import { list } from "./list.js";
import { type ConnectOptions, checkKeyspace, readOptions } from "./options.js";
import { type ConsistencySchema, type GetResponse, Kv } from "./proto/quorate/v1/kv_pb.js";
import { type Merge, readModifyWrite, type ReadModifyWriteOptions, type Store } from "./read-modify-write.js";
import { Scan } from "./scan.js";
import { refuseSiblings, type Replaced, replacedBy } from "./siblings.js";
import { encodeMatch, type Match } from "./terms.js";
import {
  encodeExpected,
  encodeTransaction,
  type Expected,
  readTransaction,
  type Transaction,
  type TransactionResult,
} from "./transactions.js";
import { type Data, data, refuseKeepTtl, ttlMillis, type TtlOptions } from "./values.js";
import { Watch, type WatchOptions } from "./watch.js";

/** The token of a new session that has not seen anything yet. */
const NEW_SESSION_TOKEN = new Uint8Array(1);

/** Options common to all requests. */
export interface RequestOptions {
  /**
   * The consistency level or ladder, such as `stale` or `linearizable@200ms > eventual:one`. Defaults to the keyspace's
   * level: `linearizable`, or `eventual:quorum` in eventual keyspaces. The receipt reports the level achieved.
   */
  level?: string;
  /** The timeout in milliseconds, including retries. Defaults to the client's timeout. */
  timeout?: number;
  /** Aborts the request. It rejects with the reason `ABORTED`, and `effect` reports whether a write was applied. */
  signal?: AbortSignal;
}

export interface GetOptions extends RequestOptions {
  /** Read at this revision. */
  at?: bigint;
  /** Make a linearizable read also see all eventual writes already acknowledged by a majority. */
  fence?: boolean;
  /**
   * If the session guarantee cannot be met, return the best available data instead of an error. The receipt reports
   * what is missing.
   */
  bestAvailable?: boolean;
}

export interface WriteOptions extends RequestOptions {
  /** See `GetOptions`. */
  fence?: boolean;
  /** The `requestId` of an earlier error, to retry that write and apply it at most once. */
  requestId?: RequestId;
}

/** The time to live defaults to the keyspace's TTL. */
export interface PutOptions extends WriteOptions, TtlOptions {
  /**
   * The causal context from the receipt of a get, which selects the values to replace. At every level, the others
   * remain as siblings, so an empty context replaces nothing. By default, the write replaces the values that its level
   * sees. Strong keyspaces refuse a context: use `compareAndSet`.
   */
  context?: Uint8Array;
  /** Attach the key to this lease, so that it is deleted when the lease ends. */
  lease?: Lease | bigint;
  /**
   * An existing key keeps its expiry, and its lease unless `lease` is set. The time to live then applies only to a new
   * key, which needs a time to live or a lease (`KEY_NOT_FOUND`). Linearizable only.
   */
  keepTtl?: boolean;
}

/** The time to live counts from now. It defaults to the keyspace's TTL, which must then exist. */
export type TouchOptions = WriteOptions & TtlOptions;

/** Options of a write that can have the condition of a revision. */
export interface ConditionalOptions extends WriteOptions {
  /**
   * Let a write on the condition of a key's revision replace all siblings of that key. Set it if the write merges them.
   * Otherwise the write rejects with the reason `TOO_MANY_SIBLINGS` if there are any, and first reads the key, unless
   * this client has just read that revision.
   */
  replaceSiblings?: boolean;
}

export interface DeleteOptions extends ConditionalOptions {
  /** Delete only if the key has this revision, otherwise fail with the reason `COMPARE_FAILED`. */
  ifRevision?: bigint;
  /** See `PutOptions`. */
  context?: Uint8Array;
}

export type CompareAndSetOptions = Omit<PutOptions, "context"> & ConditionalOptions & Expected;

export interface ScanOptions extends RequestOptions {
  /** The first key of the range (inclusive). Use it instead of a prefix. */
  start?: Data;
  /** The end of the range (exclusive). */
  end?: Data;
  /** The maximum number of entries. */
  limit?: number;
  /** Iterate in descending order. */
  reverse?: boolean;
  /** Omit the values. */
  keysOnly?: boolean;
  /** Read at this revision. */
  at?: bigint;
}

export type ListOptions = Omit<ScanOptions, "start" | "end" | "limit" | "reverse">;

export interface QueryOptions extends Omit<ScanOptions, "start" | "end" | "reverse"> {
  /** Return only the keys that start with this prefix. */
  prefix?: Data;
}

export type TransactionOptions = Omit<ConditionalOptions, "fence">;

/** The time to live applies to the parts that an update adds. An existing counter keeps its expiry. */
export type UpdateOptions = RequestOptions & TtlOptions & Pick<PutOptions, "context">;

/**
 * Creates a client. Connections are opened lazily, so this succeeds even if no server is running. Throws a QuorateError
 * with the reason `FIELD_INVALID` if an option is invalid.
 */
export function connect(options: ConnectOptions = {}): Client {
  const settings = readOptions(options);
  return new Client(new Link(settings), settings.keyspace);
}

/** Operations shared by Client and Session. They reject with a QuorateError on failure. */
abstract class Operations {
  protected readonly levelOfReads: string | undefined = undefined;
  protected sessionToken: Uint8Array = new Uint8Array();

  /** @internal */
  constructor(
    protected readonly link: Link,
    /** The keyspace that requests are sent to. */
    readonly keyspaceName: string,
  ) {}

  /** Reads a key. The result has no value if the key does not exist. */
  async get(key: Data, options: GetOptions = {}): Promise<Got> {
    const response = await this.#read(key, { ...options, level: options.level ?? this.levelOfReads });
    this.link.singleValues.record(this.keyspaceName, key, response);
    return new Got(response);
  }

  /** Writes a key. */
  async put(key: Data, value: Data, options: PutOptions = {}): Promise<Written> {
    return this.#put(key, value, options);
  }

  async #put(key: Data, value: Data, options: PutOptions, expiresAt?: bigint): Promise<Written> {
    const request = {
      keyspace: this.keyspaceName,
      key: data(key, "key"),
      value: data(value, "value"),
      ttlMs: ttlMillis(options, { allowsKeepTtl: true }),
      keepTtl: options.keepTtl,
      expiresAt,
      lease: leaseId(options.lease),
      context: options.context,
      requestId: options.requestId,
      consistency: this.consistency(options.level, options),
    };
    const { revision, dot, receipt } = await this.run(Kv.method.put, request, options);
    return { revision, dot, receipt: readReceipt(receipt) };
  }

  /**
   * Gives a key a new TTL, and keeps its values. A missing key is not an error; check `found`. Linearizable only, so it
   * requires a strong or mixed keyspace.
   */
  async touch(key: Data, options: TouchOptions = {}): Promise<Touched> {
    if (typeof options !== "object") throw invalid("ttl", "pass { ttlMs } or { ttlSeconds }");
    const request = {
      keyspace: this.keyspaceName,
      key: data(key, "key"),
      ttlMs: ttlMillis(options),
      requestId: options.requestId,
      consistency: this.consistency(options.level, options),
    };
    const { found, revision, receipt } = await this.run(Kv.method.touch, request, options);
    return { found, revision, receipt: readReceipt(receipt) };
  }

  /** Deletes a key. Deleting a key that does not exist succeeds. */
  async delete(key: Data, options: DeleteOptions = {}): Promise<Deleted> {
    const request = {
      keyspace: this.keyspaceName,
      key: data(key, "key"),
      ifRevision: options.ifRevision,
      context: options.context,
      requestId: options.requestId,
      consistency: this.consistency(options.level, options),
    };
    const call = await this.#refuseSiblings([{ key, revision: options.ifRevision }], options);
    const { deleted, revision, receipt } = await this.run(Kv.method.delete, request, call);
    return { deleted: deleted > 0n, revision, receipt: readReceipt(receipt) };
  }

  /**
   * Writes a key if it has the value `expect`, has the given `revision`, or is `absent` or `present`. Set exactly one
   * of them. If the comparison fails, the result has the current entry.
   */
  async compareAndSet(key: Data, value: Data, options: CompareAndSetOptions): Promise<Swapped> {
    return this.#compareAndSet(key, value, options);
  }

  async #compareAndSet(key: Data, value: Data, options: CompareAndSetOptions, expiresAt?: bigint): Promise<Swapped> {
    const request = {
      keyspace: this.keyspaceName,
      key: data(key, "key"),
      value: data(value, "value"),
      expect: encodeExpected(options),
      ttlMs: ttlMillis(options, { allowsKeepTtl: true }),
      keepTtl: options.keepTtl,
      expiresAt,
      lease: leaseId(options.lease),
      requestId: options.requestId,
      consistency: this.consistency(options.level, options),
    };
    const expected = "revision" in options ? options.revision : undefined;
    const call = await this.#refuseSiblings([{ key, revision: expected }], options);
    const { succeeded, revision, current, receipt } = await this.run(Kv.method.compareAndSet, request, call);
    return { succeeded, revision, current: current && new Entry(current), receipt: readReceipt(receipt) };
  }

  /**
   * Reads all values of a key, and replaces them with the result of `merge`. If `merge` throws, the call rejects and
   * writes nothing.
   *
   * At `linearizable`, the call is atomic: after a conflict, `merge` is called again, until the timeout; the call then
   * rejects with the reason `COMPARE_FAILED`. At other levels and with ladders, a value that is written in the meantime
   * remains as a sibling for the next merge.
   *
   * Without a TTL or a lease in the options, the result expires with the last of the merged values, and never if one of
   * them is permanent. A new key gets the keyspace's TTL. The result keeps the key's lease, so an eventual level then
   * fails with the reason `FIELD_INVALID`. The level defaults to the keyspace's, even in a session.
   */
  async readModifyWrite(key: Data, merge: Merge, options: ReadModifyWriteOptions = {}): Promise<Written> {
    const { signal, fence, timeout = this.link.settings.timeout } = options;
    const name = data(key, "key");
    const store: Store = {
      read: (level, timeout) => this.#read(name, { level, timeout, fence, signal }, true),
      put: this.#put.bind(this, name),
      compareAndSet: this.#compareAndSet.bind(this, name),
    };
    return readModifyWrite(store, merge, { ...options, timeout });
  }

  /**
   * Iterates in key order over the keys that start with `prefix`, or from `start` to `end`. Pages are fetched lazily
   * from one snapshot, and the timeout applies to each page.
   */
  scan(prefix: Data = "", options: ScanOptions = {}): Scan {
    const request = {
      keyspace: this.keyspaceName,
      prefix: data(prefix, "prefix"),
      start: data(options.start ?? "", "start"),
      end: data(options.end ?? "", "end"),
      reverse: options.reverse,
      keysOnly: options.keysOnly,
      atRevision: options.at,
    };
    const level = options.level ?? this.levelOfReads;
    this.consistency(level); // Validate the level now instead of on the first page.
    return new Scan((pageToken, limit) => {
      return this.run(Kv.method.scan, { ...request, pageToken, limit, consistency: this.consistency(level) }, options);
    }, options.limit);
  }

  /**
   * Iterates in key order over one level below `prefix`: its keys, and one sub-prefix for all keys that continue up to
   * the same `delimiter`, of 1 to 16 bytes. Pages are fetched as in `scan`.
   */
  list(prefix: Data = "", delimiter: Data = "/", options: ListOptions = {}): AsyncGenerator<Listed, void, void> {
    const request = {
      keyspace: this.keyspaceName,
      prefix: data(prefix, "prefix"),
      delimiter: data(delimiter, "delimiter"),
      keysOnly: options.keysOnly,
      atRevision: options.at,
    };
    if (request.delimiter.length === 0) throw invalid("delimiter", "empty; allowed: 1 to 16 bytes");
    const level = options.level ?? this.levelOfReads;
    this.consistency(level); // Validate the level now instead of on the first page.
    return list((pageToken) => {
      return this.run(Kv.method.scan, { ...request, pageToken, consistency: this.consistency(level) }, options);
    });
  }

  /**
   * Iterates over the keys that a secondary index finds, ordered by term and then by key. Pages are fetched as in
   * `scan`. Rejects with the reason `INDEX_NOT_FOUND` or `INDEX_BUILDING` if the index is not ready.
   */
  query(index: string, match: Match, options: QueryOptions = {}): Scan {
    const request = {
      keyspace: this.keyspaceName,
      index,
      terms: encodeMatch(match),
      prefix: data(options.prefix ?? "", "prefix"),
      keysOnly: options.keysOnly,
      atRevision: options.at,
    };
    const level = options.level ?? this.levelOfReads;
    // To the server, no terms would mean all terms.
    const entriesMax = request.terms.length > 0 ? options.limit : 0;
    return new Scan((pageToken, limit) => {
      return this.run(Kv.method.query, { ...request, pageToken, limit, consistency: this.consistency(level) }, options);
    }, entriesMax);
  }

  /** Executes a transaction atomically. A failed condition is not an error; check `succeeded`. */
  async transaction(transaction: Transaction, options: TransactionOptions = {}): Promise<TransactionResult> {
    refuseKeepTtl(options);
    const request = {
      keyspace: this.keyspaceName,
      ...encodeTransaction(transaction),
      requestId: options.requestId,
      consistency: this.consistency(options.level),
    };
    const call = await this.#refuseSiblings(replacedBy(transaction), options);
    return readTransaction(transaction, await this.run(Kv.method.txn, request, call));
  }

  /**
   * Changes a counter, set or map. Read it with `get`, in `typed`. Rejects with the reason `POLICY_MISMATCH` unless the
   * keyspace has the matching conflict policy.
   *
   * A change that contains an increment is not retried once it may have been received: its effect is then `unknown`.
   */
  async update(key: Data, change: Change, options: UpdateOptions = {}): Promise<Updated> {
    const request = {
      keyspace: this.keyspaceName,
      key: data(key, "key"),
      change: encodeChange(change),
      ttlMs: ttlMillis(options),
      context: options.context,
      consistency: this.consistency(options.level),
    };
    const { typed, receipt } = await this.run(Kv.method.update, request, options);
    return { typed: readTyped(typed) ?? new Typed({}), receipt: readReceipt(receipt) };
  }

  /** Rejects if a write would replace siblings, and otherwise returns the options to send it in the remaining time. */
  async #refuseSiblings(replaced: Replaced[], options: ConditionalOptions): Promise<RequestOptions> {
    // The first attempt of a retried write has passed the check, and a failed read would hide its effect.
    if (options.replaceSiblings || options.requestId) return options;
    const { keyspaceName: keyspace, link } = this;
    const call = { signal: options.signal, timeout: options.timeout ?? link.settings.timeout };
    const deadline = performance.now() + call.timeout;
    for (const version of replaced) {
      if (!version.revision || link.singleValues.has(keyspace, version)) continue;
      const request = { keyspace, key: data(version.key, "key"), consistency: { noSession: true } };
      const read = await link.run(Kv.method.get, request, call);
      refuseSiblings(version, read);
      call.timeout = Math.max(1, deadline - performance.now());
      // Only a strong keyspace, which has no siblings, returns no context.
      if (!read.receipt?.context.length) break;
    }
    return call;
  }

  #read(key: Data, options: GetOptions, withLease = false): Promise<GetResponse> {
    const request = {
      keyspace: this.keyspaceName,
      key: data(key, "key"),
      atRevision: options.at,
      withLease,
      consistency: this.consistency(options.level, options),
    };
    return this.run(Kv.method.get, request, options);
  }

  /** @internal */
  protected consistency(
    level: string | undefined,
    { fence = false, bestAvailable = false }: { fence?: boolean; bestAvailable?: boolean } = {},
  ): MessageInitShape<typeof ConsistencySchema> {
    const noSession = this.sessionToken.length === 0;
    const rungs = level === undefined ? [] : parseLadder(level);
    return { rungs, sessionToken: this.sessionToken, fence, bestAvailable, noSession };
  }

  /** @internal */
  protected run<I extends DescMessage, O extends DescMessage>(
    method: DescMethodUnary<I, O>,
    request: MessageInitShape<I>,
    options: RequestOptions,
  ): Promise<RpcResponse<O>> {
    return this.link.run(method, request, options);
  }
}

/**
 * A client for one keyspace of a cluster, created by `connect`. Concurrent requests do not block each other. Keys and
 * values are bytes, or strings, which are encoded as UTF-8. Durations are in milliseconds, except `ttlSeconds`.
 */
export class Client extends Operations {
  /** Closes the connections, which are shared with its sessions and keyspace clients. Requests in flight fail. */
  async close(): Promise<void> {
    this.link.transport.close();
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.close();
  }

  /** Returns a client for another keyspace that shares this one's connections. Closing either closes both. */
  keyspace(name: string): Client {
    return new Client(this.link, checkKeyspace(name));
  }

  /**
   * Starts a session, which guarantees read-your-writes and monotonic reads on any node. Pass the `token` of an earlier
   * session to resume it.
   */
  session(token: Uint8Array = NEW_SESSION_TOKEN): Session {
    return new Session(this.link, this.keyspaceName, token);
  }

  /**
   * Watches the keys that start with `prefix`, or those selected by the options. Every write acknowledged after the
   * promise resolves is delivered.
   */
  watch(prefix: Data = "", options: WatchOptions = {}): Promise<Watch> {
    const { transport, shared, settings } = this.link;
    return Watch.begin(transport, shared, this.keyspaceName, prefix, options, settings.timeout);
  }

  /**
   * Grants a lease, and keeps it alive until it is revoked. Attached keys are deleted immediately on revocation, or
   * after the time to live if this process dies. Pass `{ ttlSeconds }` or `{ ttlMs }`; a number is in milliseconds.
   */
  lease(ttl: TtlOptions | number, options: { signal?: AbortSignal } = {}): Promise<Lease> {
    return Lease.grant(this.link, this.keyspaceName, typeof ttl === "object" ? ttl : { ttlMs: ttl }, options.signal);
  }

  /**
   * Acquires the lock stored in the key `name`, and holds it until `unlock`. It keeps waiting while the cluster is
   * unavailable. If the wait times out, it rejects with the reason `LOCK_TAKEN`, or with the error of its last try.
   */
  lock(name: Data, options: LockOptions = {}): Promise<Lock> {
    return Lock.take(this, name, options);
  }

  /** Returns the election stored in the key `name`. Candidates of `quorate elect` take part too. */
  election(name: Data): Election {
    return new Election(this, data(name, "name"));
  }

  /**
   * Reads the configuration under `prefix`, at most 64 MiB, and keeps it current until it is closed. The process
   * reports its version and health, and takes part in staged rollouts.
   *
   * Rejects if there are no values to start with, or with the error of the first `onChange`.
   */
  liveConfig(prefix: string, options: LiveConfigOptions = {}): Promise<LiveConfig> {
    return LiveConfig.open(this, this.link, prefix, options);
  }
}

/**
 * A client whose requests see all of its earlier reads and writes. Created by `Client.session`.
 *
 * Reads default to the level `session`. The guarantee applies to sequential requests: concurrent requests may not see
 * each other's effects.
 */
export class Session extends Operations {
  protected override readonly levelOfReads = "session";

  /** @internal */
  constructor(link: Link, keyspaceName: string, token: Uint8Array) {
    super(link, keyspaceName);
    this.sessionToken = token;
  }

  /** The session token. Pass it to `Client.session` to resume the session, even in another process. */
  get token(): Uint8Array {
    return this.sessionToken;
  }

  /** @internal */
  protected override async run<I extends DescMessage, O extends DescMessage>(
    method: DescMethodUnary<I, O>,
    request: MessageInitShape<I>,
    options: RequestOptions,
  ): Promise<RpcResponse<O>> {
    const response = await super.run(method, request, options);
    if (response.receipt?.sessionToken.length) this.sessionToken = response.receipt.sessionToken;
    return response;
  }
}
