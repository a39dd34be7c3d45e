// A TCP load balancer on a free port.
import { type AddressInfo, connect as dial, createServer, type Socket } from "node:net";
import type { TestContext } from "node:test";

/** Relays each new connection to the next target. Open connections stay where they are. */
export class Balancer {
  endpoint = "";
  /** The number of connections so far. */
  accepted = 0;
  /** The connections that clients have not closed. */
  readonly open = new Set<Socket>();
  /** Targets to which, and from which, nothing is forwarded. */
  readonly frozen = new Set<string>();
  /** Called with the bytes that clients send. */
  onData: (bytes: Buffer) => void = () => {};

  private constructor(public targets: string[]) {}

  /** Starts a balancer that stops when the test ends. */
  static async start(context: TestContext, ...targets: string[]): Promise<Balancer> {
    const balancer = new Balancer(targets);
    const server = createServer({ noDelay: true }, (inbound) => balancer.#relay(inbound));
    await new Promise<void>((done) => server.listen(0, "127.0.0.1", done));
    context.after(() => {
      server.close();
      for (const socket of balancer.open) socket.destroy();
    });
    balancer.endpoint = `127.0.0.1:${(server.address() as AddressInfo).port}`;
    return balancer;
  }

  #relay(inbound: Socket): void {
    // Without a target, the endpoint is unreachable.
    if (this.targets.length === 0) return void inbound.destroy();
    const target = this.targets[this.accepted++ % this.targets.length];
    const [host, port] = target.split(":");
    const outbound = dial({ port: Number(port), host, noDelay: true });
    this.open.add(inbound);
    inbound.on("data", (bytes) => this.onData(bytes)).on("close", () => this.open.delete(inbound));
    for (const [from, to] of [
      [inbound, outbound],
      [outbound, inbound],
    ]) {
      from.on("data", (bytes) => this.frozen.has(target) || to.write(bytes));
      from.on("error", () => {}).on("close", () => to.destroy());
    }
  }
}
