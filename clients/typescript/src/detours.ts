// Tracks the endpoints that are cut off from the majority, and the one that serves their requests instead. This module
// does no I/O; prober.ts finds out which endpoint is which.
//
// A mark has no timeout, because returning without a successful probe would serve stale data again.
import type { Receipt } from "./proto/quorate/v1/kv_pb.js";

/** The minimum time between the probes of an endpoint that is cut off. */
const RECHECK_MS = 5000;

/** A client's detour, and the endpoints that it replaces, by index. */
export class Detours {
  /** The time of each marked endpoint's last probe. */
  readonly #cutOff = new Map<number, number>();
  #detour: number | undefined;

  constructor(private readonly clock: () => number = () => performance.now()) {}

  /** Returns the endpoint to use instead of this one, if any. */
  around(index: number, visited: ReadonlySet<number>): number | undefined {
    const detour = this.#detour;
    return detour !== undefined && this.#cutOff.has(index) && !visited.has(detour) ? detour : undefined;
  }

  /** Records that `detour` served a level that the endpoint could not. */
  markCutOff(index: number, detour: number): void {
    this.#cutOff.set(index, this.clock());
    this.#cutOff.delete(detour);
    this.#detour = detour;
  }

  /** Records that the endpoint serves the level again. */
  clear(index: number): void {
    this.#cutOff.delete(index);
    if (this.#cutOff.size === 0) this.#detour = undefined;
  }

  /** Stops using an endpoint that has failed as the detour. */
  drop(index: number): void {
    if (this.#detour === index) this.#detour = undefined;
  }

  /** Returns whether to probe an endpoint that is cut off now, and if so, records the probe. */
  beginRecheck(index: number): boolean {
    const now = this.clock();
    if (now - (this.#cutOff.get(index) ?? now) < RECHECK_MS) return false;
    this.#cutOff.set(index, now);
    return true;
  }
}

/** Whether a request was served below its first rung, or without the replicas that its level relies on. */
export function isDegraded({ rung, fallback }: Receipt): boolean {
  return rung > 0 || fallback === "primaries" || fallback === "leader";
}
