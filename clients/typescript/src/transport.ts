// The gRPC transport: each endpoint's current connection, and calls. The retry policy is in attempts.ts.
import { randomInt } from "node:crypto";
import { setTimeout as pause } from "node:timers/promises";
import { type DescMessage, fromBinary, type MessageShape } from "@bufbuild/protobuf";
import { type ChannelCredentials, type ClientReadableStream, status } from "@grpc/grpc-js";
import { Connection } from "./connection.js";
import { abortError } from "./errors.js";
import type { Settings } from "./options.js";
import { Name } from "./resolver.js";

/** The minimum time between replacements of an endpoint's failed connection, and between its spare connections. */
export const RECONNECT_MS = 500;
/** The time that a replacement has to connect and answer a health check. */
const REPLACEMENT_TIMEOUT_MS = 3000;

const HEALTH_CHECK = "/grpc.health.v1.Health/Check";
/** Attempts share a pending health check for this long. */
const HEALTH_CHECK_SHARING_MS = 250;
const NO_RESPONSE_CODES = new Set([status.UNAVAILABLE, status.DEADLINE_EXCEEDED, status.CANCELLED]);

/** The part of a method's descriptor that a call needs. */
interface Method<O extends DescMessage> {
  parent: { typeName: string };
  name: string;
  output: O;
}

/** The connections of one endpoint. */
interface Slot {
  name: Name;
  current?: Connection;
  /** When the latest replacement began, or was adopted. */
  replacedAt: number;
  /** Resolves when the replacement in flight is adopted or given up. */
  replacement?: Promise<void>;
  /** The slot has no reference to it, so it closes with its last health check. */
  spare?: Connection;
  spareOpenedAt: number;
  /** Selects the first address of the next connection. */
  turn: number;
}

/** A health check that concurrent attempts share. It is cancelled when none waits for it. */
interface HealthCheck {
  call: { cancel(): void };
  waiters: Set<(hasResponded: boolean) => void>;
  sentAt: number;
}

/** A client's connections, opened lazily. Methods that return one throw if the client is closed. */
export class Transport {
  readonly #slots: Slot[];
  readonly #healthChecks = new WeakMap<Connection, HealthCheck>();
  readonly #calls = new Set<{ cancel(): void }>();
  #isClosed = false;

  constructor(readonly settings: Settings) {
    this.#slots = settings.endpoints.map((endpoint) => ({
      name: new Name(endpoint.split("://").at(-1)!),
      replacedAt: -Infinity,
      spareOpenedAt: -Infinity,
      // A random start spreads clients over the addresses of a name.
      turn: randomInt(1 << 16),
    }));
  }

  /** Whether the client is closed or the signal is aborted. */
  isEnded(signal?: AbortSignal): boolean {
    return this.#isClosed || (signal?.aborted ?? false);
  }

  /** Returns the connection for an endpoint's next call. */
  connection(index: number): Connection {
    const slot = this.#slots[index];
    const { current } = slot;
    if (current !== undefined && !this.#isObsolete(index, current)) return current;
    const opened = this.open(index);
    if (current === undefined) return (slot.current = opened);
    this.adopt(index, opened);
    opened.release();
    return opened;
  }

  /**
   * Starts to replace a connection after a failure that another node might not have, unless that is done, in flight or
   * recent. It stays in use until the new one responds, because a node without a majority still serves the weak levels.
   */
  replace(failed: Connection): void {
    const index = this.#slots.findIndex(({ current }) => current === failed);
    const slot = this.#slots[index] as Slot | undefined;
    if (slot === undefined || slot.replacement || performance.now() - slot.replacedAt < RECONNECT_MS) return;
    slot.replacedAt = performance.now();
    const candidate = this.open(index);
    slot.replacement = new Promise((resolve) => {
      const probe = this.probe(candidate, (hasResponded) => {
        clearTimeout(timer);
        if (hasResponded && slot.current === failed) this.adopt(index, candidate);
        slot.replacement = undefined;
        resolve();
      });
      const timer = setTimeout(() => probe.cancel(), REPLACEMENT_TIMEOUT_MS);
    });
    candidate.release();
  }

  /** Delays a retry by up to `limit` milliseconds, if it would return to the node that failed. */
  async awaitReplacement(limit: number): Promise<void> {
    const [{ replacement }, ...others] = this.#slots;
    if (replacement && others.length === 0) await Promise.race([replacement, pause(limit, undefined, { ref: false })]);
  }

  /** Whether the endpoint's calls use this connection. */
  isCurrent(index: number, connection: Connection): boolean {
    return this.#slots[index].current === connection;
  }

  /** Returns an additional connection to an endpoint, which may reach another node. The caller must release it. */
  open(index: number): Connection {
    if (this.#isClosed) throw abortError(undefined);
    const slot = this.#slots[index];
    return new Connection(slot.name, this.#credentials(index), slot.turn++);
  }

  /** Like `open`, but callers within RECONNECT_MS share one connection. Returns undefined if that has been closed. */
  spare(index: number): Connection | undefined {
    const slot = this.#slots[index];
    if (performance.now() - slot.spareOpenedAt < RECONNECT_MS) {
      return slot.spare?.isClosed ? undefined : slot.spare?.retain();
    }
    slot.spareOpenedAt = performance.now();
    return (slot.spare = this.open(index));
  }

  /** Makes an open connection the endpoint's current one. The previous one closes after its calls in flight. */
  adopt(index: number, connection: Connection): void {
    const slot = this.#slots[index];
    if (this.#isClosed || slot.current === connection) return;
    slot.current?.release();
    slot.current = connection.retain();
    slot.replacedAt = performance.now();
  }

  /** Sends a request. Rejects with gRPC's ServiceError, also once the call has been cancelled. */
  call<O extends DescMessage>(
    connection: Connection,
    method: Method<O>,
    request: Uint8Array,
    timeout: number,
    signal?: AbortSignal,
    metadata = this.settings.metadata(),
  ): { response: Promise<MessageShape<O>>; cancel: () => void } {
    let cancel!: () => void;
    const response = new Promise<MessageShape<O>>((resolve, reject) => {
      const call = connection.client.makeUnaryRequest(
        pathOf(method),
        asBuffer,
        (bytes) => read(method.output, bytes),
        request,
        metadata,
        { deadline: Date.now() + timeout },
        (error, response) => {
          this.#finish(call, connection);
          signal?.removeEventListener("abort", cancel);
          if (error === null) resolve(response!);
          else reject(error);
        },
      );
      cancel = () => call.cancel();
      this.#track(call, connection);
      signal?.addEventListener("abort", cancel);
    });
    return { response, cancel };
  }

  /**
   * Sends a health check, or joins a recent one. Any status from the server counts as a response, and the connection is
   * then open during `done`.
   */
  probe(connection: Connection, done: (hasResponded: boolean) => void): { cancel(): void } {
    const latest = this.#healthChecks.get(connection);
    const isUsable = latest?.waiters.size && performance.now() - latest.sentAt < HEALTH_CHECK_SHARING_MS;
    const { waiters, call } = isUsable ? latest : this.#sendHealthCheck(connection);
    waiters.add(done);
    return {
      cancel() {
        if (!waiters.delete(done)) return;
        if (waiters.size === 0) call.cancel();
        process.nextTick(done, false);
      },
    };
  }

  /** Opens a server stream. */
  stream<O extends DescMessage>(
    connection: Connection,
    method: Method<O>,
    request: Uint8Array,
  ): ClientReadableStream<MessageShape<O>> {
    const call = connection.client.makeServerStreamRequest(
      pathOf(method),
      asBuffer,
      (bytes) => read(method.output, bytes),
      request,
      this.settings.metadata(),
    );
    // The reader still receives errors. This listener keeps an abandoned stream from crashing the process.
    call.on("error", () => {});
    call.on("status", () => this.#finish(call, connection));
    this.#track(call, connection);
    return call;
  }

  /** Closes all connections and cancels calls in flight. */
  close(): void {
    this.#isClosed = true;
    for (const call of this.#calls) call.cancel();
    for (const slot of this.#slots) {
      slot.current?.release();
      slot.current = undefined;
    }
  }

  #sendHealthCheck(connection: Connection): HealthCheck {
    const waiters: HealthCheck["waiters"] = new Set();
    const call = connection.client.makeUnaryRequest(HEALTH_CHECK, asBuffer, asBuffer, new Uint8Array(), (error) => {
      const waiting = [...waiters];
      waiters.clear();
      for (const done of waiting) done(error === null || !NO_RESPONSE_CODES.has(error.code));
      this.#finish(call, connection);
    });
    this.#track(call, connection);
    const check = { call, waiters, sentAt: performance.now() };
    this.#healthChecks.set(connection, check);
    return check;
  }

  #track(call: { cancel(): void }, connection: Connection): void {
    this.#calls.add(call);
    connection.retain();
  }

  #finish(call: { cancel(): void }, connection: Connection): void {
    if (this.#calls.delete(call)) connection.release();
  }

  #isObsolete(index: number, connection: Connection): boolean {
    // The channel would reconnect with certificates that were replaced.
    return !connection.isReady && connection.credentials !== this.#credentials(index);
  }

  #credentials(index: number): ChannelCredentials | undefined {
    return this.settings.endpoints[index].startsWith("http://") ? undefined : this.settings.credentials?.();
  }
}

function pathOf(method: Method<DescMessage>): string {
  return `/${method.parent.typeName}/${method.name}`;
}

function asBuffer(bytes: Uint8Array): Buffer {
  return Buffer.from(bytes.buffer, bytes.byteOffset, bytes.length);
}

function read<O extends DescMessage>(schema: O, bytes: Buffer): MessageShape<O> {
  // Slices of a Buffer are Buffers, so convert it to give callers plain Uint8Arrays.
  return fromBinary(schema, new Uint8Array(bytes.buffer, bytes.byteOffset, bytes.length));
}
