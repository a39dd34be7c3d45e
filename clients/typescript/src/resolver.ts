// Name resolution. gRPC tries a name's addresses in order, so every connection would reach the same node. This resolver
// wraps gRPC's DNS resolver, sorts the addresses, and starts at the one that the channel selects.
import { type ChannelOptions, experimental } from "@grpc/grpc-js";

/** The scheme of targets that use this resolver. */
export const SCHEME = "quorate-dns";
/** The channel option with the index of the first address to try, modulo their number. */
export const FIRST_ADDRESS = "quorate.first_address";

class RotatingResolver implements experimental.Resolver {
  readonly #dns: experimental.Resolver;

  constructor({ path }: experimental.GrpcUri, listener: experimental.ResolverListener, options: ChannelOptions) {
    const first = options[FIRST_ADDRESS] as number;
    const reorder: experimental.ResolverListener = (found, ...rest) =>
      listener(found.ok ? experimental.statusOrFromValue(rotated(found.value, first)) : found, ...rest);
    this.#dns = experimental.createResolver({ scheme: "dns", path }, reorder, options);
  }

  /** The name that TLS verifies. */
  static getDefaultAuthority({ path }: experimental.GrpcUri): string {
    return path;
  }

  updateResolution(): void {
    this.#dns.updateResolution();
  }

  destroy(): void {
    this.#dns.destroy();
  }
}

function rotated(addresses: experimental.Endpoint[], first: number): experimental.Endpoint[] {
  const { endpointToString } = experimental;
  const sorted = [...addresses].sort((left, right) => (endpointToString(left) < endpointToString(right) ? -1 : 1));
  return sorted.map((_, step) => sorted[(first + step) % sorted.length]);
}

experimental.registerResolver(SCHEME, RotatingResolver);
