// A waiter for a lock outlasts outages and its own lease, against a mock node.
import assert from "node:assert/strict";
import { test, type TestContext } from "node:test";
import { status } from "@grpc/grpc-js";
import { connect } from "../src/index.js";
import { ClientClock, type CompareAndSetRequest, Kv } from "../src/proto/quorate/v1/kv_pb.js";
import { Lease } from "../src/proto/quorate/v1/lease_pb.js";
import { lost, MockNode, noMajority, rejection, until } from "./mock-node.js";

const TOKEN = 7n;
const CREATED = { succeeded: true, revision: TOKEN };
type Result = { succeeded: boolean } | Error;

/** Starts a node that numbers its leases from 1, and a client whose requests give up soon. */
async function start(context: TestContext, create: (request: CompareAndSetRequest) => Result | Promise<Result>) {
  const state = { isAvailable: true, leases: 0n, ended: new Set<bigint>(), revision: TOKEN };
  const node = await new MockNode()
    .on(Lease.method.grant, ({ request }) =>
      state.isAvailable ? { id: ++state.leases, ttlMs: request.ttlMs } : noMajority(),
    )
    .on(Lease.method.renew, ({ request }) => ({ kept: [{ ttlMs: state.ended.has(request.ids[0]) ? 0n : 60_000n }] }))
    .on(Lease.method.revoke, ({ request }) => (state.ended.add(request.id), {}))
    .on(Kv.method.get, () => ({ found: true, entry: { revision: state.revision } }))
    .on(Kv.method.compareAndSet, ({ request }) => create(request))
    .during(context);
  const client = connect({ endpoints: node.endpoint, timeout: 300 });
  context.after(() => client.close());
  return { node, state, client };
}

test("a waiter outlasts an outage, until its deadline or signal", async (context) => {
  const { state, client } = await start(context, () => CREATED);
  state.isAvailable = false;
  const waiting = client.election("k").campaign("me");
  const startedAt = performance.now();
  await assert.rejects(client.lock("k", { wait: 700 }), { isRetryable: true });
  assert.ok(performance.now() - startedAt >= 700);
  await assert.rejects(client.lock("k", { signal: AbortSignal.timeout(400) }), { reason: "ABORTED" });
  state.isAvailable = true;
  assert.equal((await waiting).token, TOKEN);
});

test("a waiter replaces a lease that has ended", async (context) => {
  const gone = rejection(status.NOT_FOUND, "LEASE_NOT_FOUND", { effect: "none" });
  const { client } = await start(context, ({ lease }) => (lease === 1n ? gone : CREATED));
  assert.equal((await client.lock("k")).signal.aborted, false);
});

test("a key that was created under a lost lease is not a lock", async (context) => {
  const now = performance.now.bind(performance);
  let first: bigint | undefined;
  const { state, client } = await start(context, ({ lease }) => {
    // As if the process were paused while the response is in flight.
    if (first === undefined) context.mock.method(performance, "now", () => now() + 60_000);
    first ??= lease;
    return CREATED;
  });
  assert.equal((await client.lock("k")).signal.aborted, false);
  await until(() => state.ended.has(first!));
});

for (const isDeleted of [false, true]) {
  test(`after an unknown outcome, a waiter ${isDeleted ? "checks" : "recognizes"} its key`, async (context) => {
    let creator: bigint | undefined;
    const { state, client } = await start(context, ({ requestId }) => {
      creator ??= requestId!.sequence;
      // The write fails until it is resent in a later request, which has an ID without a clock.
      if (requestId!.sequence === creator) return requestId!.clock === ClientClock.UNSPECIFIED ? CREATED : lost();
      return { succeeded: isDeleted, revision: TOKEN + 1n };
    });
    if (isDeleted) state.revision = 0n;
    const lock = await client.lock("k", { ttlSeconds: 60, wait: 30_000 });
    assert.equal(lock.token, isDeleted ? TOKEN + 1n : TOKEN);
  });
}

test("permanent errors and closing the client end the wait", async (context) => {
  const denied = rejection(status.PERMISSION_DENIED, "PERMISSION_DENIED", { effect: "none" });
  const { client } = await start(context, ({ key }) => (key.length > 1 ? denied : { succeeded: false }));
  await assert.rejects(client.lock("secret"), { reason: "PERMISSION_DENIED" });
  const waiting = assert.rejects(client.lock("k"), { reason: "CLOSED" });
  await client.close();
  await waiting;
});
