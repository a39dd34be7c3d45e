// Watches: what happens to keys, over lost connections, nodes and leaders.
import { setTimeout as pause } from "node:timers/promises";
import { create, type MessageInitShape, type MessageShape, toBinary } from "@bufbuild/protobuf";
import type { ClientReadableStream, ServiceError } from "@grpc/grpc-js";
import { Entry } from "./answers.js";
import { backoff, jittered, type Known, noAnswer, RETRY_AFTER_MS_MAX } from "./attempts.js";
import { ended, QuorateError } from "./errors.js";
import { type Failure, isOneNodesView, readFailure, tellingMore } from "./failures.js";
import { FROZEN, Liveness } from "./liveness.js";
import * as wire from "./proto/quorate/v1/watch_pb.js";
import { type Data, data } from "./values.js";
import type { Wires } from "./wires.js";

/** A server says every 5 s how far the watch has come. A stream that is silent for this long is lost. */
const SILENCE_MS_MAX = 20_000;

/** How far a watch has come in one range. */
export interface WatchPosition {
  readonly range: bigint;
  readonly revision: bigint;
  readonly key?: Uint8Array;
}

export interface WatchOptions {
  /** One key, instead of a prefix. */
  key?: Data;
  /** The first key, instead of a prefix. */
  start?: Data;
  /** Keys before this one. */
  end?: Data;
  /** Also tell what has happened since this revision, as far as the keyspace keeps its history. */
  from?: bigint;
  /** Go on where an earlier watch of the same keys had come to. */
  positions?: readonly WatchPosition[];
  /** With each event what it has replaced. */
  previous?: boolean;
  /** Ends the watch: it rejects with the reason `ABORTED`. */
  signal?: AbortSignal;
}

/** One committed put or delete. */
export class WatchEvent {
  readonly kind: "put" | "delete";
  /** The key as the event left it; of a delete the key and the revision alone. */
  readonly entry: Entry;
  /** What was there before, if it was asked for and is not collected yet. */
  readonly previous: Entry | undefined;
  /** Values that were written concurrently, beside this one. */
  readonly siblings: readonly Entry[];

  constructor(event: wire.WatchEvent) {
    this.kind = event.kind === wire.WatchEvent_Kind.DELETE ? "delete" : "put";
    this.entry = new Entry(event.entry!);
    this.previous = event.previous && new Entry(event.previous);
    this.siblings = event.siblings.map((it) => new Entry(it));
  }

  /** The key as text. Throws a TypeError if it is not UTF-8. */
  get keyText(): string {
    return this.entry.keyText;
  }

  /** The new value as text; undefined: the key was deleted. Throws a TypeError if it is not UTF-8. */
  get text(): string | undefined {
    return this.kind === "put" ? this.entry.text : undefined;
  }
}

type Message = MessageShape<typeof wire.WatchResponseSchema>;

/**
 * A watch under way. It yields each committed put and delete once, those of a key in their order, and waits for the
 * next one for ever. When its connection or node is lost, it goes on at another one. Leaving its `for await` ends it.
 *
 * Rejects where it cannot go on: with the reason `REVISION_COLLECTED` it was away for longer than the keyspace keeps
 * its history.
 */
export class Watch implements AsyncIterableIterator<WatchEvent> {
  readonly #course: Course;
  readonly #events: AsyncGenerator<WatchEvent, void, void>;
  #stream: ClientReadableStream<Message> | undefined;
  #messages: AsyncIterator<Message> | undefined;
  #positions: readonly WatchPosition[] = [];
  #isClosed = false;

  private constructor(
    private readonly wires: Wires,
    course: Course,
    private readonly signal: AbortSignal | undefined,
  ) {
    this.#course = course;
    this.#events = this.#follow();
    signal?.addEventListener("abort", this.#cancel);
  }

  /** @internal Resolves once a server has taken the watch on: its first message says where it begins. */
  static async begin(
    wires: Wires,
    known: Known,
    keyspace: string,
    prefix: Data,
    options: WatchOptions,
    patience: number,
  ): Promise<Watch> {
    const request = {
      keyspace,
      prefix: data(prefix, "prefix"),
      key: data(options.key ?? "", "key"),
      start: data(options.start ?? "", "start"),
      end: data(options.end ?? "", "end"),
      fromRevision: options.from,
      previous: options.previous,
    };
    const watch = new Watch(wires, new Course(known, request, options.positions ?? []), options.signal);
    try {
      watch.#first = await watch.#receive(patience);
    } catch (error) {
      watch.close();
      throw error;
    }
    watch.#positions = watch.#course.positions();
    return watch;
  }

  /** What was told before anybody asked for it. */
  #first: WatchEvent[] | undefined;

  /** The next event. */
  next(): Promise<IteratorResult<WatchEvent, void>> {
    return this.#events.next();
  }

  /** Ends the watch, as `close`. */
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
   * Where another watch of the same keys goes on, also in another process. Events come in bundles, and this moves
   * behind one when the next is asked for: the last few events may come again there, and none is left out.
   */
  get positions(): readonly WatchPosition[] {
    return this.#positions;
  }

  /** Ends the watch. A `next` that waits is done. */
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
        this.#positions = this.#course.positions();
        events = await this.#receive();
      }
    } finally {
      this.close();
    }
  }

  /** Takes the next message, from whichever endpoint. With `patience` it is looked for that long, milliseconds. */
  async #receive(patience = Infinity): Promise<WatchEvent[]> {
    this.#course.seek();
    while (!this.#isClosed) {
      if (this.wires.isEnded(this.signal)) throw ended(this.signal);
      const failure = await this.#read(Math.min(SILENCE_MS_MAX, patience));
      if (Array.isArray(failure)) return failure;
      this.#messages = undefined;
      this.#cancel();
      if (this.#isClosed || this.wires.isEnded(this.signal)) continue;
      await pause(this.#course.failed(failure, patience), undefined, { signal: this.signal }).catch(() => {});
    }
    return [];
  }

  /** The events of the next message of the stream, or why there is none. */
  async #read(silenceMax: number): Promise<WatchEvent[] | Failure> {
    // From the first message on, HTTP/2 keep-alives detect a frozen endpoint.
    let liveness: Liveness | undefined;
    if (this.#messages === undefined) {
      const { index, request } = this.#course.begin();
      this.#stream = this.wires.stream(index, wire.Watch.method.watch, request);
      this.#messages = this.#stream[Symbol.asyncIterator]();
      const target = { index, alternatives: this.#course.alternatives(), left: silenceMax };
      liveness = new Liveness(this.wires, this.#course.known.endpoints, target, this.#cancel);
    }
    let isSilent = false;
    const timer = setTimeout(() => {
      isSilent = true;
      this.#cancel();
    }, silenceMax);
    try {
      const { done, value } = await this.#messages.next();
      if (!done) return this.#course.take(value);
      return { problem: "the stream has ended", isSent: true, isTimeout: false };
    } catch (error) {
      if (liveness?.isFrozen) return FROZEN;
      const problem = `nothing came within ${silenceMax / 1000} s`;
      return isSilent ? { problem, isSent: true, isTimeout: true } : readFailure(error as ServiceError);
    } finally {
      clearTimeout(timer);
      liveness?.stop();
    }
  }
}

/**
 * The way of a watch over its streams. What a server has told moves the positions, and the next stream begins behind
 * them: so no event is lost, and none comes twice.
 */
class Course {
  readonly #positions = new Map<bigint, WatchPosition>();
  readonly #visited = new Set<number>();
  #index = 0;
  #since = 0;
  #failures = 0;
  #told: Failure | undefined;

  constructor(
    readonly known: Known,
    private readonly request: MessageInitShape<typeof wire.WatchRequestSchema>,
    positions: readonly WatchPosition[],
  ) {
    for (const it of positions) this.#positions.set(it.range, it);
  }

  /** From now on a server is looked for. */
  seek(): void {
    this.#since = performance.now();
    this.#visited.clear();
    this.#failures = 0;
    this.#told = undefined;
  }

  /** The endpoint of the next stream, and what to ask it for. */
  begin(): { index: number; request: Uint8Array } {
    this.#index = this.known.endpoints.pick(this.#visited);
    this.#visited.add(this.#index);
    const request = create(wire.WatchRequestSchema, {
      ...this.request,
      positions: this.positions(),
    } as typeof this.request);
    return { index: this.#index, request: toBinary(wire.WatchRequestSchema, request) };
  }

  /** The endpoints that have not been tried since the last message. */
  alternatives(): number[] {
    return this.known.endpoints.others(this.#visited);
  }

  /** Takes note of what was told. */
  take(message: Message): WatchEvent[] {
    this.known.endpoints.isFine(this.#index);
    for (const { range, revision, key } of message.positions) this.#positions.set(range, { range, revision, key });
    return message.events.map((it) => new WatchEvent(it));
  }

  /**
   * Returns the pause before the next stream, milliseconds. Throws what went wrong if there is to be none: it cannot
   * pass, or the patience is at its end.
   */
  failed(failure: Failure, patience: number): number {
    const { endpoints } = this.known;
    const { refusal } = failure;
    this.#failures++;
    this.#told = tellingMore(this.#told, failure);
    const hasUntried = this.#visited.size < endpoints.count;
    let longest = backoff(this.#failures - 1);
    if (refusal !== undefined) {
      if (hasUntried && isOneNodesView(failure)) return 0;
      if (!refusal.isRetryable) throw this.#error(failure);
      longest = Math.min(refusal.retryAfter ?? longest, RETRY_AFTER_MS_MAX);
    }
    endpoints.rest(this.#index);
    if (!hasUntried) {
      this.#visited.clear();
      if (isOneNodesView(this.#told)) throw this.#error(this.#told);
    }
    if (performance.now() + longest - this.#since >= patience) throw this.#error(this.#told);
    // Another endpoint may be well.
    return hasUntried && this.#failures === 1 ? 0 : jittered(longest);
  }

  /** Behind the last message. */
  positions(): WatchPosition[] {
    return [...this.#positions.values()];
  }

  #error({ refusal, problem }: Failure): QuorateError {
    const fate = { effect: "none", attempts: this.#failures } as const;
    if (refusal !== undefined) return new QuorateError(refusal.message, { ...refusal, ...fate });
    return noAnswer(problem, performance.now() - this.#since, this.known.endpoints, fate);
  }
}
