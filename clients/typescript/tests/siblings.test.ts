// Writes on the condition of a revision, to keys with siblings.
import assert from "node:assert/strict";
import { test } from "node:test";
import { connect, type Operation } from "../src/index.js";
import { Kv } from "../src/proto/quorate/v1/kv_pb.js";
import { Cluster, skip } from "./cluster.js";
import { clientOf, MockNode } from "./mock-node.js";

type Write = (revision: bigint, replaceSiblings?: boolean) => Promise<unknown>;

test("a revision replaces siblings only if asked", { skip }, async () => {
  const cluster = await Cluster.start("--nodes", "1");
  const client = connect({ endpoints: cluster.endpoints, timeout: 60_000 });
  const values = async () => (await client.get("k")).values.map((value) => Buffer.from(value).toString()).sort();
  const transaction =
    (step: Operation): Write =>
    (revision, replaceSiblings) =>
      client.transaction({ compare: [{ key: "k", revision }], then: [step] }, { replaceSiblings });
  const writes: [Write, string[]][] = [
    [(revision, replaceSiblings) => client.compareAndSet("k", "c", { revision, replaceSiblings }), ["c"]],
    [(ifRevision, replaceSiblings) => client.delete("k", { ifRevision, replaceSiblings }), []],
    [transaction({ put: Buffer.from("k"), value: "c" }), ["c"]],
    [transaction({ delete: "k" }), []],
  ];
  try {
    for (const [write, expected] of writes) {
      await client.put("k", "a");
      assert.deepEqual(await values(), ["a"]);
      await client.put("k", "b", { context: new Uint8Array() });
      const { revision } = await client.get("k");
      await assert.rejects(write(revision), { reason: "TOO_MANY_SIBLINGS", effect: "none" });
      await transaction({ put: "other", value: "" })(revision);
      assert.deepEqual(await values(), ["a", "b"]);
      await write(revision, true);
      assert.deepEqual(await values(), expected);

      await write((await client.put("k", "single")).revision);
      assert.deepEqual(await values(), expected);
    }
  } finally {
    await client.close();
    await cluster.stop();
  }
});

test("only an unknown revision costs a read", async (context) => {
  let reads = 0;
  const node = new MockNode()
    .on(Kv.method.get, () => {
      reads++;
      return { found: true, entry: { revision: 7n } };
    })
    .on(Kv.method.compareAndSet, () => ({}));
  const client = clientOf(context, await node.during(context));
  await client.compareAndSet("k", "v", { revision: (await client.get("k")).revision });
  assert.equal(reads, 1);
  await client.compareAndSet("k", "v", { revision: 8n });
  assert.equal(reads, 2);
});
