// One address for several nodes: after a node fails, a new connection reaches another.
import assert from "node:assert/strict";
import { promises as dns } from "node:dns";
import { test, type TestContext } from "node:test";
import { Kv } from "../src/proto/quorate/v1/kv_pb.js";
import { Lease } from "../src/proto/quorate/v1/lease_pb.js";
import { Watch } from "../src/proto/quorate/v1/watch_pb.js";
import { Balancer } from "./balancer.js";
import { clientOf, MockNode, noMajority, until } from "./mock-node.js";

function healthyNode(): MockNode {
  return new MockNode()
    .on(Kv.method.get, () => ({}))
    .on(Kv.method.update, () => ({}))
    .on(Lease.method.renew, () => ({ kept: [{ ttlMs: 60_000n }] }))
    .on(Watch.method.watch, () => ({}), "serverStream");
}

/** Starts a balancer whose first connection goes to `first`, and later ones to a healthy node. */
async function balanced(context: TestContext, first: MockNode) {
  const [healthy] = await Promise.all([healthyNode().during(context), first.during(context)]);
  const balancer = await Balancer.start(context, first.endpoint, ...Array<string>(100).fill(healthy.endpoint));
  return { healthy, balancer, client: clientOf(context, balancer) };
}

test("a request leaves a node without a majority, and calls in flight finish", async (context) => {
  let respond!: (response: object) => void;
  const slow = new Promise<object>((done) => (respond = done));
  const first = new MockNode().on(Kv.method.get, noMajority).on(Kv.method.update, () => slow);
  const { balancer, client } = await balanced(context, first);
  const inFlight = client.update("k", { increment: 1 });
  await until(() => first.requests.length === 1);
  await client.get("k");
  respond({});
  await inFlight;
  await until(() => balancer.open.size === 1);
});

test("a lease is renewed through a new connection", async (context) => {
  const first = new MockNode()
    .on(Lease.method.grant, () => ({ id: 1n, ttlMs: 4500n }))
    .on(Lease.method.renew, noMajority);
  const { healthy, client } = await balanced(context, first);
  const lease = await client.lease({ ttlMs: 4500 });
  await until(() => healthy.requests.length > 0 || lease.signal.aborted);
  assert.notEqual(healthy.requests.length, 0);
});

test("a watch leaves a node that ends it", async (context) => {
  const { client } = await balanced(context, new MockNode().on(Watch.method.watch, noMajority, "serverStream"));
  (await client.watch("k")).close();
});

for (const isEstablished of [false, true]) {
  const connection = isEstablished ? "an established connection" : "a first connection";

  test(`requests leave ${connection} to a frozen node, which is then closed`, async (context) => {
    const first = healthyNode();
    const { balancer, client } = await balanced(context, first);
    if (isEstablished) await client.get("k");
    balancer.frozen.add(first.endpoint);
    const startedAt = performance.now();
    await Promise.all(Array.from({ length: 30 }, () => client.get("k")));
    assert.ok(balancer.accepted <= 3 + (performance.now() - startedAt) / 250, "requests share new connections");
    await until(() => balancer.open.size === 1);
  });
}

test("an increment is not sent to a frozen node", async (context) => {
  const first = healthyNode();
  const { healthy, balancer, client } = await balanced(context, first);
  balancer.frozen.add(first.endpoint);
  await client.update("k", { increment: 1 });
  assert.notEqual(healthy.requests.length, 0);
});

test("connections are replaced at most twice a second", async (context) => {
  const only = await new MockNode().on(Kv.method.get, noMajority).during(context);
  const balancer = await Balancer.start(context, only.endpoint);
  const client = clientOf(context, balancer);
  const startedAt = performance.now();
  const requests = Promise.allSettled(Array.from({ length: 10 }, () => client.get("k")));
  await until(() => balancer.accepted >= 4);
  assert.ok(performance.now() - startedAt >= 500);
  await client.close();
  await requests;
  await until(() => balancer.open.size === 0);
});

// Other systems have only one loopback address by default.
if (process.platform === "linux") {
  test("a name fails over between its addresses, and follows changes", async (context) => {
    const isolated = await new MockNode().on(Kv.method.get, noMajority).during(context, "127.0.0.2");
    const port = Number(isolated.endpoint.split(":")[1]);
    const healthy = await healthyNode().during(context, "127.0.0.4", port);
    const moved = await healthyNode().during(context, "127.0.0.5", port);
    let addresses = ["127.0.0.4", "127.0.0.3", "127.0.0.2"];
    context.mock.method(dns, "lookup", async () => addresses.map((address) => ({ address, family: 4 })));
    const client = clientOf(context, { endpoint: `nodes.invalid:${port}` });
    await client.get("k");
    assert.notEqual(healthy.requests.length, 0);
    addresses = ["127.0.0.5"];
    healthy.stop();
    await client.get("k");
    assert.notEqual(moved.requests.length, 0);
  });
}

test("localhost works if only IPv4 is served", async (context) => {
  const { endpoint } = await healthyNode().during(context);
  await clientOf(context, { endpoint: endpoint.replace("127.0.0.1", "localhost") }).get("k");
});
