// Requests go straight to the node that serves them, and work when they cannot.
import assert from "node:assert/strict";
import { type AddressInfo, connect as dial, createServer } from "node:net";
import { after, before, test, type TestContext } from "node:test";
import { connect } from "../src/index.js";
import { Cluster, skip } from "./cluster.js";

const KEYS = 40;

let cluster: Cluster;

before(async () => {
  if (skip) return;
  cluster = await Cluster.start("--nodes", "5");
  cluster.run("keyspace", "create", "hashed", "--partitioning", "hash(6)", "--replication", "3");
});

after(() => cluster?.stop());

/** Relays each connection to the next target, and reports each request for a key under routed/. */
async function balancer(context: TestContext, targets: string[], onRequest = () => {}): Promise<string> {
  let turn = 0;
  const server = createServer({ noDelay: true }, (inbound) => {
    // Without a target, the endpoint is unreachable.
    if (targets.length === 0) return void inbound.destroy();
    const [host, port] = targets[turn++ % targets.length].split(":");
    const outbound = dial({ port: Number(port), host, noDelay: true });
    inbound.on("data", (bytes) => bytes.includes("routed/") && onRequest());
    inbound.on("error", () => outbound.destroy()).pipe(outbound);
    outbound.on("error", () => inbound.destroy()).pipe(inbound);
  });
  await new Promise<void>((done) => server.listen(0, "127.0.0.1", done));
  context.after(() => server.close());
  return `127.0.0.1:${(server.address() as AddressInfo).port}`;
}

test("requests are not forwarded", { skip }, async (context) => {
  let receiver = 0;
  const endpoints = await Promise.all(
    cluster.ready.nodes.map(({ id }, index) => balancer(context, [cluster.endpoints[index]], () => (receiver = id))),
  );
  const client = connect({ endpoints, keyspace: "hashed" });
  context.after(() => client.close());
  for (const level of ["linearizable", "stale", "eventual:one", "eventual:quorum"]) {
    const deadline = Date.now() + 40_000;
    for (let direct = 0, turn = 0; direct < KEYS; turn++) {
      assert.ok(Date.now() < deadline, `requests at ${level} are forwarded`);
      const { node, role } = (await client.get(`routed/${turn % KEYS}`, { level })).receipt;
      direct = node === receiver && (level !== "linearizable" || role === "leader") ? direct + 1 : 0;
    }
  }
});

test("requests work through load balancers and one reachable endpoint", { skip }, async (context) => {
  const nodes = cluster.endpoints;
  for (const lists of [[nodes], [nodes, nodes.slice(2)], [[], [nodes[2]]]]) {
    const endpoints = await Promise.all(lists.map((targets) => balancer(context, targets)));
    const client = connect({ endpoints, keyspace: "hashed" });
    context.after(() => client.close());
    for (let key = 0; key < KEYS; key++) await client.put(`routed/${key}`, "v", { level: "eventual:quorum" });
  }
});
