// Listing one level below a prefix.
import assert from "node:assert/strict";
import { test } from "node:test";
import { connect, type Listed } from "../src/index.js";
import { Kv } from "../src/proto/quorate/v1/kv_pb.js";
import { Cluster, skip } from "./cluster.js";
import { clientOf, MockNode } from "./mock-node.js";

/** Formats keys as KEY=VALUE, and sub-prefixes as [PREFIX]. */
async function listingText(items: AsyncIterable<Listed>): Promise<string> {
  const texts = [];
  for await (const item of items) texts.push(item.isPrefix ? `[${item.keyText}]` : `${item.keyText}=${item.text}`);
  return texts.join(" ");
}

test("list merges keys and sub-prefixes", { skip }, async () => {
  const cluster = await Cluster.start("--nodes", "1");
  const client = connect({ endpoints: cluster.endpoints, timeout: 60_000 });
  try {
    for (const key of ["a", "a/1", "a/2/x", "b::c"]) await client.put(`ls/${key}`, "v");
    assert.equal(await listingText(client.list("ls/")), "ls/a=v [ls/a/] ls/b::c=v");
    assert.equal(await listingText(client.list("ls/b", "::")), "[ls/b::]");
    assert.throws(() => client.list("ls/", ""), { reason: "FIELD_INVALID" });
  } finally {
    await client.close();
    await cluster.stop();
  }
});

test("list continues after short pages", async (context) => {
  const entries = (...keys: string[]) => keys.map((key) => ({ key: Buffer.from(key) }));
  const pages = [
    { entries: entries("b"), prefixes: [Buffer.from("a/")], nextPageToken: Uint8Array.of(1) },
    { nextPageToken: Uint8Array.of(2) },
    { prefixes: [Buffer.from("c/")], nextPageToken: Uint8Array.of(3) },
    { entries: entries("d") },
  ];
  const node = new MockNode().on(Kv.method.scan, ({ request: { delimiter, pageToken } }) =>
    Buffer.from(delimiter).toString() === "/" ? pages[pageToken.at(0) ?? 0] : {},
  );
  assert.equal(await listingText(clientOf(context, await node.during(context)).list()), "[a/] b= [c/] d=");
});
