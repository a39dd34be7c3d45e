// Unit tests that need no server: levels, options, endpoint selection, request IDs and the retry policy.
import assert from "node:assert/strict";
import { chmodSync, mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { test } from "node:test";
import { create } from "@bufbuild/protobuf";
import { Errand, Known } from "../src/attempts.js";
import { Endpoints } from "../src/endpoints.js";
import type { Effect } from "../src/errors.js";
import type { Failure } from "../src/failures.js";
import { connect, QuorateError } from "../src/index.js";
import { levelText, parseDuration, parseLadder } from "../src/levels.js";
import { readOptions } from "../src/options.js";
import { Kv, RungSchema } from "../src/proto/quorate/v1/kv_pb.js";
import { Identity, SEQUENCE_SPREAD_MAX } from "../src/request-ids.js";

const LOST: Failure = { problem: "reset", isSent: true, isTimeout: false };
const NOT_SENT: Failure = { problem: "refused", isSent: false, isTimeout: false };

function refusal(reason: string, effect: Effect = "none", isRetryable = false, retryAfter?: number): Failure {
  return { ...LOST, refusal: { message: reason, reason, effect, isRetryable, retryAfter } };
}

/** Returns the retry state of a put, with a clock that the test controls. */
function errand({ endpoints = 1, clock = { now: 100 } } = {}): Errand {
  const addresses = Array.from({ length: endpoints }, (_, port) => `127.0.0.1:${port + 1}`);
  const put = create(Kv.method.put.input, { key: new Uint8Array([1]) });
  return new Errand(new Known(new Endpoints(addresses)), Kv.method.put, put, 5000, () => clock.now);
}

function isInvalid(field: string) {
  return (error: unknown) =>
    error instanceof QuorateError && error.reason === "FIELD_INVALID" && error.metadata.field === field;
}

test("levels come back from the wire as they were", () => {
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
    ladder.map((it) => it.budgetMs),
    [200, undefined],
  );
});

test("what is no level is refused before anything is sent", () => {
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

test("durations are read as the command line reads them", () => {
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
  const told = readOptions({ keyspace: "other" }, env);
  assert.deepEqual([told.endpoints, told.keyspace, told.timeout], [["a:1", "[::1]:2"], "other", 120_000]);
});

test("options that are wrong are refused by name", () => {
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

test("a key that others can read is refused, and several users need a name", () => {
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

test("endpoints are asked by turns and rest after a failure", () => {
  const clock = { now: 100 };
  const endpoints = new Endpoints(["a:1", "b:2", "c:3"], () => clock.now);
  const pick = (...visited: number[]) => endpoints.pick(new Set(visited));
  assert.deepEqual([pick(), pick(), pick(), pick()], [0, 1, 2, 0]);
  endpoints.rest(1);
  assert.notEqual(pick(), 1);
  assert.equal(pick(0, 2), 1, "avoided endpoints come before visited ones");
  clock.now += 2000;
  assert.ok([pick(), pick(), pick()].includes(1));
});

test("the eventual store is asked at one endpoint until it fails", () => {
  const endpoints = new Endpoints(["a:1", "b:2"], () => 100);
  const pick = () => endpoints.pickAtHand(new Set());
  assert.deepEqual([pick(), pick()], [0, 0]);
  endpoints.rest(0);
  assert.deepEqual([pick(), pick()], [1, 1]);
  endpoints.isFine(0);
  assert.equal(pick(), 1);
});

test("a write on its way never falls behind the window", () => {
  const identity = new Identity();
  const slow = identity.nameWrite();
  for (let count = 1n; count < SEQUENCE_SPREAD_MAX; count++) {
    assert.equal(identity.nameWrite().client, slow.client);
  }
  const fresh = identity.nameWrite();
  assert.notEqual(fresh.client, slow.client);
  assert.equal(fresh.sequence, 1n);
  identity.finish(slow);
  assert.equal(identity.nameWrite().client, fresh.client);
});

test("finished writes make room in any order", () => {
  const identity = new Identity();
  const first = identity.nameWrite();
  identity.finish(first);
  for (let round = 0; round < 5; round++) {
    const names = Array.from({ length: Number(SEQUENCE_SPREAD_MAX) }, () => identity.nameWrite());
    for (const name of names.reverse()) identity.finish(name);
  }
  assert.equal(identity.nameWrite().client, first.client);
});

test("a name is no older than what was read", () => {
  const identity = new Identity();
  const ahead = identity.nameWrite().firstTried + 60_000_000n;
  identity.observe(ahead);
  identity.observe(5n);
  assert.equal(identity.nameWrite().firstTried, ahead);
});

test("a lost attempt goes elsewhere at once, and then backs off", () => {
  const course = errand({ endpoints: 2 });
  const first = course.begin().index;
  assert.equal(course.failed(LOST), 0);
  assert.notEqual(course.begin().index, first);
  const pauses = Array.from({ length: 12 }, () => {
    const pause = course.failed(LOST);
    course.begin();
    return pause;
  });
  assert.ok(Math.max(...pauses) >= 100 && Math.max(...pauses) <= 200);
});

test("an attempt that was too short is given twice the time", () => {
  const clock = { now: 100 };
  const course = errand({ clock });
  assert.equal(course.begin().timeout, 1000);
  course.failed({ ...LOST, isTimeout: true });
  clock.now += 1000;
  assert.equal(course.begin().timeout, 2000);
  clock.now += 3990;
  assert.throws(() => course.begin(), { reason: "NO_ANSWER", effect: "unknown" });
});

test("a connection that was never made changes nothing", () => {
  const course = errand();
  course.begin();
  course.failed(NOT_SENT);
  course.begin();
  assert.throws(() => course.failed(refusal("VALUE_TOO_LONG")), { reason: "VALUE_TOO_LONG", effect: "none" });
});

test("doubt ends with a decision of the range and nothing less", () => {
  for (const [reason, effect] of [
    ["COMPARE_FAILED", "none"],
    ["VALUE_TOO_LONG", "unknown"],
  ]) {
    const course = errand();
    course.begin();
    course.failed(LOST);
    course.begin();
    assert.throws(() => course.failed(refusal(reason)), { reason, effect });
  }
});

test("only a write that is surely not done takes a new name", () => {
  const below = refusal("BELOW_WINDOW", "unknown");
  const course = errand();
  const sent = new Set<string>();
  for (let attempt = 0; attempt < 2; attempt++) {
    course.begin();
    sent.add(String(course.bytes));
    assert.equal(course.failed(below), 0);
  }
  course.begin();
  assert.throws(() => course.failed(below), { reason: "BELOW_WINDOW" });
  assert.equal(sent.size, 2);

  const afterLoss = errand();
  afterLoss.begin();
  afterLoss.failed(LOST);
  afterLoss.begin();
  assert.throws(() => afterLoss.failed(below), { effect: "unknown" });
});

test("what a server suggests is followed within bounds", () => {
  for (const [reason, suggested, longest] of [
    ["OVERLOADED", 700, 700],
    ["OVERLOADED", 60_000, 2000],
    ["NO_LEADER", 700, 200],
  ] as const) {
    const course = errand({ endpoints: 2 });
    course.begin();
    const pause = course.failed(refusal(reason, "none", true, suggested));
    assert.ok(pause >= longest / 2 && pause <= longest, `${reason}: ${pause}`);
  }
});

test("a keyspace that one node does not know is asked for elsewhere", () => {
  const course = errand({ endpoints: 2 });
  course.begin();
  assert.equal(course.failed(refusal("KEYSPACE_NOT_FOUND")), 0);
  course.begin();
  assert.throws(() => course.failed(refusal("KEYSPACE_NOT_FOUND")), { reason: "KEYSPACE_NOT_FOUND" });
});

test("an answer says more than silence", () => {
  const clock = { now: 100 };
  const course = errand({ clock });
  for (const failure of [NOT_SENT, refusal("NO_MAJORITY", "none", true), LOST]) {
    course.begin();
    course.failed(failure);
  }
  clock.now += 5000;
  assert.throws(() => course.begin(), { reason: "NO_MAJORITY", effect: "unknown" });
});
