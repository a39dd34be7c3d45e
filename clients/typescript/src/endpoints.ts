// Endpoint selection and health tracking.

/** How long a failed endpoint is avoided while others are healthy. */
const AVOID_MS = 1000;

/** The health of a client's endpoints, by index. */
export class Endpoints {
  readonly #avoidUntil: number[];
  readonly #respondedAt: number[];
  #turn = 0;
  #sticky = 0;

  constructor(
    readonly addresses: readonly string[],
    private readonly clock: () => number = () => performance.now(),
  ) {
    this.#avoidUntil = addresses.map(() => 0);
    this.#respondedAt = addresses.map(() => -Infinity);
  }

  get count(): number {
    return this.addresses.length;
  }

  /** Picks an endpoint in round-robin order, preferring unvisited and then healthy ones. */
  pick(visited: ReadonlySet<number>): number {
    const order = this.#from(this.#turn++ % this.count);
    return (
      order.find((index) => !visited.has(index) && this.#isHealthy(index)) ??
      order.find((index) => !visited.has(index)) ??
      order.find((index) => this.#isHealthy(index)) ??
      order[0]
    );
  }

  /**
   * Picks the home endpoint: the same for as long as it is healthy, so that in the eventual store a write sees this
   * client's earlier writes.
   */
  pickSticky(visited: ReadonlySet<number>): number {
    const found = this.#from(this.#sticky).find((index) => !visited.has(index) && this.#isHealthy(index));
    if (found === undefined) return this.pick(visited);
    this.#sticky = found;
    return found;
  }

  /** Avoids the endpoint temporarily. */
  markFailed(index: number): void {
    this.#avoidUntil[index] = this.clock() + AVOID_MS;
  }

  /** Records that the endpoint served a request. */
  markHealthy(index: number): void {
    this.#avoidUntil[index] = 0;
    this.noteResponse(index);
  }

  /** Records that the endpoint's process is running. */
  noteResponse(index: number): void {
    this.#respondedAt[index] = this.clock();
  }

  /** Whether the endpoint has responded to any request in the last `period` milliseconds. */
  respondedWithin(index: number, period: number): boolean {
    return this.silence(index) < period;
  }

  /** The milliseconds since the endpoint's last response; infinite if it has failed since. */
  silence(index: number): number {
    return this.clock() - this.#respondedAt[index];
  }

  /** The endpoints that are not among `visited`. */
  others(visited: ReadonlySet<number>): number[] {
    return this.#from(0).filter((index) => !visited.has(index));
  }

  #isHealthy(index: number): boolean {
    return this.#avoidUntil[index] <= this.clock();
  }

  #from(first: number): number[] {
    return this.addresses.map((_, step) => (first + step) % this.count);
  }
}
