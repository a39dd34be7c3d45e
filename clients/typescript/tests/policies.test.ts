// Runs the rows of clients/conformance/policies.txt. Each section has a function that yields its result.
import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import { create, fromBinary, type Message } from "@bufbuild/protobuf";
import { RetryState, SharedState } from "../src/attempts.js";
import { Endpoints } from "../src/endpoints.js";
import { type Effect, QuorateError, type RequestId } from "../src/errors.js";
import type { Failure } from "../src/failures.js";
import { levelText, parseDuration, parseLadder } from "../src/levels.js";
import { FROZEN } from "../src/liveness.js";
import { type ConnectOptions, readOptions } from "../src/options.js";
import { ClientClock, GetRequestSchema, Kv, ReceiptSchema, Role, RungSchema } from "../src/proto/quorate/v1/kv_pb.js";
import { Lease } from "../src/proto/quorate/v1/lease_pb.js";
import { RangesResponseSchema, StatusResponseSchema } from "../src/proto/topology_pb.js";
import { Identity } from "../src/request-ids.js";
import { type Kept, RetryBudget, RetryGate } from "../src/retry-budget.js";
import { type Destination, Router } from "../src/routing.js";
import { OVERDUE } from "../src/stalled.js";

const TABLE = new URL("../../../conformance/policies.txt", import.meta.url);
const CLUSTER_TIME_US = 4e15;
const NO_RESPONSE: Record<string, Failure> = {
  lost: { problem: "reset", isSent: true, isTimeout: false },
  not_sent: { problem: "refused", isSent: false, isTimeout: false },
  timeout: { problem: "late", isSent: true, isTimeout: true },
  frozen: FROZEN,
  overdue: OVERDUE,
};
const REQUESTS: Record<string, Message> = {
  renew: create(Lease.method.renew.input),
  grant: create(Lease.method.grant.input),
  revoke: create(Lease.method.revoke.input),
  lock: create(Kv.method.compareAndSet.input, { lease: 1n }),
  cas: create(Kv.method.compareAndSet.input),
  put: create(Kv.method.put.input),
};

const words = (text: string) => text.split(" ").filter(Boolean);
const steps = (script: string) => script.split(",").map(words);
const addresses = (count: number) => Array<string>(count).fill("a:1");
const ordinal = (seen: Set<bigint>, client: bigint) => [...seen.add(client)].indexOf(client) + 1;

function failure([reason, effect, suggested]: string[]): Failure {
  const retryAfter = suggested === undefined ? undefined : Number(suggested);
  const isRetryable = ["OVERLOADED", "NO_LEADER", "NO_MAJORITY", "CLOCK_SKEW"].includes(reason);
  const metadata = { cluster_time: String(CLUSTER_TIME_US) };
  const rejection = { message: reason, reason, effect: effect as Effect, isRetryable, retryAfter, metadata };
  return NO_RESPONSE[reason] ?? { ...NO_RESPONSE.lost, rejection };
}

function pick(router: Router, ladder = "eventual:one"): Destination {
  const request = create(GetRequestSchema, { key: Buffer.from("m"), consistency: { rungs: parseLadder(ladder) } });
  return router.pick(request, false, new Set());
}

function serve(router: Router, to: Destination, node: bigint): boolean {
  return router.succeeded(to, create(ReceiptSchema, { range: 7n, node, role: Role.PRIMARY, distanceUs: 1n }));
}

const SECTIONS: Record<string, (...columns: string[]) => Iterable<unknown>> = {
  *levels(ladder) {
    for (const rung of parseLadder(ladder)) {
      yield levelText(create(RungSchema, rung)) + (rung.budgetMs === undefined ? "" : `@${rung.budgetMs}`);
    }
  },

  *durations(text) {
    yield parseDuration(text, "timeout");
  },

  *options(json, variables) {
    const camelCase = json.replace(/_(\w)(?=\w*":)/g, (_, letter: string) => letter.toUpperCase());
    const env = variables.split("; ").map((item) => `QUORATE_${item}`.split("=") as [string, string]);
    const found = readOptions(JSON.parse(camelCase) as ConnectOptions, Object.fromEntries(env));
    assert.equal(found.credentials, undefined);
    yield* [...found.endpoints, found.keyspace, found.timeout, ...found.metadata().get("authorization")];
  },

  *endpoints(script) {
    let now = 0;
    const endpoints = new Endpoints(addresses(3), () => now);
    for (const [name, ...rest] of steps(script)) {
      const numbers = rest.map(Number);
      if (name === "next") yield endpoints.pick(new Set(numbers));
      else if (name === "home") yield endpoints.pickSticky(new Set());
      else if (name === "sleep") now += numbers[0];
      else if (name === "fail") endpoints.markFailed(numbers[0]);
      else endpoints.markHealthy(numbers[0]);
    }
  },

  *"request IDs"(script) {
    const [identity, clients] = [new Identity(), new Set<bigint>()];
    const inFlight: RequestId[] = [];
    for (const [name, count] of steps(script)) {
      if (name === "finish") {
        for (const id of inFlight.splice(0, Number(count)).reverse()) identity.finish(id);
        continue;
      }
      let last!: RequestId;
      for (let done = 0; done < Number(count); done++) {
        last = identity.allocate();
        if (name === "write") identity.finish(last);
        else inFlight.push(last);
      }
      yield `${ordinal(clients, last.client)}:${last.sequence}`;
    }
  },

  *timestamps(revisions) {
    const identity = new Identity();
    for (const revision of words(revisions)) identity.observe(BigInt(revision));
    yield identity.allocate().firstTried;
  },

  *retries(count, script, recorded) {
    let now = 0;
    const clients = new Set<bigint>();
    const shared = new SharedState(new Endpoints(addresses(Number(count))));
    const request = create(Kv.method.put.input, { key: Buffer.from("k") });
    const put = new RetryState(shared, Kv.method.put, request, 5000, () => now);
    for (const step of steps(`${script}, end`)) {
      if (step[0] === "sleep") {
        now += Number(step[1]);
        continue;
      }
      if (step[0] === "late") {
        put.failedLate(failure(step.slice(1, 3)), step.length > 3);
        continue;
      }
      const { index, timeout } = put.begin();
      const id = fromBinary(Kv.method.put.input, put.bytes).requestId!;
      const timeMs = (Number(id.firstTried) - CLUSTER_TIME_US) / 1000;
      yield {
        endpoints: index,
        timeouts: timeout,
        clients: ordinal(clients, id.client),
        sequences: id.sequence,
        clocks: ClientClock[id.clock],
        times: timeMs > -5000 ? timeMs : "local",
        ages: id.retryAgeUs! / 1000n,
      }[recorded];
      if (step[0] === "end") break;
      const delay = put.failed(failure(step));
      if (recorded === "delays") yield delay;
    }
  },

  *"retry budget"(script) {
    const [budget, deadlines] = [new RetryBudget(2), new Map<RetryGate, number>()];
    const sent: RetryGate[] = [];
    let failed: RetryGate[] = [];
    let kept: Kept | undefined;
    let now = 0;
    const delay = (gate: RetryGate) => gate.delay(deadlines.get(gate)! - now, now);
    const send = (count: string, kind = "put") =>
      Array.from({ length: Number(count) }, () => {
        const gate = new RetryGate(budget, REQUESTS[kind]);
        gate.begin(0, 1000, now);
        deadlines.set(gate, now + 5000);
        return gate;
      });
    for (const [name, first, second] of steps(script)) {
      if (name === "sleep") now += Number(first);
      else if (name === "send") sent.push(...send(first, second));
      else if (name === "respond") budget.respondedAt[Number(first)] = now;
      else if (name === "delay") yield delay(failed[0]);
      else if (name === "succeed") for (const gate of sent.splice(0)) gate.succeeded(undefined, now);
      else if (name === "serve") {
        const receipt = create(ReceiptSchema, { level: parseLadder(second ?? "linearizable")[0] });
        for (const gate of send(first)) gate.succeeded(receipt, now);
      } else if (name === "fail") {
        for (const gate of sent) kept = gate.failed(failure([first, "none"]), second !== "last", now);
        failed.push(...sent.splice(0));
      } else if (name === "retry") {
        const admitted = failed.filter((gate) => delay(gate) === 0);
        for (const gate of admitted) gate.begin(0, 1000, now);
        failed = failed.filter((gate) => !admitted.includes(gate));
        sent.push(...admitted);
        yield admitted.length;
      } else {
        assert.equal(name, "kept");
        yield* [kept?.route ? "route" : "", kept?.connection ? "connection" : "nothing"];
      }
    }
  },

  *routing(region, listed, earlier, ladder) {
    const router = new Router(new Endpoints(addresses(4)));
    serve(router, pick(router), 1n);
    for (const [index, zone] of ["a", "a", "b", "a"].entries()) {
      const node = { id: BigInt(index + 1), region: index < 3 ? region : "far", zone };
      router.recordStatus(index, create(StatusResponseSchema, { nodes: [node], answeredBy: node.id }));
    }
    const ranges = words(listed)
      .map((item) => item.split("/"))
      .map(([id, start, leader]) => ({ id: BigInt(id), start: Buffer.from(start), leader: BigInt(leader) }));
    router.recordRanges("default", create(RangesResponseSchema, { ranges }));
    for (const nodes of steps(earlier)) {
      for (const { node, to } of nodes.map((node) => ({ node, to: pick(router) }))) {
        if (node === "lost") router.failed(to, true);
        else serve(router, to, BigInt(node));
      }
    }
    yield pick(router, ladder).index;
    yield* router.unidentified().map((index) => `forgot ${index}`);
  },

  *refreshes(seconds, misses) {
    let second = 0;
    const router = new Router(new Endpoints(addresses(2)), () => second * 1000);
    for (; second < Number(seconds); second++) {
      for (let miss = 0; miss < Number(misses); miss++) if (serve(router, pick(router), 1n)) yield second;
    }
  },
};

function errorText(error: unknown): string {
  if (!(error instanceof QuorateError)) throw error;
  const { reason, effect, attempts, metadata } = error;
  if (reason !== "FIELD_INVALID" || effect !== "none") return `${reason} ${effect} after ${attempts}`;
  assert.doesNotMatch(metadata.field, /_/, "fields are named as in ConnectOptions");
  return `invalid ${metadata.field.replace(/[A-Z]/g, (letter) => `_${letter.toLowerCase()}`)}`;
}

function matches(found: string, expected: string): boolean {
  const [low, high] = expected.split("..").map(Number);
  return high === undefined ? found === expected : low <= Number(found) && Number(found) <= high;
}

function check(section: string, row: string): void {
  const columns = row.split("|").map((column) => column.trim());
  const expected = words(columns.pop()!);
  const results = [];
  try {
    for (const item of SECTIONS[section](...columns)) results.push(item);
  } catch (error) {
    results.push(errorText(error));
  }
  const found = words(results.join(" "));
  const isMatch = found.length === expected.length && found.every((word, index) => matches(word, expected[index]));
  assert.ok(isMatch, `found ${found.join(" ")}`);
}

const rows: { section: string; row: string }[] = [];
let current = "";
for (const line of readFileSync(TABLE, "utf8").split(/\r?\n/)) {
  if (line.startsWith("[")) current = line.slice(1, -1);
  else if (line !== "" && !line.startsWith("#")) rows.push({ section: current, row: line });
}
assert.deepEqual(new Set(rows.map(({ section }) => section)), new Set(Object.keys(SECTIONS)));
for (const { section, row } of rows) test(`${section}: ${row}`, () => check(section, row));
