// A client leaves a node whose responses fall back, against mock nodes.
import assert from "node:assert/strict";
import { test, type TestContext } from "node:test";
import { status } from "@grpc/grpc-js";
import { Detours } from "../src/detours.js";
import type { Client } from "../src/index.js";
import { type Consistency, type GetRequest, Kv, Level } from "../src/proto/quorate/v1/kv_pb.js";
import { StatusRequestSchema, StatusResponseSchema } from "../src/proto/topology_pb.js";
import { Balancer } from "./balancer.js";
import { clientOf, lost, MockNode, noMajority, rejection, until } from "./mock-node.js";

const LADDER = "linearizable@400ms > eventual:one";
const STATUS = {
  parent: { typeName: "quorate.v1.Admin" },
  name: "Status",
  input: StatusRequestSchema,
  output: StatusResponseSchema,
};

/** A node that serves only the last rung of a ladder while it is isolated. All gets are probes. */
class Node extends MockNode {
  state: "healthy" | "isolated" | "down" = "healthy";
  mayRead = true;
  readonly probes: GetRequest[] = [];

  constructor(
    readonly id: bigint,
    region: string,
  ) {
    super();
    this.on(STATUS, () => ({ nodes: [{ id, region }], answeredBy: id }));
    this.on(Kv.method.put, ({ request }) => this.#serve(request.consistency));
    this.on(Kv.method.get, ({ request }) => {
      this.probes.push(request);
      if (this.mayRead) return this.#serve(request.consistency);
      return rejection(status.PERMISSION_DENIED, "PERMISSION_DENIED", { effect: "none" });
    });
  }

  #serve({ rungs }: Pick<Consistency, "rungs"> = { rungs: [] }) {
    if (this.state === "down") return lost();
    if (this.state === "healthy") return { receipt: { node: this.id } };
    if (rungs.length > 1) return { receipt: { node: this.id, rung: rungs.length - 1 } };
    return rungs[0].level === Level.EVENTUAL ? { receipt: { node: this.id, fallback: "primaries" } } : noMajority();
  }
}

/** Starts one node per region. The first one is isolated. */
async function start(context: TestContext, ...regions: string[]): Promise<Node[]> {
  const nodes = await Promise.all(regions.map((region, index) => new Node(BigInt(index + 1), region).during(context)));
  nodes[0].state = "isolated";
  return nodes;
}

async function writer(client: Client, level = LADDER): Promise<number> {
  return (await client.put("k", "v", { level })).receipt.node;
}

for (const level of [LADDER, "eventual:quorum,memory"]) {
  test(`${level} leaves an isolated node`, async (context) => {
    const nodes = await start(context, "", "");
    const client = clientOf(context, ...nodes).keyspace("shop");
    assert.equal(await writer(client, level), 1);
    await until(async () => (await writer(client, level)) === 2);
    const [{ keyspace, key, consistency }] = nodes[1].probes;
    assert.deepEqual([keyspace, Buffer.from(key).toString(), consistency?.noSession], ["shop", "k", true]);
    assert.deepEqual(
      consistency?.rungs.map(({ ack }) => ack),
      [0],
    );
  });
}

test("healthy responses start no probes", async (context) => {
  const [, ...nodes] = await start(context, "", "", "");
  const client = clientOf(context, ...nodes);
  for (let count = 0; count < 20; count++) await writer(client);
  assert.deepEqual([...nodes[0].probes, ...nodes[1].probes], []);
});

test("a client stays if no node is better, and limits its probes", async (context) => {
  const nodes = await start(context, "", "");
  nodes[1].state = "isolated";
  const client = clientOf(context, ...nodes);
  const startedAt = performance.now();
  await until(async () => {
    assert.equal(await writer(client), 1);
    return nodes[1].probes.length >= 3;
  });
  assert.ok(performance.now() - startedAt >= 1000);
});

test("a client returns home only after a successful probe", async (context) => {
  const nodes = await start(context, "", "");
  const client = clientOf(context, ...nodes);
  await until(async () => (await writer(client)) === 2);
  const now = performance.now.bind(performance);
  let skippedMs = 5000;
  context.mock.method(performance, "now", () => now() + skippedMs);
  const probes = nodes[0].probes.length;
  await until(async () => {
    assert.equal(await writer(client), 2);
    return nodes[0].probes.length > probes;
  });
  nodes[0].state = "healthy";
  skippedMs += 5000;
  await until(async () => (await writer(client)) === 1);
});

for (const state of ["isolated", "down"] as const) {
  test(`a detour that is ${state} is replaced`, async (context) => {
    const nodes = await start(context, "", "", "");
    nodes[2].state = "isolated";
    const client = clientOf(context, ...nodes);
    await until(async () => (await writer(client)) === 2);
    [nodes[1].state, nodes[2].state] = [state, "healthy"];
    await until(async () => (await writer(client)) === 3);
  });
}

test("local levels stay in the home region", async (context) => {
  const nodes = await start(context, "near", "far", "near");
  nodes[2].state = "isolated";
  const client = clientOf(context, ...nodes);
  const local = "eventual:local_quorum > eventual:local";
  await until(async () => (await writer(client)) === 2);
  assert.equal(await writer(client, local), 1);
  nodes[2].state = "healthy";
  await until(async () => {
    const node = await writer(client, local);
    assert.notEqual(node, 2);
    return node === 3;
  });
});

test("a user who may only write moves on", async (context) => {
  const nodes = await start(context, "", "");
  for (const node of nodes) node.mayRead = false;
  const client = clientOf(context, ...nodes);
  await until(async () => (await writer(client)) === 2);
});

test("behind a balancer, a new connection replaces the isolated one", async (context) => {
  const [isolated, healthy] = await start(context, "", "");
  const balancer = await Balancer.start(context, isolated.endpoint, isolated.endpoint, healthy.endpoint);
  const client = clientOf(context, balancer);
  await until(async () => (await writer(client)) === 2);
  await until(() => balancer.open.size === 1);
  await client.close();
  await until(() => balancer.open.size === 0);
});

test("a detour is used once per request, and its endpoint is probed every 5 s", () => {
  let now = 0;
  const detours = new Detours(() => now);
  detours.markCutOff(0, 1);
  assert.deepEqual([detours.around(0, new Set()), detours.around(0, new Set([1]))], [1, undefined]);
  const due = [];
  for (; now < 12_000; now += 1000) if (detours.beginRecheck(0)) due.push(now);
  assert.deepEqual(due, [5000, 10_000]);
  detours.markCutOff(1, 0);
  assert.deepEqual([detours.around(0, new Set()), detours.around(1, new Set())], [undefined, 0]);
});
