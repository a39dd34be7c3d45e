// The client API. Endpoint selection and retries are in attempts.ts.
import type { DescMessage, DescMethodUnary, MessageInitShape } from "@bufbuild/protobuf";
import { type Deleted, Entry, Got, readReceipt, type ScanPage, type Swapped, type Written } from "./responses.js";
import { invalid, type RequestId } from "./errors.js";
import { Lease, Lock, type LockOptions } from "./leases.js";
import { parseLadder } from "./levels.js";
import { type RpcResponse, Link } from "./link.js";
import { type ConnectOptions, checkKeyspace, readOptions } from "./options.js";
import { type ConsistencySchema, type ExpectSchema, Kv } from "./proto/quorate/v1/kv_pb.js";
import { type Data, data, ttlMillis } from "./values.js";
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

export interface PutOptions extends WriteOptions {
  /** The time to live in milliseconds. Defaults to the keyspace's TTL. */
  ttl?: number;
  /**
   * The causal context from the receipt of a get, which selects the values to replace. By default, the write replaces
   * all values that the server has seen. An empty context replaces nothing and adds a sibling.
   */
  context?: Uint8Array;
  /** Attach the key to this lease, so that it is deleted when the lease ends. */
  lease?: Lease | bigint;
}

export interface DeleteOptions extends WriteOptions {
  /** Delete only if the key has this revision, otherwise fail with the reason `COMPARE_FAILED`. */
  ifRevision?: bigint;
  /** See `PutOptions`. */
  context?: Uint8Array;
}

/** The expected state of a key: a value, a revision, or absence. */
export type Expected = { expect: Data } | { revision: bigint } | { absent: true };

export type CompareAndSetOptions = Omit<PutOptions, "context"> & Expected;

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
    const request = {
      keyspace: this.keyspaceName,
      key: data(key, "key"),
      atRevision: options.at,
      consistency: this.consistency(options.level ?? this.levelOfReads, options),
    };
    return new Got(await this.run(Kv.method.get, request, options));
  }

  /** Writes a key. */
  async put(key: Data, value: Data, options: PutOptions = {}): Promise<Written> {
    const request = {
      keyspace: this.keyspaceName,
      key: data(key, "key"),
      value: data(value, "value"),
      ttlMs: ttlMillis(options.ttl),
      lease: leaseId(options.lease),
      context: options.context,
      requestId: options.requestId,
      consistency: this.consistency(options.level, options),
    };
    const { revision, dot, receipt } = await this.run(Kv.method.put, request, options);
    return { revision, dot, receipt: readReceipt(receipt) };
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
    const { deleted, revision, receipt } = await this.run(Kv.method.delete, request, options);
    return { deleted: deleted > 0n, revision, receipt: readReceipt(receipt) };
  }

  /**
   * Writes a key if it has the value `expect`, has the given `revision`, or is `absent`. Set exactly one of the three.
   * If the comparison fails, the result has the current entry.
   */
  async compareAndSet(key: Data, value: Data, options: CompareAndSetOptions): Promise<Swapped> {
    const request = {
      keyspace: this.keyspaceName,
      key: data(key, "key"),
      value: data(value, "value"),
      expect: expected(options),
      ttlMs: ttlMillis(options.ttl),
      lease: leaseId(options.lease),
      requestId: options.requestId,
      consistency: this.consistency(options.level, options),
    };
    const { succeeded, revision, current, receipt } = await this.run(Kv.method.compareAndSet, request, options);
    return { succeeded, revision, current: current && new Entry(current), receipt: readReceipt(receipt) };
  }

  /**
   * Iterates in key order over the keys that start with `prefix`, or from `start` to `end`. Pages are fetched lazily
   * from one snapshot, and the timeout applies to each page.
   */
  scan(prefix: Data = "", options: ScanOptions = {}): Scan {
    const { limit = Infinity } = options;
    if (!(limit >= 0)) throw invalid("limit", `${limit}; allowed: 0 or more`);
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
    return new Scan(async (pageToken, left) => {
      // 0 requests a full page. A page reaches its size limit long before 2^32 entries.
      const page = { ...request, pageToken, limit: left < 2 ** 32 ? left : 0, consistency: this.consistency(level) };
      return this.run(Kv.method.scan, page, options);
    }, limit);
  }

  /** @internal */
  protected consistency(
    level: string | undefined,
    { fence = false, bestAvailable = false }: { fence?: boolean; bestAvailable?: boolean } = {},
  ): MessageInitShape<typeof ConsistencySchema> | undefined {
    if (level === undefined && this.sessionToken.length === 0 && !fence) return undefined;
    const rungs = level === undefined ? [] : parseLadder(level);
    return { rungs, sessionToken: this.sessionToken, fence, bestAvailable };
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
 * values are bytes, or strings, which are encoded as UTF-8. All durations are in milliseconds.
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
   * after `ttl` milliseconds if this process dies.
   */
  lease(ttl: number, options: { signal?: AbortSignal } = {}): Promise<Lease> {
    return Lease.grant(this.link, this.keyspaceName, ttl, options.signal);
  }

  /**
   * Acquires the lock stored in the key `name`, and holds it until `unlock`. Rejects with the reason `LOCK_TAKEN` if
   * the wait times out.
   */
  lock(name: Data, options: LockOptions = {}): Promise<Lock> {
    return Lock.take(this, this.link, name, options);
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

type ReadPage = (pageToken: Uint8Array, left: number) => Promise<RpcResponse<typeof Kv.method.scan.output>>;

/** An iterable over the entries of a scan. Use `pages` to also get the receipts. */
export class Scan implements AsyncIterable<Entry> {
  /** @internal */
  constructor(
    private readonly read: ReadPage,
    private readonly limit: number,
  ) {}

  async *[Symbol.asyncIterator](): AsyncGenerator<Entry, void, void> {
    for await (const page of this.pages()) yield* page.entries;
  }

  /** Iterates over the pages, fetching each on demand. */
  async *pages(): AsyncGenerator<ScanPage, void, void> {
    let left = this.limit;
    let pageToken: Uint8Array = new Uint8Array();
    while (left > 0) {
      const response = await this.read(pageToken, left);
      const entries = response.entries.slice(0, left).map((item) => new Entry(item));
      yield { entries, revision: response.atRevision, receipt: readReceipt(response.receipt) };
      if (response.nextPageToken.length === 0) return;
      left -= entries.length;
      pageToken = response.nextPageToken;
    }
  }
}

function leaseId(lease: Lease | bigint | undefined): bigint | undefined {
  return lease instanceof Lease ? lease.id : lease;
}

function expected(options: object): MessageInitShape<typeof ExpectSchema> {
  const { expect, revision, absent }: { expect?: Data; revision?: bigint; absent?: boolean } = options;
  if ([expect !== undefined, revision !== undefined, absent === true].filter(Boolean).length !== 1) {
    throw invalid("expect", "set exactly one of expect, revision and absent");
  }
  if (expect !== undefined) return { state: { case: "value", value: data(expect, "expect") } };
  if (revision !== undefined) return { state: { case: "revision", value: revision } };
  return { state: { case: "absent", value: true } };
}
