// Merging, times to live and the cart example, against a real cluster.
import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { after, before, describe, test } from "node:test";
import { fileURLToPath } from "node:url";
import { type Client, connect, type Merge } from "../src/index.js";
import { Cluster, skip } from "./cluster.js";

const LADDER = "linearizable@20s > eventual:one,memory";

function union(values: Uint8Array[], ...added: string[]): string {
  const items = values.flatMap((value) => Buffer.from(value).toString().split(","));
  return [...new Set([...items, ...added])].sort().join(",");
}

const adding = (item: string): Merge => (values) => union(values, item);

describe("read, merge, write", { skip }, () => {
  let cluster: Cluster;
  let client: Client;

  before(async () => {
    cluster = await Cluster.start("--nodes", "1");
    for (const mode of ["strong", "eventual"]) cluster.run("keyspace", "create", mode, "--mode", mode);
    client = connect({ endpoints: cluster.endpoints, timeout: 60_000 });
  });
  after(async () => {
    await client?.close();
    await cluster?.stop();
  });

  for (const [keyspace, level, achieved] of [
    ["default", undefined, "linearizable"],
    ["default", "eventual:quorum", "eventual:quorum"],
    ["default", LADDER, "linearizable"],
    ["default", "linearizable", "linearizable"],
    ["eventual", undefined, "eventual:quorum"],
    ["strong", undefined, "linearizable"],
    ["strong", "linearizable", "linearizable"],
  ] as const) {
    const name = `${keyspace} at ${level ?? "the default level"}`;

    test(`concurrent callers lose nothing in ${name}`, async () => {
      const store = client.keyspace(keyspace);
      const read = async () => (await store.get(name, { level: achieved })).values;
      assert.deepEqual(await read(), []);
      await Promise.all([..."abcde"].map((item) => store.readModifyWrite(name, adding(item), { level })));
      assert.equal(union(await read()), "a,b,c,d,e");
      const { receipt } = await store.readModifyWrite(name, adding("f"), { level });
      assert.equal(receipt.level, achieved);
      assert.deepEqual(await read(), [new TextEncoder().encode("a,b,c,d,e,f")]);
    });

    test(`the remaining TTL is kept in ${name}`, async () => {
      const [store, key] = [client.keyspace(keyspace), `brief ${name}`];
      const minutesAfter = async (options: object) => {
        await store.readModifyWrite(key, adding("a"), { level, ...options });
        const { expiresAt } = await store.get(key, { level: achieved });
        return expiresAt && Math.round((expiresAt.getTime() - Date.now()) / 60_000);
      };
      assert.equal(await minutesAfter({}), undefined);
      assert.equal(await minutesAfter({ ttlSeconds: 600 }), 10);
      assert.equal(await minutesAfter({}), 10);
      assert.equal(await minutesAfter({ ttlMs: 1_200_000 }), 20);
    });
  }

  test("concurrent increments without a level all count, also in a session", async () => {
    const increment: Merge = (values) => `${Number(union(values)) + 1}`;
    const stores = [client, client, client.session(), client.session()];
    await Promise.all(stores.map((store) => store.readModifyWrite("visits", increment)));
    assert.deepEqual((await client.get("visits")).values, [new TextEncoder().encode("4")]);
  });

  test("a permanent sibling makes the result permanent", async () => {
    const sibling = { context: new Uint8Array(), level: "eventual:quorum" };
    await client.put("mixed", "a", { ...sibling, ttlSeconds: 600 });
    await client.put("mixed", "b", sibling);
    await client.readModifyWrite("mixed", union);
    const { text, expiresAt } = await client.get("mixed", { level: "eventual:quorum" });
    assert.deepEqual([text, expiresAt], ["a,b", undefined]);
  });

  test("a lease in the options needs no level, and later merges keep it", async () => {
    const lease = await client.lease({ ttlSeconds: 60 });
    await client.readModifyWrite("leased", adding("a"), { lease });
    await client.readModifyWrite("leased", adding("b"));
    assert.equal((await client.get("leased")).text, "a,b");
    await lease.revoke();
    assert.equal((await client.get("leased")).text, undefined);
  });

  test("nothing is written if merge fails, or the key keeps changing", async () => {
    const store = client.keyspace("strong");
    const error = new Error("no");
    await assert.rejects(store.readModifyWrite("k", () => Promise.reject(error)), error);
    assert.equal((await store.get("k")).value, undefined);
    const interfere = () => store.put("k", "theirs").then(() => "mine");
    await assert.rejects(store.readModifyWrite("k", interfere, { timeout: 500 }), { isRetryable: true });
    assert.notEqual((await store.get("k")).text, "mine");
  });

  test("a time to live has one unit", async () => {
    const both = { ttlMs: 1000, ttlSeconds: 1 };
    const requests = [
      client.put("k", "v", both),
      client.put("k", "v", { ttlSeconds: 0 }),
      client.compareAndSet("k", "v", { absent: true, ...both }),
      client.update("k", { increment: 1 }, both),
      client.transaction({ then: [{ put: "k", value: "v", ...both }] }),
      client.readModifyWrite("k", union, both),
      client.lease(both),
      client.lock("k", both),
    ];
    await Promise.all(requests.map((request) => assert.rejects(request, { reason: "FIELD_INVALID" })));
    for (const ttl of [60_000, { ttlMs: 60_000 }, { ttlSeconds: 60 }]) {
      const lease = await client.lease(ttl);
      assert.equal(lease.ttlMs, 60_000);
    }
  });

  test("the option ttl is refused, with its replacement", async () => {
    const unitless = { ttl: 60_000 } as object;
    const requests = [
      client.put("unitless", "v", unitless),
      client.compareAndSet("unitless", "v", { absent: true, ...unitless }),
      client.update("unitless", { increment: 1 }, unitless),
      client.transaction({ then: [{ put: "unitless", value: "v", ...unitless }] }),
      client.readModifyWrite("unitless", union, unitless),
      client.lease(unitless),
      client.lock("unitless", unitless),
      client.election("unitless").campaign("me", unitless),
    ];
    const refusal = { reason: "FIELD_INVALID", message: /use ttlMs or ttlSeconds/ };
    await Promise.all(requests.map((request) => assert.rejects(request, refusal)));
    assert.equal((await client.get("unitless")).value, undefined);
  });

  test("the cart example adds and lists items", () => {
    const script = fileURLToPath(new URL("../../examples/cart.mjs", import.meta.url));
    const env = { ...process.env, QUORATE_ENDPOINTS: cluster.endpoints.join(",") };
    const cart = (...item: string[]) => execFileSync(process.execPath, [script, "ada", ...item], { env }).toString();
    assert.deepEqual([cart("milk"), cart("eggs"), cart()], ["milk\n", "eggs,milk\n", "eggs,milk\n"]);
  });
});
