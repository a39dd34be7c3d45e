// A mock node that records requests and responds or fails as scripted.
import type { TestContext } from "node:test";
import { setTimeout as pause } from "node:timers/promises";
import {
  create,
  type DescMessage,
  type DescMethod,
  fromBinary,
  type MessageInitShape,
  type MessageShape,
  toBinary,
} from "@bufbuild/protobuf";
import { Metadata, Server, ServerCredentials, type ServerUnaryCall, status } from "@grpc/grpc-js";
import { type Client, connect } from "../src/index.js";
import { ErrorInfoSchema, StatusSchema } from "../src/proto/error_details_pb.js";
import { Kv, type RequestId } from "../src/proto/quorate/v1/kv_pb.js";

type Name = "get" | "put" | "update" | "txn";
type Method = Pick<DescMethod, "name" | "input" | "output"> & { parent: { typeName: string } };
type Result<O extends DescMessage> = MessageInitShape<O> | Error | undefined;
/** Returns the response or error for each request, or undefined to never respond. */
type Handler<M extends Method> = (
  call: ServerUnaryCall<MessageShape<M["input"]>, unknown>,
) => Result<M["output"]> | Promise<Result<M["output"]>>;

const WAIT_MS_MAX = 30_000;

export class MockNode {
  readonly requests: { requestId?: RequestId }[] = [];
  endpoint = "";
  readonly #server = new Server();

  /** Starts a node with one method of the key-value service. */
  static start<N extends Name>(this: void, name: N, handler: Handler<(typeof Kv.method)[N]>): Promise<MockNode> {
    return new MockNode().on(Kv.method[name], handler).listen();
  }

  /** Adds a method. For a server stream, the result is its only message, or the error that ends it. */
  on<M extends Method>(method: M, handler: Handler<M>, type: "unary" | "serverStream" = "unary"): this {
    type Call = Parameters<Handler<M>>[0] & { write(message: unknown): void };
    const serve = async (call: Call, callback?: (error: Error | null, response?: unknown) => void) => {
      this.requests.push(call.request as { requestId?: RequestId });
      const result = await handler(call);
      if (result instanceof Error) return callback ? callback(result) : void call.emit("error", result);
      if (result !== undefined) return callback ? callback(null, result) : call.write(result);
    };
    this.#server.register(
      `/${method.parent.typeName}/${method.name}`,
      serve as never,
      (message) => Buffer.from(toBinary(method.output, create(method.output, message as never))),
      (bytes) => fromBinary(method.input, bytes),
      type,
    );
    return this;
  }

  /** Listens on a loopback address, by default on a free port. */
  async listen(host = "127.0.0.1", port = 0): Promise<this> {
    const bound = await new Promise<number>((done, fail) =>
      this.#server.bindAsync(`${host}:${port}`, ServerCredentials.createInsecure(), (error, port) =>
        error === null ? done(port) : fail(error),
      ),
    );
    this.endpoint = `${host}:${bound}`;
    return this;
  }

  /** Like `listen`, and stops when the test ends. */
  during(context: TestContext, host?: string, port?: number): Promise<this> {
    context.after(() => this.stop());
    return this.listen(host, port);
  }

  stop(): void {
    this.#server.forceShutdown();
  }
}

/** Returns a client that is closed when the test ends. */
export function clientOf(context: TestContext, ...targets: { endpoint: string }[]): Client {
  const client = connect({ endpoints: targets.map(({ endpoint }) => endpoint), timeout: WAIT_MS_MAX });
  context.after(() => client.close());
  return client;
}

/** Polls until the condition holds. Throws after a deadline. */
export async function until(condition: () => boolean | Promise<boolean>): Promise<void> {
  const deadline = performance.now() + WAIT_MS_MAX;
  while (!(await condition())) {
    if (performance.now() > deadline) throw new Error(`timed out waiting for ${String(condition)}`);
    await pause(10);
  }
}

/** The error of a node that is cut off. */
export const noMajority = (): Error => rejection(status.UNAVAILABLE, "NO_MAJORITY", { effect: "none" });

/** Simulates a broken connection. */
export const lost = (): Error => Object.assign(new Error(), { code: status.UNAVAILABLE, details: "it broke" });

/** Returns an error in the server's format. */
export function rejection(code: status, reason: string, info: Record<string, string>): Error {
  const detail = {
    typeUrl: "type.googleapis.com/google.rpc.ErrorInfo",
    value: toBinary(ErrorInfoSchema, create(ErrorInfoSchema, { reason, domain: "quorate", metadata: info })),
  };
  const bytes = toBinary(StatusSchema, create(StatusSchema, { code, message: reason, details: [detail] }));
  const metadata = new Metadata();
  metadata.set("grpc-status-details-bin", Buffer.from(bytes));
  return Object.assign(new Error(), { code, details: reason, metadata });
}
