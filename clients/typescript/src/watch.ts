// Watches, which stream changes to keys and resume after connection, node and leader failures.
import { setTimeout as pause } from "node:timers/promises";
import { create, type MessageInitShape, type MessageShape, toBinary } from "@bufbuild/protobuf";
import type { ClientReadableStream, ServiceError } from "@grpc/grpc-js";
import { Entry } from "./responses.js";
import { type SharedState, noResponse, RETRY_AFTER_MS_MAX } from "./attempts.js";
import { backoff, jittered } from "./backoff.js";
import { readTyped, type Typed } from "./changes.js";
import type { Connection } from "./connection.js";
import { abortError, QuorateError } from "./errors.js";
import { type Failure, isNodeSpecific, needsNewConnection, readFailure, moreInformative } from "./failures.js";
import { FROZEN, Liveness, probeDelay, StreamMonitor } from "./liveness.js";
import * as wire from "./proto/quorate/v1/watch_pb.js";
import { type Data, data } from "./values.js";
import type { Transport } from "./transport.js";

/** A stream without messages for this long is considered broken. The server reports progress every 5 s. */
const IDLE_MS_MAX = 20_000;
/** How often a stream's timeouts can double. */
const STALLS_MAX = 8;

/** A watch's position in one range. */
export interface WatchPosition {
  readonly range: bigint;
  readonly revision: bigint;
  readonly key?: Uint8Array;
}

export interface WatchOptions {
  /** Watch a single key instead of a prefix. */
  key?: Data;
  /** The first key of the range (inclusive). Use it instead of a prefix. */
  start?: Data;
  /** The end of the range (exclusive). */
  end?: Data;
  /** Also deliver past events from this revision on, within the keyspace's retained history. */
  from?: bigint;
  /** Resume from the positions of an earlier watch on the same keys. */
  positions?: readonly WatchPosition[];
  /** Include the previous entry in each event. */
  previous?: boolean;
  /**
   * Order events only within each range, so that no range waits for another. A transaction may then arrive in parts.
   * Resume with `positions`, not with `from`.
   */
  perRange?: boolean;
  /** Aborts the watch, which then rejects with the reason `ABORTED`. */
  signal?: AbortSignal;
}

/** One committed put or delete. */
export class WatchEvent {
  readonly kind: "put" | "delete";
  /** The entry after the event. For a delete, only the key and revision are set. */
  readonly entry: Entry;
  /** The previous entry, if it was requested and has not been garbage-collected. */
  readonly previous: Entry | undefined;
  /** Other values that were written concurrently with this one. */
  readonly siblings: readonly Entry[];
  /** The state of a counter, set or map, or undefined for a plain value. */
  readonly typed: Typed | undefined;

  constructor(event: wire.WatchEvent) {
    this.kind = event.kind === wire.WatchEvent_Kind.DELETE ? "delete" : "put";
    this.entry = new Entry(event.entry!, event.typed);
    this.previous = event.previous && new Entry(event.previous);
    this.typed = readTyped(event.typed);
    this.siblings = event.siblings.map((item) => new Entry(item));
  }

  /** The key as text. Throws a TypeError if it is not UTF-8. */
  get keyText(): string {
    return this.entry.keyText;
  }

  /** The new value as text, or undefined for a delete. Throws a TypeError if it is not UTF-8. */
  get text(): string | undefined {
    return this.kind === "put" ? this.entry.text : undefined;
  }
}

type Message = MessageShape<typeof wire.WatchResponseSchema>;

/**
 * An active watch. It yields each committed put and delete exactly once, in revision order, and waits indefinitely for
 * the next event. If its connection or node fails, it resumes on another node. Leaving a `for await` loop closes it.
 *
 * Rejects if it cannot resume. The reason `REVISION_COLLECTED` means that it was disconnected for longer than the
 * keyspace retains history.
 */
export class Watch implements AsyncIterableIterator<WatchEvent> {
  readonly #state: WatchState;
  readonly #events: AsyncGenerator<WatchEvent, void, void>;
  #connection: Connection | undefined;
  #stream: ClientReadableStream<Message> | undefined;
  #messages: AsyncIterator<Message> | undefined;
  #positions: readonly WatchPosition[] = [];
  #isClosed = false;
  #index = 0;
  /**
   * Each stream that falls silent doubles the timeouts, and each later message halves them again. A large message on a
   * slow link looks like silence, and must arrive eventually.
   */
  #stalls = 0;

  private constructor(
    private readonly transport: Transport,
    state: WatchState,
    private readonly signal: AbortSignal | undefined,
  ) {
    this.#state = state;
    this.#events = this.#follow();
    signal?.addEventListener("abort", this.#cancel);
  }

  /** @internal Resolves once a server has accepted the watch. The first message has the start positions. */
  static async begin(
    transport: Transport,
    shared: SharedState,
    keyspace: string,
    prefix: Data,
    options: WatchOptions,
    timeout: number,
  ): Promise<Watch> {
    const request = {
      keyspace,
      prefix: data(prefix, "prefix"),
      key: data(options.key ?? "", "key"),
      start: data(options.start ?? "", "start"),
      end: data(options.end ?? "", "end"),
      fromRevision: options.from,
      previous: options.previous,
      perRange: options.perRange,
    };
    const watch = new Watch(transport, new WatchState(shared, request, options.positions ?? []), options.signal);
    try {
      watch.#first = await watch.#receive(timeout);
    } catch (error) {
      watch.close();
      throw error;
    }
    watch.#positions = watch.#state.positions();
    return watch;
  }

  /** The events of the first message, buffered until they are read. */
  #first: WatchEvent[] | undefined;

  /** Returns the next event. */
  next(): Promise<IteratorResult<WatchEvent, void>> {
    return this.#events.next();
  }

  /** Same as `close`. */
  async return(): Promise<IteratorResult<WatchEvent, void>> {
    this.close();
    return { done: true, value: undefined };
  }

  [Symbol.asyncIterator](): this {
    return this;
  }

  async [Symbol.asyncDispose](): Promise<void> {
    this.close();
  }

  /**
   * The positions from which another watch on the same keys can resume, even in another process. They advance only
   * after a whole batch of events has been read, so resuming may repeat the last few events but never skips one.
   */
  get positions(): readonly WatchPosition[] {
    return this.#positions;
  }

  /** Closes the watch. A pending `next` resolves as done. */
  close(): void {
    this.#isClosed = true;
    this.signal?.removeEventListener("abort", this.#cancel);
    this.#cancel();
  }

  readonly #cancel = (): void => {
    this.#stream?.cancel();
  };

  async *#follow(): AsyncGenerator<WatchEvent, void, void> {
    try {
      let events = this.#first ?? [];
      while (!this.#isClosed) {
        for (const event of events) {
          if (this.#isClosed) return;
          yield event;
        }
        this.#positions = this.#state.positions();
        events = await this.#receive();
      }
    } finally {
      this.close();
    }
  }

  /** Receives the next message from any endpoint, retrying for at most `timeout` milliseconds. */
  async #receive(timeout = Infinity): Promise<WatchEvent[]> {
    this.#state.resetRetries();
    while (!this.#isClosed) {
      if (this.transport.isEnded(this.signal)) throw abortError(this.signal);
      const failure = await this.#read(Math.min(IDLE_MS_MAX * 2 ** this.#stalls, timeout));
      if (Array.isArray(failure)) return failure;
      this.#messages = undefined;
      this.#cancel();
      if (this.#isClosed || this.transport.isEnded(this.signal)) continue;
      if (needsNewConnection(failure)) this.transport.replace(this.#connection!);
      await pause(this.#state.failed(failure, timeout), undefined, { signal: this.signal }).catch(() => {});
      await this.transport.awaitReplacement(probeDelay(timeout));
    }
    return [];
  }

  /** Returns the events of the stream's next message, or the failure. */
  async #read(idleMax: number): Promise<WatchEvent[] | Failure> {
    const { transport } = this;
    const { shared } = this.#state;
    const isOpen = this.#messages !== undefined;
    let liveness: Liveness | StreamMonitor;
    if (this.#messages === undefined) {
      const { index, request } = this.#state.begin();
      this.#index = index;
      const connection = (this.#connection = transport.connection(index));
      this.#stream = transport.stream(connection, wire.Watch.method.watch, request);
      this.#messages = this.#stream[Symbol.asyncIterator]();
      const target = { index, alternatives: this.#state.alternatives(), left: idleMax };
      liveness = new Liveness(transport, shared, target, connection, this.#cancel);
    } else {
      liveness = new StreamMonitor(transport, shared, this.#index, this.#connection!, this.#stalls, this.#cancel);
    }
    let isIdle = false;
    const timer = setTimeout(() => {
      isIdle = true;
      this.#cancel();
    }, idleMax);
    try {
      const next = await this.#messages.next();
      if (next.done) return { problem: "the stream ended", isSent: true, isTimeout: false };
      if (isOpen && this.#stalls > 0) this.#stalls--;
      return this.#state.recordMessage(next.value);
    } catch (error) {
      if (isOpen && (isIdle || liveness.isFrozen)) this.#stalls = Math.min(this.#stalls + 1, STALLS_MAX);
      if (liveness.isFrozen) return FROZEN;
      const problem = `no message within ${idleMax / 1000} s`;
      return isIdle ? { problem, isSent: true, isTimeout: true } : readFailure(error as ServiceError);
    } finally {
      clearTimeout(timer);
      liveness.stop();
    }
  }
}

/**
 * The state of a watch across streams. Each message advances the positions, and a new stream resumes after them, so no
 * event is lost or duplicated.
 */
class WatchState {
  readonly #positions = new Map<bigint, WatchPosition>();
  readonly #visited = new Set<number>();
  #index = 0;
  #since = 0;
  #failures = 0;
  #bestFailure: Failure | undefined;

  constructor(
    readonly shared: SharedState,
    private readonly request: MessageInitShape<typeof wire.WatchRequestSchema>,
    positions: readonly WatchPosition[],
  ) {
    for (const item of positions) this.#positions.set(item.range, item);
  }

  /** Resets the retry state before waiting for the next message. */
  resetRetries(): void {
    this.#since = performance.now();
    this.#visited.clear();
    this.#failures = 0;
    this.#bestFailure = undefined;
  }

  /** Returns the endpoint index and request for the next stream. */
  begin(): { index: number; request: Uint8Array } {
    const picked = this.shared.endpoints.pick(this.#visited);
    this.#index = this.shared.detours.around(picked, this.#visited) ?? picked;
    this.#visited.add(this.#index);
    const request = create(wire.WatchRequestSchema, {
      ...this.request,
      positions: this.positions(),
    } as typeof this.request);
    return { index: this.#index, request: toBinary(wire.WatchRequestSchema, request) };
  }

  /** The endpoints that have not been tried since the last message. */
  alternatives(): number[] {
    return this.shared.endpoints.others(this.#visited);
  }

  /** Advances the positions and returns the message's events. */
  recordMessage(message: Message): WatchEvent[] {
    this.shared.endpoints.markHealthy(this.#index);
    for (const { range, revision, key } of message.positions) this.#positions.set(range, { range, revision, key });
    return message.events.map((item) => new WatchEvent(item));
  }

  /**
   * Returns the delay before the next stream, in milliseconds. Throws the final error if the failure is permanent or
   * the timeout has expired.
   */
  failed(failure: Failure, timeout: number): number {
    const { endpoints } = this.shared;
    const { rejection } = failure;
    this.#failures++;
    this.#bestFailure = moreInformative(this.#bestFailure, failure);
    const hasUntried = this.#visited.size < endpoints.count;
    let maxDelay = backoff(this.#failures - 1);
    if (rejection !== undefined) {
      if (hasUntried && isNodeSpecific(failure)) return 0;
      if (!rejection.isRetryable) throw this.#error(failure);
      maxDelay = Math.min(rejection.retryAfter ?? maxDelay, RETRY_AFTER_MS_MAX);
    }
    this.shared.markFailed(this.#index);
    if (!hasUntried) {
      this.#visited.clear();
      if (isNodeSpecific(this.#bestFailure)) throw this.#error(this.#bestFailure);
    }
    if (performance.now() + maxDelay - this.#since >= timeout) throw this.#error(this.#bestFailure);
    // Another endpoint may be healthy, so try it immediately.
    return hasUntried && this.#failures === 1 ? 0 : jittered(maxDelay);
  }

  /** Returns the positions after the last message. */
  positions(): WatchPosition[] {
    return [...this.#positions.values()];
  }

  #error({ rejection, problem }: Failure): QuorateError {
    const outcome = { effect: "none", attempts: this.#failures } as const;
    if (rejection !== undefined) return new QuorateError(rejection.message, { ...rejection, ...outcome });
    return noResponse(problem, performance.now() - this.#since, this.shared.endpoints, outcome);
  }
}
