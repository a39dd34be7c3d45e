// The gRPC transport. The retry policy is in attempts.ts.
import { type DescMessage, fromBinary, type MessageShape } from "@bufbuild/protobuf";
import { ChannelCredentials, Client, type ClientReadableStream, connectivityState, status } from "@grpc/grpc-js";
import { MESSAGE_MAX_BYTES } from "./attempts.js";
import { abortError } from "./errors.js";
import type { Settings } from "./options.js";

const CHANNEL_OPTIONS = {
  // Connect to nodes directly, ignoring `http_proxy`.
  "grpc.enable_http_proxy": 0,
  // The client has its own retry policy, which knows what is safe to resend.
  "grpc.enable_retries": 0,
  "grpc.max_send_message_length": MESSAGE_MAX_BYTES,
  "grpc.max_receive_message_length": MESSAGE_MAX_BYTES,
  "grpc.initial_reconnect_backoff_ms": 100,
  "grpc.max_reconnect_backoff_ms": 500,
  // A frozen or partitioned server is detected after the sum of these two.
  "grpc.keepalive_time_ms": 1000,
  "grpc.keepalive_timeout_ms": 1000,
};

const HEALTH_CHECK = "/grpc.health.v1.Health/Check";
const NO_RESPONSE_CODES = new Set([status.UNAVAILABLE, status.DEADLINE_EXCEEDED, status.CANCELLED]);

/** The part of a method's descriptor that a call needs. */
interface Method<O extends DescMessage> {
  parent: { typeName: string };
  name: string;
  output: O;
}

/** A client's gRPC channels, opened lazily. */
export class Transport {
  readonly #clients = new Map<number, { client: Client; credentials?: ChannelCredentials }>();
  readonly #calls = new Set<{ cancel(): void }>();
  #isClosed = false;

  constructor(private readonly settings: Settings) {}

  /** Whether the client is closed or the signal is aborted. */
  isEnded(signal?: AbortSignal): boolean {
    return this.#isClosed || (signal?.aborted ?? false);
  }

  /** Sends a request to an endpoint. Rejects with gRPC's ServiceError, also once the call has been cancelled. */
  call<O extends DescMessage>(
    index: number,
    method: Method<O>,
    request: Uint8Array,
    timeout: number,
    signal?: AbortSignal,
  ): { response: Promise<MessageShape<O>>; cancel: () => void } {
    const client = this.#client(index);
    let cancel!: () => void;
    const response = new Promise<MessageShape<O>>((resolve, reject) => {
      const call = client.makeUnaryRequest(
        pathOf(method),
        asBuffer,
        (bytes) => read(method.output, bytes),
        request,
        this.settings.metadata(),
        { deadline: Date.now() + timeout },
        (error, response) => {
          this.#calls.delete(call);
          signal?.removeEventListener("abort", cancel);
          if (error === null) resolve(response!);
          else reject(error);
        },
      );
      cancel = () => call.cancel();
      this.#calls.add(call);
      signal?.addEventListener("abort", cancel);
    });
    return { response, cancel };
  }

  /** Sends a health check. Any status from the server counts as a response. */
  probe(index: number, done: (hasResponded: boolean) => void): { cancel(): void } {
    return this.#client(index).makeUnaryRequest(HEALTH_CHECK, asBuffer, asBuffer, new Uint8Array(), (error) =>
      done(error === null || !NO_RESPONSE_CODES.has(error.code)),
    );
  }

  /** Opens a server stream. */
  stream<O extends DescMessage>(
    index: number,
    method: Method<O>,
    request: Uint8Array,
  ): ClientReadableStream<MessageShape<O>> {
    const call = this.#client(index).makeServerStreamRequest(
      pathOf(method),
      asBuffer,
      (bytes) => read(method.output, bytes),
      request,
      this.settings.metadata(),
    );
    // The reader still receives errors. This listener keeps an abandoned stream from crashing the process.
    call.on("error", () => {});
    call.on("status", () => this.#calls.delete(call));
    this.#calls.add(call);
    return call;
  }

  /** Closes all channels and cancels calls in flight. */
  close(): void {
    this.#isClosed = true;
    for (const call of this.#calls) call.cancel();
    for (const { client } of this.#clients.values()) client.close();
    this.#clients.clear();
  }

  #client(index: number): Client {
    if (this.#isClosed) throw abortError(undefined);
    const known = this.#clients.get(index);
    if (known?.client.getChannel().getConnectivityState(false) === connectivityState.READY) return known.client;
    const [address, scheme] = this.settings.endpoints[index].split("://").reverse();
    const credentials = scheme === "http" ? undefined : this.settings.credentials?.();
    if (known !== undefined && known.credentials === credentials) return known.client;
    // The channel would reconnect with the certificates that were replaced.
    known?.client.close();
    const client = new Client(address, credentials ?? ChannelCredentials.createInsecure(), CHANNEL_OPTIONS);
    this.#clients.set(index, { client, credentials });
    return client;
  }
}

function pathOf(method: Method<DescMessage>): string {
  return `/${method.parent.typeName}/${method.name}`;
}

function asBuffer(bytes: Uint8Array): Buffer {
  return Buffer.from(bytes.buffer, bytes.byteOffset, bytes.length);
}

function read<O extends DescMessage>(schema: O, bytes: Buffer): MessageShape<O> {
  // Slices of a Buffer are Buffers, so convert it to give callers plain Uint8Arrays.
  return fromBinary(schema, new Uint8Array(bytes.buffer, bytes.byteOffset, bytes.length));
}
