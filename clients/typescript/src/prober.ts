// Looks for a node that serves a ladder's first rung, after a response that fell back. A fallback is a success, so
// retries alone would leave the client at an isolated node. Only requests start probes, which run in the background.
import { create, isMessage, type Message, toBinary } from "@bufbuild/protobuf";
import { type ServiceError, status } from "@grpc/grpc-js";
import type { SharedState } from "./attempts.js";
import type { Connection } from "./connection.js";
import { isDegraded } from "./detours.js";
import { Ack, type Consistency, GetRequestSchema, Kv, TxnRequestSchema } from "./proto/quorate/v1/kv_pb.js";
import type { Destination } from "./routing.js";
import type { Transport } from "./transport.js";

/** The minimum time between the starts of two rounds. */
const ROUND_MS_MIN = 500;
/** A probe's timeout is its rung's budget, up to this. */
const PROBE_MS_MAX = 500;
/** The additional time for a probe that has to connect first. */
const CONNECT_MS = 500;
/** The new connections per round if the only endpoint may be a load balancer. Otherwise there is one. */
const BALANCER_CONNECTIONS = 3;
/** For requests without a key, such as a scan of all keys. */
const KEY_DEFAULT = new Uint8Array(1);

type Request = Message & {
  keyspace?: string;
  consistency?: Consistency;
  key?: Uint8Array;
  /** A flag in a delete. */
  prefix?: Uint8Array | boolean;
  start?: Uint8Array;
};

/** A serialized get at one rung. */
interface Probe {
  bytes: Uint8Array;
  timeoutMs: number;
}

/** Runs a client's probes, and applies their results to its detours and connections. */
export class Prober {
  #isInRound = false;
  #roundStartedAt = -Infinity;
  #lastProbe: Probe | undefined;

  constructor(
    private readonly transport: Transport,
    private readonly shared: SharedState,
  ) {}

  /** Starts a round after a degraded response from `to`, unless one is running or recent. Returns whether it did. */
  startRound(request: Request, to: Destination): boolean {
    const now = performance.now();
    if (this.#isInRound || now - this.#roundStartedAt < ROUND_MS_MIN || this.transport.isEnded()) return false;
    this.#isInRound = true;
    this.#roundStartedAt = now;
    this.#lastProbe = probeOf(request);
    void this.#round(this.#lastProbe, to).finally(() => (this.#isInRound = false));
    return true;
  }

  /** Probes an endpoint that a request has avoided, if that is due, and ends its detour if it has recovered. */
  recheck(index: number): void {
    const { detours } = this.shared;
    if (this.#lastProbe === undefined || !detours.beginRecheck(index)) return;
    void this.#send(this.#lastProbe, this.transport.connection(index), true).served.then((isServed) => {
      if (isServed) detours.clear(index);
    });
  }

  /** Probes the suspect endpoint, new connections to it, and the other endpoints. Never rejects. */
  async #round(probe: Probe, to: Destination): Promise<void> {
    const { transport } = this;
    const { detours, endpoints, router } = this.shared;
    const suspect = to.index;
    const own = this.#send(probe, transport.connection(suspect), true);
    const others = endpoints.others(new Set([suspect])).filter((index) => router.isEligible(index, to));
    const suspects = Array<number>(endpoints.count === 1 ? BALANCER_CONNECTIONS : 1).fill(suspect);
    const candidates = [...others, ...suspects].map((index) => {
      const connection = index === suspect ? transport.open(index) : transport.connection(index).retain();
      return { index, connection, ...this.#send(probe, connection, false) };
    });
    const first = Promise.any(
      candidates.map(async (candidate) => {
        if (await candidate.served) return candidate;
        throw new Error("not served");
      }),
    ).catch(() => undefined);
    const winner = (await own.served) ? undefined : await first;
    if (winner?.index === suspect) {
      transport.adopt(suspect, winner.connection);
      detours.clear(suspect);
    } else if (winner !== undefined) {
      detours.markCutOff(suspect, winner.index);
    }
    for (const { cancel, connection } of candidates) {
      cancel();
      connection.release();
    }
  }

  #send(probe: Probe, connection: Connection, isSuspect: boolean): { served: Promise<boolean>; cancel: () => void } {
    const timeout = probe.timeoutMs + (connection.isReady ? 0 : CONNECT_MS);
    // The mark lets a proxy tell a probe from the program's own reads.
    const mark = this.transport.settings.metadata().clone();
    mark.set("quorate-probe", "1");
    const { response, cancel } = this.transport.call(connection, Kv.method.get, probe.bytes, timeout, undefined, mark);
    const served = response.then(
      ({ receipt }) => receipt === undefined || !isDegraded(receipt),
      // A user who may only write cannot compare nodes, so the client moves on until its writes stop falling back.
      (error: ServiceError) => error.code === status.PERMISSION_DENIED && !isSuspect,
    );
    return { served, cancel };
  }
}

function probeOf(request: Request): Probe {
  const first = request.consistency?.rungs.at(0);
  const timeoutMs = Math.min(first?.budgetMs || PROBE_MS_MAX, PROBE_MS_MAX);
  const rungs = first === undefined ? [] : [{ ...first, strict: false, ack: Ack.DISK, budgetMs: timeoutMs }];
  const get = { keyspace: request.keyspace, key: firstKey(request), consistency: { rungs, noSession: true } };
  return { bytes: toBinary(GetRequestSchema, create(GetRequestSchema, get)), timeoutMs };
}

function firstKey(request: Request): Uint8Array {
  const keys = [request.key, request.prefix, request.start];
  if (isMessage(request, TxnRequestSchema)) {
    const operations = [...request.then, ...request.otherwise].map(({ operation }) => operation.value);
    keys.push([...request.compare, ...operations].at(0)?.key);
  }
  return keys.find((key): key is Uint8Array => key instanceof Uint8Array && key.length > 0) ?? KEY_DEFAULT;
}
