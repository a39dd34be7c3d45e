// Which endpoint to ask next, and which one to let rest.

/** How long an endpoint that failed is passed over while others are well. */
const REST_MS = 1000;

/** What is known of a client's endpoints, by their index. */
export class Endpoints {
  readonly #restUntil: number[];
  readonly #respondedAt: number[];
  #turn = 0;
  #atHand = 0;

  constructor(
    readonly addresses: readonly string[],
    private readonly clock: () => number = () => performance.now(),
  ) {
    this.#restUntil = addresses.map(() => 0);
    this.#respondedAt = addresses.map(() => -Infinity);
  }

  get count(): number {
    return this.addresses.length;
  }

  /** By turns, first those that are well and not visited, last any. */
  pick(visited: ReadonlySet<number>): number {
    const order = this.#from(this.#turn++ % this.count);
    return (
      order.find((index) => !visited.has(index) && this.#isWell(index)) ??
      order.find((index) => !visited.has(index)) ??
      order.find((index) => this.#isWell(index)) ??
      order[0]
    );
  }

  /**
   * For the eventual store: always the same one, as long as it is well, so that what this client writes meets what it
   * has written.
   */
  pickAtHand(visited: ReadonlySet<number>): number {
    const found = this.#from(this.#atHand).find((index) => !visited.has(index) && this.#isWell(index));
    if (found === undefined) return this.pick(visited);
    this.#atHand = found;
    return found;
  }

  /** Passes the endpoint over for a while. */
  rest(index: number): void {
    this.#restUntil[index] = this.clock() + REST_MS;
  }

  /** Takes note that the endpoint answered. */
  isFine(index: number): void {
    this.#restUntil[index] = 0;
    this.noteResponse(index);
  }

  /** Records that the endpoint's process is running. */
  noteResponse(index: number): void {
    this.#respondedAt[index] = this.clock();
  }

  /** Whether the endpoint has responded to any request in the last `period` milliseconds. */
  respondedWithin(index: number, period: number): boolean {
    return this.clock() - this.#respondedAt[index] < period;
  }

  /** The endpoints that are not among `visited`. */
  others(visited: ReadonlySet<number>): number[] {
    return this.#from(0).filter((index) => !visited.has(index));
  }

  #isWell(index: number): boolean {
    return this.#restUntil[index] <= this.clock();
  }

  #from(first: number): number[] {
    return this.addresses.map((_, step) => (first + step) % this.count);
  }
}
