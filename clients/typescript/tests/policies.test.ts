// Unit tests that need no server: levels, options, endpoint selection, request IDs and the retry policy.
import assert from "node:assert/strict";
import { chmodSync, mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { test } from "node:test";
import { create } from "@bufbuild/protobuf";
import { RetryState, SharedState } from "../src/attempts.js";
import { Endpoints } from "../src/endpoints.js";
import type { Effect } from "../src/errors.js";
import type { Failure } from "../src/failures.js";
import { connect, QuorateError } from "../src/index.js";
import { levelText, parseDuration, parseLadder } from "../src/levels.js";
import { readOptions, readPem } from "../src/options.js";
import { Kv, RungSchema } from "../src/proto/quorate/v1/kv_pb.js";
import { Identity, SEQUENCE_SPREAD_MAX } from "../src/request-ids.js";

const LOST: Failure = { problem: "reset", isSent: true, isTimeout: false };
const NOT_SENT: Failure = { problem: "refused", isSent: false, isTimeout: false };

function rejection(reason: string, effect: Effect = "none", isRetryable = false, retryAfter?: number): Failure {
  return { ...LOST, rejection: { message: reason, reason, effect, isRetryable, retryAfter } };
}

/** Returns the retry state of a put, with a clock that the test controls. */
function newRetryState({ endpoints = 1, clock = { now: 100 } } = {}): RetryState {
  const addresses = Array.from({ length: endpoints }, (_, port) => `127.0.0.1:${port + 1}`);
  const put = create(Kv.method.put.input, { key: new Uint8Array([1]) });
  return new RetryState(new SharedState(new Endpoints(addresses)), Kv.method.put, put, 5000, () => clock.now);
}

function isInvalid(field: string) {
  return (error: unknown) =>
    error instanceof QuorateError && error.reason === "FIELD_INVALID" && error.metadata.field === field;
}

test("levels round trip through protobuf", () => {
  for (const text of [
    "linearizable",
    "session",
    "stale",
    "bounded:5s",
    "bounded:1500ms",
    "eventual:local",
    "eventual:local_quorum",
    "eventual:quorum,strict,memory",
    "eventual:3",
  ]) {
    assert.equal(levelText(create(RungSchema, parseLadder(text)[0])), text);
  }
  const ladder = parseLadder("linearizable@200ms > eventual:one");
  assert.deepEqual(
    ladder.map((item) => item.budgetMs),
    [200, undefined],
  );
});

test("invalid levels are rejected", () => {
  for (const text of [
    "",
    "fast",
    "linearizable@",
    "stale@0ms",
    "stale >",
    "bounded",
    "bounded:0s",
    "bounded:5",
    "bounded:50d",
    "eventual",
    "eventual:0",
    "eventual:256",
    "eventual:one,quick",
    "eventual:one,strict,strict",
    `stale${" > stale".repeat(8)}`,
  ]) {
    assert.throws(() => parseLadder(text), isInvalid("level"), text);
  }
});

test("durations use the CLI syntax", () => {
  const read = ["200ms", "5s", "2m", "1h"].map((text) => parseDuration(text, "timeout"));
  assert.deepEqual(read, [200, 5000, 120_000, 3_600_000]);
  for (const text of ["5", "-5s", "1.5s", "s"]) {
    assert.throws(() => parseDuration(text, "timeout"), isInvalid("timeout"));
  }
});

test("options come from arguments, variables, or have a default", () => {
  const { endpoints, keyspace, timeout, credentials } = readOptions({}, {});
  assert.deepEqual([endpoints, keyspace, timeout, credentials], [["127.0.0.1:7450"], "default", 5000, undefined]);
  const env = { QUORATE_ENDPOINTS: "a:1, [::1]:2", QUORATE_KEYSPACE: "docs", QUORATE_TIMEOUT: "2m" };
  const explicit = readOptions({ keyspace: "other" }, env);
  assert.deepEqual([explicit.endpoints, explicit.keyspace, explicit.timeout], [["a:1", "[::1]:2"], "other", 120_000]);
});

test("invalid options are rejected with the field name", () => {
  for (const [options, field] of [
    [{ endpoints: [] }, "endpoints"],
    [{ endpoints: "nowhere" }, "endpoints"],
    [{ endpoints: "a:65536" }, "endpoints"],
    [{ endpoints: "https://a:1" }, "endpoints"],
    [{ keyspace: ".x" }, "keyspace"],
    [{ timeout: 0 }, "timeout"],
    [{ timeout: NaN }, "timeout"],
    [{ accessToken: "a b" }, "accessToken"],
    [{ certsDir: "/nowhere" }, "certsDir"],
  ] as const) {
    assert.throws(() => connect(options), isInvalid(field), field);
  }
});

test("world-readable keys and ambiguous users are rejected", () => {
  const certsDir = mkdtempSync(join(tmpdir(), "quorate-typescript-"));
  try {
    for (const file of ["ca.crt", "client.ada.crt", "client.ada.key"]) writeFileSync(join(certsDir, file), "");
    chmodSync(join(certsDir, "client.ada.key"), 0o644);
    if (process.platform !== "win32") assert.throws(() => connect({ certsDir }), /chmod 600/);
    writeFileSync(join(certsDir, "client.ben.crt"), "");
    assert.throws(() => connect({ certsDir }), isInvalid("user"));
  } finally {
    rmSync(certsDir, { recursive: true });
  }
});

test("cert-manager's files are found, and read in any encoding", () => {
  const certsDir = mkdtempSync(join(tmpdir(), "quorate-typescript-"));
  try {
    const [ca, text] = [join(certsDir, "ca.crt"), "\ufeffone\r\n  two\r\n"];
    for (const bytes of [Buffer.from(text), Buffer.from(text, "utf16le"), Buffer.from(text, "utf16le").swap16()]) {
      writeFileSync(ca, bytes);
      assert.equal(readPem(ca).toString(), "one\ntwo\n");
    }
    writeFileSync(join(certsDir, "tls.crt"), "");
    assert.throws(() => connect({ certsDir }), /tls\.key/);
  } finally {
    rmSync(certsDir, { recursive: true });
  }
});

test("endpoints are picked round robin and avoided after a failure", () => {
  const clock = { now: 100 };
  const endpoints = new Endpoints(["a:1", "b:2", "c:3"], () => clock.now);
  const pick = (...visited: number[]) => endpoints.pick(new Set(visited));
  assert.deepEqual([pick(), pick(), pick(), pick()], [0, 1, 2, 0]);
  endpoints.markFailed(1);
  assert.notEqual(pick(), 1);
  assert.equal(pick(0, 2), 1, "avoided endpoints come before visited ones");
  clock.now += 2000;
  assert.ok([pick(), pick(), pick()].includes(1));
});

test("eventual requests stick to one endpoint until it fails", () => {
  const endpoints = new Endpoints(["a:1", "b:2"], () => 100);
  const pick = () => endpoints.pickSticky(new Set());
  assert.deepEqual([pick(), pick()], [0, 0]);
  endpoints.markFailed(0);
  assert.deepEqual([pick(), pick()], [1, 1]);
  endpoints.markHealthy(0);
  assert.equal(pick(), 1);
});

test("in-flight write stays in the deduplication window", () => {
  const identity = new Identity();
  const slow = identity.allocate();
  for (let count = 1n; count < SEQUENCE_SPREAD_MAX; count++) {
    assert.equal(identity.allocate().client, slow.client);
  }
  const fresh = identity.allocate();
  assert.notEqual(fresh.client, slow.client);
  assert.equal(fresh.sequence, 1n);
  identity.finish(slow);
  assert.equal(identity.allocate().client, fresh.client);
});

test("writes can finish in any order", () => {
  const identity = new Identity();
  const first = identity.allocate();
  identity.finish(first);
  for (let round = 0; round < 5; round++) {
    const ids = Array.from({ length: Number(SEQUENCE_SPREAD_MAX) }, () => identity.allocate());
    for (const id of ids.reverse()) identity.finish(id);
  }
  assert.equal(identity.allocate().client, first.client);
});

test("request timestamp is at least the highest revision seen", () => {
  const identity = new Identity();
  const ahead = identity.allocate().firstTried + 60_000_000n;
  identity.observe(ahead);
  identity.observe(5n);
  assert.equal(identity.allocate().firstTried, ahead);
});

test("lost attempt fails over immediately then backs off", () => {
  const retry = newRetryState({ endpoints: 2 });
  const first = retry.begin().index;
  assert.equal(retry.failed(LOST), 0);
  assert.notEqual(retry.begin().index, first);
  const pauses = Array.from({ length: 12 }, () => {
    const pause = retry.failed(LOST);
    retry.begin();
    return pause;
  });
  assert.ok(Math.max(...pauses) >= 100 && Math.max(...pauses) <= 200);
});

test("attempt timeout doubles after a timeout", () => {
  const clock = { now: 100 };
  const retry = newRetryState({ clock });
  assert.equal(retry.begin().timeout, 1000);
  retry.failed({ ...LOST, isTimeout: true });
  clock.now += 1000;
  assert.equal(retry.begin().timeout, 2000);
  clock.now += 3990;
  assert.throws(() => retry.begin(), { reason: "NO_ANSWER", effect: "unknown" });
});

test("attempt timeout doubles after overload", () => {
  const retry = newRetryState({ clock: { now: 100 } });
  retry.begin();
  retry.failed(rejection("OVERLOADED", "none", true));
  assert.equal(retry.begin().timeout, 2000);
});

test("failed connection has no effect", () => {
  const retry = newRetryState();
  retry.begin();
  retry.failed(NOT_SENT);
  retry.begin();
  assert.throws(() => retry.failed(rejection("VALUE_TOO_LONG")), { reason: "VALUE_TOO_LONG", effect: "none" });
});

test("only a final result from the range resolves an unknown effect", () => {
  for (const [reason, effect] of [
    ["COMPARE_FAILED", "none"],
    ["VALUE_TOO_LONG", "unknown"],
  ]) {
    const retry = newRetryState();
    retry.begin();
    retry.failed(LOST);
    retry.begin();
    assert.throws(() => retry.failed(rejection(reason)), { reason, effect });
  }
});

test("request ID changes only if the write was not applied", () => {
  const below = rejection("BELOW_WINDOW", "unknown");
  const retry = newRetryState();
  const sent = new Set<string>();
  for (let attempt = 0; attempt < 2; attempt++) {
    retry.begin();
    sent.add(String(retry.bytes));
    assert.equal(retry.failed(below), 0);
  }
  retry.begin();
  assert.throws(() => retry.failed(below), { reason: "BELOW_WINDOW" });
  assert.equal(sent.size, 2);

  const afterLoss = newRetryState();
  afterLoss.begin();
  afterLoss.failed(LOST);
  afterLoss.begin();
  assert.throws(() => afterLoss.failed(below), { effect: "unknown" });
});

test("suggested retry delay is capped", () => {
  for (const [reason, suggested, maxDelay] of [
    ["OVERLOADED", 700, 700],
    ["OVERLOADED", 60_000, 2000],
    ["NO_LEADER", 700, 200],
  ] as const) {
    const retry = newRetryState({ endpoints: 2 });
    retry.begin();
    const pause = retry.failed(rejection(reason, "none", true, suggested));
    assert.ok(pause >= maxDelay / 2 && pause <= maxDelay, `${reason}: ${pause}`);
  }
});

test("unknown keyspace is retried on another node", () => {
  const retry = newRetryState({ endpoints: 2 });
  retry.begin();
  assert.equal(retry.failed(rejection("KEYSPACE_NOT_FOUND")), 0);
  retry.begin();
  assert.throws(() => retry.failed(rejection("KEYSPACE_NOT_FOUND")), { reason: "KEYSPACE_NOT_FOUND" });
});

test("server error takes priority over no response", () => {
  const clock = { now: 100 };
  const retry = newRetryState({ clock });
  for (const failure of [NOT_SENT, rejection("NO_MAJORITY", "none", true), LOST]) {
    retry.begin();
    retry.failed(failure);
  }
  clock.now += 5000;
  assert.throws(() => retry.begin(), { reason: "NO_MAJORITY", effect: "unknown" });
});
