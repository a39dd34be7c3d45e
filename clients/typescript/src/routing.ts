// Chooses the endpoint that can serve a request without forwarding it. This module does no I/O. A stale route only
// costs a hop, because any node accepts any request.
//
// A range's replica is the node that the cluster chose for an earlier request. The first eventual request goes to the
// home endpoint, which serves it if it has a replica, and otherwise forwards it to a random one of the nearest. The
// home endpoint also defines the client's region.
import { isMessage, type Message } from "@bufbuild/protobuf";
import type { Endpoints } from "./endpoints.js";
import {
  Ack,
  type Consistency,
  Copies,
  DeleteRequestSchema,
  Level,
  type Receipt,
  Role,
  type Rung,
  TxnRequestSchema,
} from "./proto/quorate/v1/kv_pb.js";
import type { NodeStatus, RangesResponse, StatusResponse } from "./proto/topology_pb.js";

/** Routes are fetched only after this many requests could have used them, so short-lived clients save the cost. */
const REFRESH_AFTER_MISSES = 16;
const REFRESH_PAUSE_MS_MIN = 2000;
const REFRESH_PAUSE_MS_MAX = 30_000;
/** A node waits 2 s for the reports of its peers. */
export const REFRESH_TIMEOUT_MS = 3000;
/** All routes are forgotten when this many keyspaces have some. */
const KEYSPACES_MAX = 1024;

/** The nodes that serve one range. */
interface Route {
  readonly range?: bigint;
  leader?: bigint;
  /** For eventual levels: the replica that has this client's earlier writes. */
  coordinator?: bigint;
  /** For weak reads of the log. Separate, so that they never move eventual requests away from the client's writes. */
  reader?: bigint;
}

/** The node that serves a level with the fewest hops. A `majority` waits for the log, if the range has one. */
type Preference = "leader" | "majority" | "coordinator" | "reader";

const CANDIDATES = {
  leader: ["leader"],
  majority: ["leader", "coordinator"],
  coordinator: ["coordinator"],
  reader: ["reader"],
} as const;

/** Where an attempt was sent, and why. */
export interface Destination {
  /** Undefined if the request has no single range. */
  readonly keyspace?: string;
  readonly preference: Preference;
  /** Whether a rung refers to the region of the node that receives the request. */
  readonly isLocal: boolean;
  readonly route: Route;
  /** A copy of the route at that time. */
  readonly sent: Route;
  readonly home: number;
  index: number;
  /** The endpoint that was avoided because it is cut off. */
  avoided?: number;
}

type Request = Message & { keyspace?: string; key?: Uint8Array; consistency?: Consistency };

class Keyspace {
  /** In the order of buckets, or of keys. */
  ranges: { bucket: number; start: Uint8Array; route: Route }[] = [];
  due = -Infinity;
  #misses = 0;
  #pause = 0;

  route(key: Uint8Array): Route | undefined {
    const { ranges } = this;
    if (ranges.length === 0) return undefined;
    const buckets = ranges[ranges.length - 1].bucket + 1;
    const bucket = buckets > 1 ? Number(stableHash(key) % BigInt(buckets)) : 0;
    let [low, high] = [0, ranges.length - 1];
    while (low < high) {
      const middle = (low + high + 1) >> 1;
      if ((ranges[middle].bucket - bucket || Buffer.compare(ranges[middle].start, key)) > 0) high = middle - 1;
      else low = middle;
    }
    return ranges[low].route;
  }

  /** Returns whether to refresh now: exponential backoff, which restarts after a quiet period. */
  recordMiss(now: number): boolean {
    if (++this.#misses < REFRESH_AFTER_MISSES || now < this.due) return false;
    const doubled = now > this.due + REFRESH_PAUSE_MS_MAX ? 0 : this.#pause * 2;
    this.#pause = Math.max(REFRESH_PAUSE_MS_MIN, Math.min(doubled, REFRESH_PAUSE_MS_MAX));
    this.#misses = 0;
    this.due = now + this.#pause;
    return true;
  }
}

/** A client's routes. */
export class Router {
  /** The node of each endpoint that has identified itself since it last failed. */
  readonly #nodes: (NodeStatus | undefined)[];
  readonly #keyspaces = new Map<string, Keyspace>();

  constructor(
    private readonly endpoints: Endpoints,
    private readonly clock: () => number = () => performance.now(),
  ) {
    this.#nodes = endpoints.addresses.map(() => undefined);
  }

  /** Picks the endpoint of a request's next attempt. */
  pick(request: Request, isEventualByDefault: boolean, visited: ReadonlySet<number>): Destination {
    const { endpoints } = this;
    const rungs = request.consistency?.rungs ?? [];
    const preference = preferenceOf(rungs, isEventualByDefault);
    const isLocal = rungs.some(({ copies }) => copies === Copies.LOCAL || copies === Copies.LOCAL_QUORUM);
    const isEventual = preference === "majority" || preference === "coordinator";
    const home = preference === "leader" && !isLocal ? 0 : endpoints.pickSticky(isEventual ? visited : new Set());
    const key = endpoints.count > 1 ? routingKey(request) : undefined;
    const keyspace = key && (request.keyspace || "default");
    const route = (key && this.#keyspaces.get(keyspace!)?.route(key)) ?? {};
    const to: Destination = { keyspace, preference, isLocal, route, sent: { ...route }, home, index: home };
    const routed = CANDIDATES[preference]
      .map((candidate) => this.#endpointOf(route[candidate], to))
      .find((index) => index !== undefined && !visited.has(index));
    if (routed !== undefined) {
      to.index = routed;
    } else if (!isEventual && (!isLocal || visited.has(home))) {
      const next = endpoints.pick(visited);
      if (visited.has(home) || this.#nodes[home] === undefined || this.#allows(next, to)) to.index = next;
    }
    return to;
  }

  /** Learns from a receipt, and returns whether to refresh the routes of the keyspace. */
  succeeded(to: Destination, receipt: Receipt): boolean {
    if (to.keyspace === undefined || receipt.range === 0n) return false;
    if (receipt.distanceUs === 0n && this.#nodes[to.index]?.region !== receipt.region) {
      // Another region received the request, so the endpoint is a load balancer or has a new node.
      this.#nodes[to.index] = undefined;
    }
    if (receipt.range === to.route.range) {
      this.#learn(to, receipt);
      // The receipt of an eventual request does not confirm the leader.
      if (to.preference !== "majority" && !this.#nodes.includes(undefined)) return false;
    }
    if (!this.#keyspaces.has(to.keyspace)) {
      if (this.#keyspaces.size >= KEYSPACES_MAX) this.#keyspaces.clear();
      this.#keyspaces.set(to.keyspace, new Keyspace());
    }
    return this.#keyspaces.get(to.keyspace)!.recordMiss(this.clock());
  }

  /** Forgets the nodes that a failed attempt may have been routed to. */
  failed(to: Destination, isNodeFault: boolean): void {
    for (const candidate of CANDIDATES[to.preference]) to.route[candidate] = undefined;
    if (isNodeFault) this.#nodes[to.index] = undefined;
  }

  /** Whether the endpoint may serve as a detour. A local level stays in the home endpoint's region. */
  isEligible(index: number, to: Destination): boolean {
    return !to.isLocal || index === to.home || this.#allows(index, to);
  }

  /** The endpoints whose node is unknown. */
  unidentified(): number[] {
    return this.#nodes.flatMap((node, index) => (node === undefined ? [index] : []));
  }

  /** Records the node behind an endpoint. */
  recordStatus(index: number, status: StatusResponse): void {
    this.#nodes[index] = status.nodes.find((node) => node.id === status.answeredBy);
  }

  /** Records a keyspace's ranges and leaders. Known replicas are kept. */
  recordRanges(name: string, response: RangesResponse): void {
    const keyspace = this.#keyspaces.get(name);
    if (keyspace === undefined) return;
    const known = new Map(keyspace.ranges.map(({ route }) => [route.range, route]));
    keyspace.ranges = response.ranges.map(({ id, bucket, start, leader }) => {
      return { bucket, start, route: Object.assign(known.get(id) ?? { range: id }, { leader }) };
    });
  }

  /** Records that the user may not list a keyspace's ranges. Each further call would be audited. */
  stopRefreshes(name: string): void {
    const keyspace = this.#keyspaces.get(name);
    if (keyspace !== undefined) keyspace.due = Infinity;
  }

  #learn(to: Destination, { node, role, level, replicas }: Receipt): void {
    const { route, sent, preference } = to;
    if (role === Role.LEADER) route.leader = node;
    if (role === Role.FOLLOWER && level?.level === Level.LINEARIZABLE) {
      // A follower lists the leader that confirmed its read.
      route.leader = replicas.find((id) => id !== node);
    }
    if (preference === "leader" || role === Role.STAND_IN || this.#endpointOf(node, to) === undefined) return;
    // A replica is replaced only if it has not changed since the attempt began, or else concurrent requests would keep
    // alternating between two.
    if (preference === "reader") {
      if (route.reader === sent.reader) route.reader = node;
    } else if (route.coordinator === sent.coordinator) {
      route.coordinator = route.reader = node;
    }
  }

  /** The node's endpoint, if the attempt may go there. */
  #endpointOf(id: bigint | undefined, to: Destination): number | undefined {
    if (id === undefined) return undefined;
    const index = this.#nodes[to.home]?.id === id ? to.home : this.#nodes.findIndex((node) => node?.id === id);
    return index >= 0 && this.#allows(index, to) ? index : undefined;
  }

  /** Whether the attempt may go to this endpoint instead of the home endpoint. */
  #allows(index: number, to: Destination): boolean {
    if (to.preference === "leader" && !to.isLocal) return true;
    const [home, other] = [this.#nodes[to.home], this.#nodes[index]];
    if (home === undefined || other === undefined || home.region !== other.region) return false;
    // Without regions, a local level refers to the zone.
    return !to.isLocal || home.region !== "" || home.zone === other.zone;
  }
}

/** The server's hash for partitioning: 64-bit FNV-1a, followed by the splitmix64 mixer. */
function stableHash(key: Uint8Array): bigint {
  let value = 0xcbf29ce484222325n;
  for (const byte of key) value = BigInt.asUintN(64, (value ^ BigInt(byte)) * 0x100000001b3n);
  value = BigInt.asUintN(64, (value ^ (value >> 30n)) * 0xbf58476d1ce4e5b9n);
  value = BigInt.asUintN(64, (value ^ (value >> 27n)) * 0x94d049bb133111ebn);
  return value ^ (value >> 31n);
}

/** The first rung decides, because it serves most requests. */
function preferenceOf(rungs: readonly Rung[], isEventualByDefault: boolean): Preference {
  const first = rungs.at(0);
  if (first === undefined || first.level === Level.UNSPECIFIED) return isEventualByDefault ? "coordinator" : "leader";
  // The receipt of a write that may fall back does not name the leader.
  if (first.level === Level.LINEARIZABLE && rungs.some((rung) => rung.level === Level.EVENTUAL)) return "majority";
  if (first.level !== Level.EVENTUAL) return first.level === Level.LINEARIZABLE ? "leader" : "reader";
  const isMajority = first.copies === Copies.QUORUM || first.copies === Copies.ALL;
  return isMajority && first.ack === Ack.DISK ? "majority" : "coordinator";
}

/** Undefined if the request has no single range. A transaction is decided in the range of its greatest key. */
function routingKey(request: Request): Uint8Array | undefined {
  const { key } = request;
  if (isMessage(request, DeleteRequestSchema) && request.prefix) return undefined;
  if (!isMessage(request, TxnRequestSchema)) return key;
  const operations = [...request.then, ...request.otherwise].flatMap(({ operation }) => operation.value ?? []);
  const keys = [...request.compare, ...operations].map((item) => item.key);
  return keys.sort((left, right) => Buffer.compare(left, right)).at(-1);
}
