// Changing a key's TTL without its value, and its value without its TTL, against a real cluster.
import assert from "node:assert/strict";
import { after, before, describe, test } from "node:test";
import { type Client, connect } from "../src/index.js";
import { Kv } from "../src/proto/quorate/v1/kv_pb.js";
import { Cluster, skip } from "./cluster.js";
import { clientOf, lost, MockNode } from "./mock-node.js";

const HOUR_MS = 3_600_000;
const INVALID = { reason: "FIELD_INVALID" };

describe("expiry", { skip }, () => {
  let cluster: Cluster;
  let client: Client;

  before(async () => {
    cluster = await Cluster.start("--nodes", "1");
    client = connect({ endpoints: cluster.endpoints, timeout: 60_000 });
  });
  after(async () => {
    await client?.close();
    await cluster?.stop();
  });

  test("touch sets the TTL and keeps the value", async () => {
    const missing = await client.touch("touch", { ttlMs: HOUR_MS });
    assert.deepEqual([missing.found, missing.revision], [false, 0n]);
    await client.put("touch", "v", { ttlMs: HOUR_MS });
    const { found, revision, receipt } = await client.touch("touch", { ttlSeconds: 36_000 });
    const got = await client.get("touch");
    assert.deepEqual([found, revision, receipt.level, got.text], [true, got.revision, "linearizable", "v"]);
    assert.equal(Math.round((got.expiresAt!.getTime() - Date.now()) / HOUR_MS), 10);
    await assert.rejects(client.touch("touch"), INVALID); // The keyspace has no default.
    for (const unitless of [60, { ttl: 60 }]) await assert.rejects(client.touch("touch", unitless as never), /ttlMs/);
  });

  test("keepTtl keeps the expiry or fails", async () => {
    const keep = { keepTtl: true };
    await client.put("keep", "1", { ttlMs: HOUR_MS, ...keep });
    const { expiresAt } = await client.get("keep");
    await client.put("keep", "2", { ttlMs: 10 * HOUR_MS, ...keep });
    await client.compareAndSet("keep", "3", { expect: "2", ...keep });
    const lock = await client.lock("lock", { ttlSeconds: 60 });
    const requests = [
      client.put("keep", "4", { level: "eventual:one", ...keep }),
      client.transaction({ then: [{ put: "keep", value: "4", ...keep }] }),
      client.transaction({ then: [{ put: "keep", value: "4" }] }, keep as never),
      client.readModifyWrite("keep", () => "4", keep as never),
      client.update("keep", { increment: 1 }, keep as never),
      lock.put("keep", "4", keep as never),
    ];
    await Promise.all(requests.map((request) => assert.rejects(request, INVALID)));
    await lock.unlock();
    const last = await client.get("keep");
    assert.ok(expiresAt);
    assert.deepEqual([last.text, last.expiresAt], ["3", expiresAt]);
  });
});

test("touch is retried under its request ID", async (context) => {
  let calls = 0;
  const node = await new MockNode().on(Kv.method.touch, () => (calls++ ? { found: true } : lost())).during(context);
  assert.ok((await clientOf(context, node).touch("k")).found);
  assert.deepEqual(new Set(node.requests.map(({ requestId }) => requestId?.sequence)), new Set([1n]));
});
