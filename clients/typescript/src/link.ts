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
import { Errand, Known } from "./attempts.js";
import { Endpoints } from "./endpoints.js";
import { readFailure } from "./failures.js";
import { FROZEN, Liveness } from "./liveness.js";
import type { Settings } from "./options.js";
import type { Receipt } from "./proto/quorate/v1/kv_pb.js";
import { Wires } from "./wires.js";

export type Answer<O extends DescMessage> = MessageShape<O> & { receipt?: Receipt };

export class Link {
  readonly wires: Wires;
  readonly known: Known;

  constructor(readonly settings: Settings) {
    this.wires = new Wires(settings);
    this.known = new Known(new Endpoints(settings.endpoints));
  }

  /** Sends a request, and retries until it succeeds, fails permanently or times out. */
  async run<I extends DescMessage, O extends DescMessage>(
    method: DescMethodUnary<I, O>,
    request: MessageInitShape<I>,
    { timeout = this.settings.timeout, signal }: { timeout?: number; signal?: AbortSignal } = {},
  ): Promise<Answer<O>> {
    const errand = new Errand(this.known, method, create(method.input, request), timeout);
    try {
      while (!this.wires.isEnded(signal)) {
        const { index, timeout } = errand.begin();
        let liveness: Liveness | undefined;
        try {
          const call = this.wires.call(index, method, errand.bytes, timeout, signal);
          liveness = new Liveness(this.wires, this.known.endpoints, errand.target(), call.cancel);
          const answer = (await call.answer.finally(() => liveness?.stop())) as Answer<O>;
          errand.answered(answer.receipt);
          return answer;
        } catch (error) {
          const failure = liveness?.isFrozen ? FROZEN : readFailure(error as ServiceError);
          if (this.wires.isEnded(signal)) throw errand.ended(signal, failure);
          // If the signal interrupts the delay, the loop condition ends the request.
          await pause(errand.failed(failure), undefined, { signal }).catch(() => {});
        }
      }
      throw errand.ended(signal);
    } finally {
      errand.close();
    }
  }
}
