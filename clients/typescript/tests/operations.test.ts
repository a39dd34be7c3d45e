// Client operations against a real cluster. The last test kills its nodes.
import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { copyFileSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, before, describe, test } from "node:test";
import { setTimeout as pause } from "node:timers/promises";
import { fileURLToPath } from "node:url";
import { type Client, connect, type Entry, type QuorateError, type Watch } from "../src/index.js";
import { Cluster, skip } from "./cluster.js";

/** Reads `count` events from a watch. */
async function take(watch: Watch, count: number) {
  const events = [];
  while (events.length < count) {
    const { value } = await watch.next();
    assert.ok(value, "the watch has ended");
    events.push(value);
  }
  return events;
}

async function textsOf(entries: AsyncIterable<Entry>): Promise<string[]> {
  const texts = [];
  for await (const entry of entries) texts.push(`${entry.keyText}=${entry.text}`);
  return texts;
}

describe("a cluster", { skip }, () => {
  let cluster: Cluster;
  let client: Client;

  before(async () => {
    cluster = await Cluster.start();
    client = connect({ endpoints: cluster.endpoints });
  });
  after(async () => {
    await client?.close();
    await cluster?.stop();
  });

  test("put get and delete", async () => {
    const written = await client.put("k", "ü");
    const got = await client.get("k");
    assert.deepEqual([got.text, got.value, got.revision], ["ü", new Uint8Array([0xc3, 0xbc]), written.revision]);
    assert.equal(got.receipt.level, "linearizable");
    await client.put(new Uint8Array([0, 255]), new Uint8Array([255]));
    const bytes = await client.get(new Uint8Array([0, 255]));
    assert.deepEqual(bytes.value, new Uint8Array([255]));
    assert.throws(() => bytes.text, TypeError);

    await assert.rejects(client.delete("k", { ifRevision: 5n }), { reason: "COMPARE_FAILED", effect: "none" });
    assert.equal((await client.delete("k")).deleted, true);
    assert.equal((await client.delete("k")).deleted, false);
    assert.deepEqual([(await client.get("k")).value, (await client.get("k")).text], [undefined, undefined]);
    assert.equal((await client.get("k", { at: written.revision })).text, "ü");
    await client.put("empty", "");
    assert.equal((await client.get("empty")).text, "");
  });

  test("TTL sets the expiry time", async () => {
    const before = Date.now();
    await client.put("brief", "x", { ttlMs: 60_000 });
    const { expiresAt } = await client.get("brief");
    assert.ok(expiresAt && Math.abs(expiresAt.getTime() - before - 60_000) < 10_000);
  });

  test("compare and set writes only on a match", async () => {
    const first = await client.compareAndSet("cas", "1", { absent: true });
    assert.equal(first.succeeded, true);
    const second = await client.compareAndSet("cas", "2", { absent: true });
    assert.deepEqual([second.succeeded, second.current?.text], [false, "1"]);
    assert.equal((await client.compareAndSet("cas", "2", { expect: "1" })).succeeded, true);
    assert.equal((await client.compareAndSet("cas", "3", { revision: first.revision })).succeeded, false);
    await assert.rejects(client.compareAndSet("cas", "4", {} as { absent: true }), { reason: "FIELD_INVALID" });
  });

  test("a scan has all entries in order, over any number of pages", async () => {
    const keys = Array.from({ length: 50 }, (_, number) => `scan/${String(number).padStart(2, "0")}`);
    // Spans several pages, since a page has at most 4 MiB.
    await Promise.all(keys.map((key) => client.put(key, new Uint8Array(100_000))));
    const found = [];
    let pages = 0;
    for await (const page of client.scan("scan/").pages()) {
      pages++;
      found.push(...page.entries.map((item) => item.keyText));
      assert.equal(page.receipt.level, "linearizable");
    }
    assert.deepEqual(found, keys);
    assert.ok(pages > 1, `${pages} pages`);
    const some = client.scan("scan/", { limit: 2, reverse: true, keysOnly: true });
    assert.deepEqual(await textsOf(some), ["scan/49=", "scan/48="]);
    const between = client.scan("", { start: "scan/03", end: "scan/05", keysOnly: true });
    assert.deepEqual(await textsOf(between), ["scan/03=", "scan/04="]);
    assert.deepEqual(await textsOf(client.scan("scan/", { limit: 0 })), []);
  });

  test("session reads its own writes at any level and can be resumed", async () => {
    const session = client.session();
    for (let number = 0; number < 10; number++) {
      await session.put("mine", String(number), { level: number % 2 ? "eventual:one" : "linearizable" });
      const got = await session.get("mine");
      assert.deepEqual([got.text, got.siblings.length, got.receipt.level], [String(number), 0, "session"]);
    }
    assert.equal((await client.session(session.token).get("mine", { level: "linearizable" })).text, "9");
    await assert.rejects(client.session(new Uint8Array([9])).get("mine"), { reason: "TOKEN_INVALID" });
  });

  test("concurrent values are siblings until merged", async () => {
    await client.put("title", "A", { level: "eventual:quorum" });
    await client.put("title", "B", { level: "eventual:quorum", context: new Uint8Array() });
    const got = await client.get("title", { level: "eventual:quorum" });
    assert.deepEqual([got.text, ...got.siblings.map((item) => item.text)].sort(), ["A", "B"]);
    const { context } = got.receipt;
    await client.put("title", "C", { level: "eventual:quorum", context });
    const merged = await client.get("title", { level: "eventual:quorum" });
    assert.deepEqual([merged.text, merged.siblings], ["C", []]);
  });

  test("watch delivers all events after it starts", async () => {
    const watch = await client.watch("watch/", { previous: true });
    const first = await client.put("watch/a", "1");
    await client.put("watch/a", "2");
    await client.put("elsewhere", "3");
    await client.delete("watch/a");
    const events = await take(watch, 3);
    assert.deepEqual(
      events.map((item) => [item.kind, item.keyText, item.text, item.previous?.text]),
      [
        ["put", "watch/a", "1", undefined],
        ["put", "watch/a", "2", "1"],
        ["delete", "watch/a", undefined, "2"],
      ],
    );
    const waiting = watch.next();
    watch.close();
    assert.deepEqual(await waiting, { done: true, value: undefined });

    const later = await client.watch("", { key: "watch/a", from: first.revision });
    assert.deepEqual(
      (await take(later, 3)).map((item) => item.text),
      ["1", "2", undefined],
    );
    later.close();
  });

  test("watch resumes from saved positions", async () => {
    const first = await client.watch("on/");
    const { positions } = first;
    first.close();
    await client.put("on/a", "1");
    const second = await client.watch("on/", { positions });
    for await (const event of second) {
      assert.equal(event.text, "1");
      break;
    }
    assert.equal((await second.next()).done, true, "leaving the loop closes the watch");
  });

  test("watch reports why it cannot start or continue", async () => {
    await assert.rejects(client.keyspace("nowhere").watch(), { reason: "KEYSPACE_NOT_FOUND" });
    const controller = new AbortController();
    const watch = await client.watch("quiet/", { signal: controller.signal });
    const waiting = watch.next();
    controller.abort();
    await assert.rejects(waiting, { name: "AbortError", reason: "ABORTED" });
    await assert.rejects(client.watch("quiet/", { signal: controller.signal }), { reason: "ABORTED" });
  });

  test("lease is kept alive and revoking it deletes its keys", async () => {
    const lease = await client.lease(1000);
    await client.put("leased", "x", { lease });
    await pause(1500);
    assert.deepEqual([(await client.get("leased")).text, lease.signal.aborted], ["x", false]);
    await lease.revoke();
    assert.equal((await client.get("leased")).text, undefined);
    assert.equal((lease.signal.reason as QuorateError).reason, "LEASE_LOST");
    await lease.revoke();
  });

  test("lease revoked by another client is reported as lost", async () => {
    const lease = await client.lease(1000);
    cluster.run("lease", "revoke", lease.id.toString(16));
    await new Promise((lost) => lease.signal.addEventListener("abort", lost));
    await assert.rejects(client.put("leased", "x", { lease }), { reason: "LEASE_NOT_FOUND" });
  });

  test("lock is exclusive and fences stale holders", async () => {
    const first = await client.lock("lock", { value: "me" });
    assert.equal((await client.get("lock")).text, "me");
    await first.put("guarded", "1");
    await assert.rejects(client.lock("lock", { wait: 100 }), { reason: "LOCK_TAKEN" });
    await assert.rejects(client.lock("lock", { signal: AbortSignal.timeout(100) }), { reason: "ABORTED" });
    const waiting = client.lock("lock");
    await first.unlock();
    const second = await waiting;
    assert.ok(second.token > first.token);
    await assert.rejects(first.put("guarded", "2"), { reason: "LOCK_LOST", effect: "none" });
    await second.delete("guarded");
    assert.equal((await client.get("guarded")).text, undefined);
    await second.unlock();
  });

  test("readme examples print the expected output", () => {
    const readme = readFileSync(new URL("../../README.md", import.meta.url), "utf8");
    const examples = [...readme.matchAll(/```js\n(.*?)```/gs)].map((it) => it[1]);
    assert.equal(examples.length, 4);
    // Write the file inside the package, so that importing it by name resolves.
    const file = fileURLToPath(new URL("../example.mjs", import.meta.url));
    const env = { ...process.env, QUORATE_ENDPOINTS: cluster.endpoints.join(",") };
    for (const example of examples) {
      writeFileSync(file, example);
      const printed = execFileSync(process.execPath, [file], { env, encoding: "utf8" });
      const promised = [...example.matchAll(/console\.log\(.*\); \/\/ (.*)\n/g)].map((item) => `${item[1]}\n`);
      assert.equal(printed, promised.join(""));
    }
    rmSync(file);
  });

  test("requests and watches survive node failures", async () => {
    // A client's first request goes to its first endpoint, so this watch is on the node that will be killed.
    const watcher = connect({ endpoints: cluster.endpoints });
    const watch = await watcher.watch("n/");
    const [writers, writes] = [8, 30];
    const delivered = take(watch, writers * writes);
    const write = async (_: unknown, writer: number) => {
      for (let number = 0; number < writes; number++) {
        if (writer === 0 && number === 10) cluster.killNode(1);
        await client.put(`n/${writer}`, String(number));
      }
    };
    await Promise.all(Array.from({ length: writers }, write));
    const events = await delivered;
    const all = Array.from({ length: writes }, (_, number) => String(number));
    for (let writer = 0; writer < writers; writer++) {
      const own = events.filter((item) => item.keyText === `n/${writer}`).map((item) => item.text);
      assert.deepEqual(own, all, "each write once, in order");
    }
    // No duplicates: the next event is the next write.
    await client.put("n/0", "next");
    assert.equal((await take(watch, 1))[0].text, "next");
    await watcher.close();

    cluster.killNode(2);
    const got = await client.get("n/0", { level: "linearizable@200ms > stale" });
    assert.deepEqual([got.text, got.receipt.level, got.receipt.rung], ["next", "stale", 1]);
    await client.put("n/0", "still here", { level: "eventual:one" });
    await assert.rejects(client.put("n/0", "in vain", { timeout: 500 }), { isRetryable: true });
  });
});

test("secure cluster requires certificates", { skip }, async () => {
  const cluster = await Cluster.start("--secure", "--nodes", "1");
  const { endpoints } = cluster;
  const certsDir = cluster.ready.certs!;
  const caAlone = mkdtempSync(join(tmpdir(), "quorate-typescript-"));
  copyFileSync(join(certsDir, "ca.crt"), join(caAlone, "ca.crt"));
  const [client, nobody, plain] = [{ certsDir }, { certsDir: caAlone }, {}].map((item) =>
    connect({ endpoints, ...item }),
  );
  try {
    await client.put("k", "v");
    assert.equal((await client.get("k")).text, "v");
    await assert.rejects(nobody.get("k"), { reason: "UNAUTHENTICATED" });
    await assert.rejects(plain.get("k"), /set certsDir/);
  } finally {
    for (const item of [client, nobody, plain]) await item.close();
    await cluster.stop();
    rmSync(caAlone, { recursive: true });
  }
});
