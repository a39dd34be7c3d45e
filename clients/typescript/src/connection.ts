// One connection to an endpoint: a gRPC channel that shares its socket with no other, and closes when it is unused.
import { isIP, type Socket } from "node:net";
import type { ConnectionOptions } from "node:tls";
import { ChannelCredentials, Client, connectivityState } from "@grpc/grpc-js";
import { MESSAGE_MAX_BYTES } from "./attempts.js";
import { ADDRESS_SOURCE, type Name, SCHEME } from "./resolver.js";

const CHANNEL_OPTIONS = {
  // Connect to nodes directly, ignoring `http_proxy`.
  "grpc.enable_http_proxy": 0,
  // The client has its own retry policy, which knows what is safe to resend.
  "grpc.enable_retries": 0,
  "grpc.service_config_disable_resolution": 1,
  // With the global pool, a new channel could reuse the socket of the one that it replaces.
  "grpc.use_local_subchannel_pool": 1,
  "grpc.max_send_message_length": MESSAGE_MAX_BYTES,
  "grpc.max_receive_message_length": MESSAGE_MAX_BYTES,
  "grpc.initial_reconnect_backoff_ms": 100,
  "grpc.max_reconnect_backoff_ms": 500,
  // A ping waits behind the data that was sent before it, so pings only clean up; health checks detect a frozen
  // endpoint.
  "grpc.keepalive_time_ms": 10_000,
  "grpc.keepalive_timeout_ms": 60_000,
};

/** A reference-counted connection, opened by its first call. Its creator has the first reference. */
export class Connection {
  readonly client: Client;
  readonly #sockets = new Set<Socket>();
  #references = 1;

  /** `turn` selects the first address to try, if the host name has several. */
  constructor(
    name: Name,
    readonly credentials: ChannelCredentials | undefined,
    turn: number,
  ) {
    const observed = observeSockets(credentials ?? ChannelCredentials.createInsecure(), (socket) => {
      this.#sockets.add(socket.once("close", () => this.#sockets.delete(socket)));
      if (this.isClosed) this.#destroySockets();
    });
    const options = { ...CHANNEL_OPTIONS, [ADDRESS_SOURCE]: () => name.addresses(turn) };
    this.client = new Client(`${SCHEME}:${name.authority}`, observed, options);
  }

  get isReady(): boolean {
    return this.client.getChannel().getConnectivityState(false) === connectivityState.READY;
  }

  get isClosed(): boolean {
    return this.#references === 0;
  }

  /** Keeps the connection open until the matching `release`. */
  retain(): this {
    this.#references++;
    return this;
  }

  /** Drops a reference. The last one closes the connection. */
  release(): void {
    if (--this.#references > 0) return;
    this.client.close();
    this.#destroySockets();
  }

  /** gRPC leaves a socket open until the peer completes the handshake or closes it, which a frozen one never does. */
  #destroySockets(): void {
    // First let gRPC shut the channel down, so that it does not reconnect.
    setImmediate(() => this.#sockets.forEach((socket) => socket.destroy()));
  }
}

/** Returns equivalent credentials that report each TCP connection before its handshake. */
function observeSockets(credentials: ChannelCredentials, report: (socket: Socket) => void): ChannelCredentials {
  const observed = Object.create(credentials) as ChannelCredentials;
  observed._createSecureConnector = (...parameters) => {
    const connector = credentials._createSecureConnector(...parameters);
    // gRPC sends any host as the server's name, but TLS forbids an address there. The certificate is still checked.
    const { connectionOptions: tls } = connector as { connectionOptions?: ConnectionOptions };
    if (tls?.servername !== undefined && isIP(tls.servername) !== 0) delete tls.servername;
    const connect = connector.connect.bind(connector);
    connector.connect = (socket) => {
      report(socket);
      return connect(socket);
    };
    return connector;
  };
  return observed;
}
