// The connections and state that a client shares with its sessions and keyspace clients.
import { setTimeout as pause } from "node:timers/promises";
import {
  create,
  type DescMessage,
  type DescMethodUnary,
  type MessageInitShape,
  type MessageShape,
} from "@bufbuild/protobuf";
import type { ServiceError } from "@grpc/grpc-js";
import { RetryState, SharedState } from "./attempts.js";
import { Endpoints } from "./endpoints.js";
import { readFailure } from "./failures.js";
import { FROZEN, Liveness } from "./liveness.js";
import type { Settings } from "./options.js";
import type { Receipt } from "./proto/quorate/v1/kv_pb.js";
import { Transport } from "./transport.js";

export type RpcResponse<O extends DescMessage> = MessageShape<O> & { receipt?: Receipt };

export class Link {
  readonly transport: Transport;
  readonly shared: SharedState;

  constructor(readonly settings: Settings) {
    this.transport = new Transport(settings);
    this.shared = new SharedState(new Endpoints(settings.endpoints));
  }

  /** Sends a request, and retries until it succeeds, fails permanently or times out. */
  async run<I extends DescMessage, O extends DescMessage>(
    method: DescMethodUnary<I, O>,
    request: MessageInitShape<I>,
    { timeout = this.settings.timeout, signal }: { timeout?: number; signal?: AbortSignal } = {},
  ): Promise<RpcResponse<O>> {
    const retry = new RetryState(this.shared, method, create(method.input, request), timeout);
    try {
      while (!this.transport.isEnded(signal)) {
        const { index, timeout } = retry.begin();
        let liveness: Liveness | undefined;
        try {
          const call = this.transport.call(index, method, retry.bytes, timeout, signal);
          liveness = new Liveness(this.transport, this.shared.endpoints, retry.target(), call.cancel);
          const response = (await call.response.finally(() => liveness?.stop())) as RpcResponse<O>;
          retry.succeeded(response.receipt);
          return response;
        } catch (error) {
          const failure = liveness?.isFrozen ? FROZEN : readFailure(error as ServiceError);
          if (this.transport.isEnded(signal)) throw retry.abortError(signal, failure);
          // If the signal interrupts the delay, the loop condition ends the request.
          await pause(retry.failed(failure), undefined, { signal }).catch(() => {});
        }
      }
      throw retry.abortError(signal);
    } finally {
      retry.close();
    }
  }
}
