// The connections and state that a client shares with its sessions and keyspace clients.
import { setTimeout as pause } from "node:timers/promises";
import {
  create,
  type DescMessage,
  type DescMethodUnary,
  type Message,
  type MessageInitShape,
  type MessageShape,
  toBinary,
} from "@bufbuild/protobuf";
import { type ServiceError, status } from "@grpc/grpc-js";
import { RetryState, SharedState } from "./attempts.js";
import { isDegraded } from "./detours.js";
import { Endpoints } from "./endpoints.js";
import { needsNewConnection, readFailure } from "./failures.js";
import { FROZEN, Liveness, probeDelay } from "./liveness.js";
import type { Settings } from "./options.js";
import { Prober } from "./prober.js";
import type { Receipt } from "./proto/quorate/v1/kv_pb.js";
import { RangesRequestSchema, RangesResponseSchema, StatusResponseSchema } from "./proto/topology_pb.js";
import { type Destination, REFRESH_TIMEOUT_MS } from "./routing.js";
import { SingleValues } from "./siblings.js";
import { OVERDUE, type Result, StalledAttempts } from "./stalled.js";
import { Transport } from "./transport.js";

export type RpcResponse<O extends DescMessage> = MessageShape<O> & { receipt?: Receipt };

const ADMIN = { typeName: "quorate.v1.Admin" };
/** The minimum time between the requests for the endpoints' regions that probe rounds cause. */
const IDENTIFY_MS = 30_000;

export class Link {
  readonly transport: Transport;
  readonly shared: SharedState;
  readonly singleValues = new SingleValues();
  readonly #prober: Prober;
  #identifiedAt = -Infinity;

  constructor(readonly settings: Settings) {
    this.transport = new Transport(settings);
    this.shared = new SharedState(new Endpoints(settings.endpoints));
    this.#prober = new Prober(this.transport, this.shared);
  }

  /** Sends a request, and retries until it succeeds, fails permanently or times out. */
  async run<I extends DescMessage, O extends DescMessage>(
    method: DescMethodUnary<I, O>,
    request: MessageInitShape<I>,
    { timeout = this.settings.timeout, signal }: { timeout?: number; signal?: AbortSignal } = {},
  ): Promise<RpcResponse<O>> {
    const message = create(method.input, request);
    const retry = new RetryState(this.shared, method, message, timeout);
    const stalled = new StalledAttempts<RpcResponse<O>>(retry);
    // If the signal interrupts a delay, the loop condition ends the request.
    const wait = (delay: number) => stalled.race(pause(delay, undefined, { signal }).catch(() => undefined), false);
    try {
      while (!this.transport.isEnded(signal)) {
        const delay = retry.budgetDelay();
        let result = await (delay > 0 ? wait(delay) : this.#attempt(method, retry, stalled, signal));
        if (result !== undefined && "failure" in result) {
          const { failure, connection } = result;
          if (this.transport.isEnded(signal)) throw retry.abortError(signal, failure);
          const kept = retry.assess(failure);
          if (connection && needsNewConnection(failure) && !kept.connection) this.transport.replace(connection);
          result = await wait(retry.failed(failure, kept));
          if (result === undefined) await this.transport.awaitReplacement(probeDelay(retry.target().left));
        }
        if (result === undefined) continue;
        const { receipt } = result.response;
        const to = retry.succeeded(receipt);
        if (to?.keyspace !== undefined) this.#refreshRoutes(to.keyspace, to.index);
        if (receipt !== undefined && isDegraded(receipt)) this.#findDetour(message, retry.destination);
        return result.response;
      }
      throw retry.abortError(signal);
    } finally {
      stalled.cancel();
      retry.close();
    }
  }

  #findDetour(request: Message, to: Destination): void {
    if (!this.#prober.startRound(request, to) || !to.isLocal || this.shared.endpoints.count === 1) return;
    // A local level can only move to an endpoint whose region is known.
    if (performance.now() - this.#identifiedAt < IDENTIFY_MS) return;
    this.#identifiedAt = performance.now();
    this.#identifyNodes();
  }

  /**
   * Fetches the keyspace's ranges and the endpoints' nodes in the background. Failures are ignored: requests work
   * without routes, and the refresh is repeated later.
   */
  #refreshRoutes(keyspace: string, from: number): void {
    const { router } = this.shared;
    const request = toBinary(RangesRequestSchema, create(RangesRequestSchema, { keyspace }));
    this.#fetch(from, "Ranges", request, RangesResponseSchema).then(
      (response) => router.recordRanges(keyspace, response),
      (error: ServiceError) => error.code === status.PERMISSION_DENIED && router.stopRefreshes(keyspace),
    );
    this.#identifyNodes();
  }

  #identifyNodes(): void {
    const { router } = this.shared;
    for (const index of router.unidentified()) {
      this.#fetch(index, "Status", new Uint8Array(), StatusResponseSchema).then(
        (response) => router.recordStatus(index, response),
        () => {},
      );
    }
  }

  async #fetch<O extends DescMessage>(index: number, name: string, request: Uint8Array, output: O) {
    const { transport } = this;
    const method = { parent: ADMIN, name, output };
    return transport.call(transport.connection(index), method, request, REFRESH_TIMEOUT_MS).response;
  }

  /** Sends an attempt, and returns the first response to any attempt, or why this one has failed or stalled. */
  async #attempt<O extends DescMessage>(
    method: DescMethodUnary<DescMessage, O>,
    retry: RetryState,
    stalled: StalledAttempts<RpcResponse<O>>,
    signal: AbortSignal | undefined,
  ): Promise<Result<RpcResponse<O>>> {
    const { transport, shared } = this;
    const { index, timeout } = retry.begin();
    const { avoided } = retry.destination;
    if (avoided !== undefined) this.#prober.recheck(avoided);
    if (!retry.isIdempotent) {
      const isAlive = await Liveness.check(transport, shared, retry.target(), signal);
      if (!isAlive || transport.isEnded(signal)) return { failure: { ...FROZEN, isSent: false } };
    }
    const target = retry.target();
    const connection = transport.connection(index);
    const to = retry.destination;
    const call = transport.call(connection, method, retry.bytes, Math.max(1, target.left), signal);
    const result = call.response.then(
      (response) => ({ response: response as RpcResponse<O> }),
      (error: ServiceError) => ({ failure: readFailure(error), connection }),
    );
    if (!retry.isIdempotent) return result;
    let liveness: Liveness | undefined;
    let timer: NodeJS.Timeout | undefined;
    const first = new Promise<Result<RpcResponse<O>>>((resolve) => {
      void result.then(resolve);
      const stall = (failure = OVERDUE) => resolve({ failure: { ...failure, isStalled: true }, connection });
      liveness = new Liveness(transport, shared, target, connection, () => stall(FROZEN));
      timer = setTimeout(stall, timeout);
    });
    let isStalled = false;
    try {
      const ended = await stalled.race(first, true);
      isStalled = "failure" in ended && ended.failure.isStalled === true;
      return ended;
    } finally {
      liveness?.stop();
      clearTimeout(timer);
      if (isStalled) stalled.add({ to, result, cancel: call.cancel });
      else call.cancel();
    }
  }
}
