// A mock node that records requests and responds or fails as scripted.
import { create, fromBinary, type MessageInitShape, type MessageShape, toBinary } from "@bufbuild/protobuf";
import { Metadata, Server, ServerCredentials, type ServerUnaryCall, status } from "@grpc/grpc-js";
import { ErrorInfoSchema, StatusSchema } from "../src/proto/error_details_pb.js";
import { Kv, type RequestId } from "../src/proto/quorate/v1/kv_pb.js";

type Method = "get" | "put" | "update" | "txn";
type Request<M extends Method> = (typeof Kv.method)[M]["input"] extends infer I ? I : never;
type Call = ServerUnaryCall<unknown, unknown>;

export class MockNode {
  readonly requests: { requestId?: RequestId }[] = [];
  endpoint = "";
  readonly #server = new Server();

  /** `handler` returns the response or error for each request, or undefined to never respond. */
  static async start<M extends Method>(
    name: M,
    handler: (call: Call) => MessageInitShape<(typeof Kv.method)[M]["output"]> | Error | undefined,
  ): Promise<MockNode> {
    const node = new MockNode();
    const method = Kv.method[name];
    const definition = {
      path: `/quorate.v1.Kv/${method.name}`,
      requestStream: false,
      responseStream: false,
      requestDeserialize: (bytes: Buffer) => fromBinary(method.input as Request<"get">, bytes),
      responseSerialize: (message: MessageShape<typeof method.output>) => Buffer.from(toBinary(method.output, message)),
      requestSerialize: () => Buffer.alloc(0),
      responseDeserialize: () => undefined,
    };
    node.#server.addService(
      { [name]: definition },
      {
        [name]: (call: Call, callback: (error: Error | null, response?: unknown) => void) => {
          node.requests.push(call.request as { requestId?: RequestId });
          const result = handler(call);
          if (result instanceof Error) callback(result);
          else if (result !== undefined) callback(null, create(method.output, result as never));
        },
      },
    );
    const port = await new Promise<number>((done, fail) =>
      node.#server.bindAsync("127.0.0.1:0", ServerCredentials.createInsecure(), (error, port) =>
        error === null ? done(port) : fail(error),
      ),
    );
    node.endpoint = `127.0.0.1:${port}`;
    return node;
  }

  stop(): void {
    this.#server.forceShutdown();
  }
}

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
