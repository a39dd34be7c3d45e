// Retries, failover and error reporting, against mock nodes.
import assert from "node:assert/strict";
import { afterEach, test } from "node:test";
import { status } from "@grpc/grpc-js";
import { type Client, connect, QuorateError } from "../src/index.js";
import { ClientClock, type RequestId } from "../src/proto/quorate/v1/kv_pb.js";
import { lost, MockNode, rejection } from "./mock-node.js";

const started: { nodes: MockNode[]; clients: Client[] } = { nodes: [], clients: [] };

afterEach(async () => {
  for (const client of started.clients.splice(0)) await client.close();
  for (const node of started.nodes.splice(0)) node.stop();
});

const start: typeof MockNode.start = async (method, handler) => {
  const node = await MockNode.start(method, handler);
  started.nodes.push(node);
  return node;
};

function client(nodes: MockNode[], options = {}): Client {
  const created = connect({ endpoints: nodes.map((item) => item.endpoint), ...options });
  started.clients.push(created);
  return created;
}

function assertAttemptAndRetry(one?: RequestId, other?: RequestId): void {
  assert.deepEqual({ ...one, retryAgeUs: 0n, clock: 0 }, { ...other, retryAgeUs: 0n, clock: 0 });
  assert.notEqual(one?.retryAgeUs === 0n, other?.retryAgeUs === 0n);
}

async function failureOf(request: Promise<unknown>): Promise<QuorateError> {
  const error = await request.then(
    () => assert.fail("it succeeded"),
    (error: unknown) => error,
  );
  assert.ok(error instanceof QuorateError, String(error));
  return error;
}

test("lost write is retried on another node with the same request ID", async () => {
  const nodes = [await start("put", lost), await start("put", () => ({ revision: 7n }))];
  assert.equal((await client(nodes).put("k", "v")).revision, 7n);
  assert.deepEqual(
    nodes.map((item) => item.requests.length),
    [1, 1],
  );
  assert.ok(nodes[0].requests[0].requestId?.client);
  assertAttemptAndRetry(nodes[0].requests[0].requestId, nodes[1].requests[0].requestId);
});

test("caller can retry a lost write with its request ID", async () => {
  const [broken, healthy] = [await start("put", lost), await start("put", () => ({ revision: 7n }))];
  const failure = await failureOf(client([broken]).put("k", "v", { timeout: 200 }));
  assert.deepEqual([failure.reason, failure.effect, failure.isRetryable], ["NO_ANSWER", "unknown", true]);
  assert.ok(failure.attempts > 1);
  assert.equal(failure.attempts, broken.requests.length);
  await client([healthy]).put("k", "v", { requestId: failure.requestId });
  assertAttemptAndRetry(healthy.requests[0].requestId, broken.requests[0].requestId);
});

test("unreachable endpoint has no effect", async () => {
  const gone = await start("put", lost);
  gone.stop();
  const startedAt = performance.now();
  const failure = await failureOf(client([gone]).put("k", "v", { timeout: 500 }));
  assert.ok(performance.now() - startedAt < 1000);
  assert.deepEqual([failure.reason, failure.effect], ["NO_ANSWER", "none"]);
  assert.ok(failure.message.includes(gone.endpoint));
});

test("hung request fails over after the attempt timeout", async () => {
  const nodes = [await start("get", () => undefined), await start("get", () => ({}))];
  assert.equal((await client(nodes).get("k")).value, undefined);
  assert.equal(nodes[1].requests.length, 1);
});

test("transient errors are retried and permanent ones returned", async () => {
  const reasons = ["NO_LEADER", "NO_LEADER", "KEY_TOO_LONG"];
  const only = await start("put", () =>
    rejection(status.UNAVAILABLE, reasons.shift()!, { effect: "none", field: "key" }),
  );
  const failure = await failureOf(client([only]).put("k", "v"));
  assert.deepEqual([failure.reason, failure.effect, failure.attempts], ["KEY_TOO_LONG", "none", 3]);
  assert.deepEqual(failure.metadata, { field: "key" });
});

test("signal aborts a request and the error reports its effect", async () => {
  const [hanging, broken] = [await start("put", () => undefined), await start("put", lost)];
  const reason = new Error("enough");
  const controller = new AbortController();
  const request = client([hanging]).put("k", "v", { signal: controller.signal });
  while (hanging.requests.length === 0) await new Promise(setImmediate);
  controller.abort(reason);
  const failure = await failureOf(request);
  assert.deepEqual([failure.name, failure.reason, failure.effect], ["AbortError", "ABORTED", "unknown"]);
  assert.equal(failure.cause, reason);
  assert.ok(failure.requestId);

  const early = await failureOf(client([broken]).put("k", "v", { signal: AbortSignal.abort() }));
  assert.deepEqual([early.effect, broken.requests.length], ["none", 0]);
  const late = await failureOf(client([broken]).put("k", "v", { signal: AbortSignal.timeout(100) }));
  assert.deepEqual([late.reason, late.effect], ["ABORTED", "unknown"]);
});

test("no request goes through a proxy", async () => {
  const before = { ...process.env };
  for (const name of ["http_proxy", "https_proxy", "grpc_proxy"]) process.env[name] = "http://127.0.0.1:1";
  for (const name of ["no_proxy", "no_grpc_proxy", "NO_PROXY"]) delete process.env[name];
  try {
    const only = await start("get", () => ({}));
    assert.equal((await client([only]).get("k")).value, undefined);
  } finally {
    process.env = before;
  }
});

test("access token is sent with each call", async () => {
  const headers: unknown[] = [];
  const only = await start("get", (call) => {
    headers.push(...call.metadata.get("authorization"));
    return {};
  });
  await client([only], { accessToken: "qt_1_secret\n" }).get("k");
  assert.deepEqual(headers, ["Bearer qt_1_secret"]);
});

test("closing a client fails new and in-flight requests", async () => {
  const only = await start("put", () => undefined);
  const closed = client([only]);
  const request = failureOf(closed.put("k", "v"));
  while (only.requests.length === 0) await new Promise(setImmediate);
  await closed.close();
  const inFlight = await request;
  assert.deepEqual([inFlight.reason, inFlight.effect], ["CLOSED", "unknown"]);
  const after = await failureOf(closed.put("k", "v"));
  assert.deepEqual([after.reason, after.effect], ["CLOSED", "none"]);
});

const reused = () => rejection(status.FAILED_PRECONDITION, "REQUEST_ID_REUSED", { effect: "none" });

test("a write with a reused request ID is resent under a new client ID", async () => {
  const errors = [reused()];
  const only = await start("put", () => errors.shift() ?? {});
  const cloned = client([only]);
  await cloned.put("k", "v");
  await cloned.put("k", "v");
  const [shared, resent, later] = only.requests.map((item) => item.requestId!.client);
  assert.notEqual(resent, shared);
  assert.equal(later, resent);
});

test("a write with a reused request ID is not resent if it may have been applied", async () => {
  const nodes = [await start("put", lost), await start("put", reused)];
  const failure = await failureOf(client(nodes).put("k", "v"));
  assert.deepEqual([failure.reason, failure.effect, failure.attempts], ["REQUEST_ID_REUSED", "unknown", 2]);
});

test("clock skew corrects the write and later ones", async () => {
  for (const skewMs of [-3_600_000, 3_600_000]) {
    const clusterTime = BigInt(Date.now() + skewMs) * 1000n;
    const info = { effect: "none", cluster_time: String(clusterTime) };
    const errors = [rejection(status.FAILED_PRECONDITION, "CLOCK_SKEW", info)];
    const home = await start("update", () => errors.shift() ?? {});
    const skewed = client([home, await start("update", lost)]);
    const level = "eventual:one";
    await skewed.update("k", { increment: 1 }, { level });
    await skewed.update("k", { increment: 1 }, { level });
    const ids = home.requests.map((item) => item.requestId!);
    assert.deepEqual(
      ids.map((id) => ClientClock[id.clock]),
      ["ESTIMATED", "CORRECTED", "ESTIMATED"],
    );
    const [refused, resent, later] = ids;
    assert.deepEqual(resent, { ...refused, firstTried: clusterTime, clock: ClientClock.CORRECTED });
    assert.ok(later.firstTried >= clusterTime && later.firstTried < clusterTime + 60_000_000n);
  }
});

test("a request ID of the caller has no clock, and ages by the cluster's time", async () => {
  const firstTried = BigInt(Date.now() - 3_600_000) * 1000n;
  const info = { effect: "none", cluster_time: String(firstTried) };
  const errors = [rejection(status.FAILED_PRECONDITION, "CLOCK_SKEW", info)];
  const only = await start("put", () => errors.shift() ?? {});
  const skewed = client([only]);
  await skewed.put("k", "v");
  await skewed.put("k", "v", { requestId: { client: 7n, sequence: 1n, firstTried } });
  const given = only.requests[2].requestId!;
  assert.equal(given.clock, ClientClock.UNSPECIFIED);
  assert.ok(given.retryAgeUs! < 60_000_000n);
});

test("a slow request at a running endpoint is not abandoned", async () => {
  const nodes = [await start("put", () => undefined), await start("put", () => ({}))];
  await failureOf(client(nodes).put("k", "v", { timeout: 800 }));
  assert.equal(nodes[1].requests.length, 0);
});

test("only updates without increments are retried after a lost response", async () => {
  let calls = 0;
  const failOnce = () => (++calls === 1 ? lost() : {});
  const updater = client([await start("update", failOnce), await start("update", failOnce)]);
  await updater.update("k", { add: ["a"] });
  for (const change of [{ increment: 1 }, { fields: { a: { increment: 1n } } }]) {
    calls = 0;
    assert.equal((await failureOf(updater.update("k", change))).effect, "unknown");
    assert.equal(calls, 1);
  }
});

test("lost result of a transaction is not a missing key", async () => {
  const results = [{}, { error: { reason: "REVISION_COLLECTED" } }];
  const node = await start("txn", () => ({ succeeded: true, results }));
  const { reason, effect } = await failureOf(client([node]).transaction({ then: [{ delete: "a" }, { get: "b" }] }));
  assert.deepEqual([reason, effect], ["REVISION_COLLECTED", "applied"]);
});

test("malformed transactions, changes and terms are not sent", async () => {
  const strict = client([await start("txn", () => ({}))]);
  const expected = { reason: "FIELD_INVALID" };
  for (const transaction of [{ if: [] }, { compare: [{ key: "k" }] }, { then: [{ get: "a", delete: "b" }] }]) {
    await assert.rejects(strict.transaction(transaction as never), expected);
  }
  for (const change of [{ increment: 0.5 }, { increment: 2n ** 63n }, { add: "ab" }, { add: [], remove: [] }, 1]) {
    await assert.rejects(strict.update("k", change as never), expected);
  }
  for (const match of [undefined, null, NaN, {}]) assert.throws(() => strict.query("i", match as never), expected);
});
