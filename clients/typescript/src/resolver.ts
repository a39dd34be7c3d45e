// Name resolution. gRPC tries a name's addresses in order, so every connection would reach the same node. This resolver
// starts at the one that the channel selects. A lookup only adds knowledge: while the name server fails or is slow, the
// last addresses that it returned stay in use.
import { promises as dns } from "node:dns";
import { setTimeout as pause } from "node:timers/promises";
import { type ChannelOptions, experimental, status } from "@grpc/grpc-js";

/** The scheme of targets that use this resolver. */
export const SCHEME = "quorate-dns";
/** The channel option with an `AddressSource`. */
export const ADDRESS_SOURCE = "quorate.address_source";

/** For this long after the start of a lookup, a connection prefers its result to the known addresses. */
const LOOKUP_WAIT_MS = 250;
/** The minimum time between two lookups for the same connection. A failed request replaces its connection sooner. */
const LOOKUP_INTERVAL_MS = 30_000;

/** Returns the addresses of one connection, in the order in which to try them. */
type AddressSource = () => Promise<experimental.Endpoint[]>;

/** The addresses of one endpoint. It runs at most one lookup at a time, which outlives the connection that began it. */
export class Name {
  readonly #host: string;
  readonly #port: number;
  /** The sorted result of the last lookup that succeeded. */
  #addresses: string[] = [];
  /** Resolves when the known addresses should be used. Undefined unless a lookup is in flight. */
  #lookup: Promise<void> | undefined;

  /** `authority` is a valid `HOST:PORT`. */
  constructor(readonly authority: string) {
    const colon = authority.lastIndexOf(":");
    this.#host = authority.slice(0, colon).replace(/^\[|\]$/g, "");
    this.#port = Number(authority.slice(colon + 1));
  }

  /** The best known addresses, from the one with the index `turn`, modulo their number. Rejects if there are none. */
  async addresses(turn: number): Promise<experimental.Endpoint[]> {
    await (this.#lookup ??= this.#lookUp());
    return this.#addresses.map((_, step, all) => ({
      addresses: [{ host: all[(turn + step) % all.length], port: this.#port }],
    }));
  }

  #lookUp(): Promise<void> {
    const ended = dns
      .lookup(this.#host, { all: true })
      .then((found) => void (this.#addresses = [...new Set(found.map(({ address }) => address))].sort()))
      .finally(() => (this.#lookup = undefined));
    if (this.#addresses.length === 0) return ended;
    return Promise.race([ended.catch(() => {}), pause(LOOKUP_WAIT_MS, undefined, { ref: false })]);
  }
}

class RotatingResolver implements experimental.Resolver {
  readonly #source: AddressSource;
  /** The latest resolution, unless it has failed or the channel has become idle. */
  #latest: { startedAt: number } | undefined;

  constructor(
    private readonly target: experimental.GrpcUri,
    private readonly listener: experimental.ResolverListener,
    options: ChannelOptions,
  ) {
    this.#source = options[ADDRESS_SOURCE] as AddressSource;
  }

  /** The name that TLS verifies. */
  static getDefaultAuthority({ path }: experimental.GrpcUri): string {
    return path;
  }

  updateResolution(): void {
    if (this.#latest !== undefined && performance.now() - this.#latest.startedAt < LOOKUP_INTERVAL_MS) return;
    const own = (this.#latest = { startedAt: performance.now() });
    this.#source().then(
      (found) => this.#latest === own && this.listener(experimental.statusOrFromValue(found), {}, null, ""),
      (error: Error) => {
        if (this.#latest !== own) return;
        this.#latest = undefined;
        const details = `Name resolution failed for target ${this.target.path}: ${error.message}`;
        this.listener(experimental.statusOrFromError({ code: status.UNAVAILABLE, details }), {}, null, "");
      },
    );
  }

  destroy(): void {
    this.#latest = undefined;
  }
}

experimental.registerResolver(SCHEME, RotatingResolver);
