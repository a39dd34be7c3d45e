// Requests go straight to the node that serves them, and work when they cannot.
import assert from "node:assert/strict";
import { type AddressInfo, connect as dial, createServer } from "node:net";
import { after, before, test, type TestContext } from "node:test";
import { create } from "@bufbuild/protobuf";
import { Endpoints } from "../src/endpoints.js";
import { connect } from "../src/index.js";
import { Copies, GetRequestSchema, Level, ReceiptSchema, Role } from "../src/proto/quorate/v1/kv_pb.js";
import { RangesResponseSchema, StatusResponseSchema } from "../src/proto/topology_pb.js";
import { type Destination, Router } from "../src/routing.js";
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

test("a replica is kept, and only linearizable requests leave the region", () => {
  const router = new Router(new Endpoints(["a:1", "b:1", "c:1", "d:1"]));
  const eventual = (copies: Copies) => ({ level: Level.EVENTUAL, copies });
  const [one, quorum, local] = [Copies.ONE, Copies.QUORUM, Copies.LOCAL].map(eventual);
  const linearizable = { level: Level.LINEARIZABLE, copies: Copies.UNSPECIFIED };
  const pick = (...rungs: (typeof one)[]) =>
    router.pick(create(GetRequestSchema, { key: Buffer.from("m"), consistency: { rungs } }), false, new Set());
  const serve = (to: Destination, node: bigint) =>
    router.succeeded(to, create(ReceiptSchema, { range: 7n, node, role: Role.PRIMARY, distanceUs: 1n }));
  serve(pick(one), 1n);
  for (const [index, region] of ["near", "near", "near", "far"].entries()) {
    const id = BigInt(index + 1);
    router.recordStatus(index, create(StatusResponseSchema, { nodes: [{ id, region }], answeredBy: id }));
  }
  const ranges = [{ id: 6n }, { id: 7n, start: Buffer.from("m"), leader: 4n }, { id: 8n, start: Buffer.from("n") }];
  router.recordRanges("default", create(RangesResponseSchema, { ranges }));

  serve(pick(one), 4n);
  const indexes = [pick(linearizable), pick(linearizable, local), pick(quorum), pick(one)].map((to) => to.index);
  assert.deepEqual(indexes, [3, 0, 0, 0]);
  const [first, concurrent] = [pick(one), pick(one)];
  serve(first, 2n);
  serve(concurrent, 3n);
  assert.equal(pick(one).index, 1);
  router.failed(pick(one), true);
  assert.deepEqual([pick(one).index, router.unidentified()], [0, [1]]);
});
