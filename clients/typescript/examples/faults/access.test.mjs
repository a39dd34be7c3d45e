// A decision on a stale read, over HTTP. Try `quorate dev test -- node --test access.test.mjs`, and again with FIXED=1.
import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import test from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

const server = process.env.QUORATE_HTTP ?? "http://127.0.0.1:7451";
const level = process.env.FIXED ? "linearizable" : "stale";

// These requests are idempotent, so they can be retried.
async function request(userAgent, path, options = {}) {
  for (let attempt = 0; attempt < 50; attempt++) {
    const headers = { "user-agent": userAgent };
    const response = await fetch(`${server}/v1/kv/${path}`, { ...options, headers }).catch(() => undefined);
    if (response?.status < 500) return response.text();
    await sleep(200);
  }
  throw new Error(`no response for ${path}`);
}

const setRole = (user, role) => request("admin", `roles/${user}`, { method: "PUT", body: role });
const mayDeploy = async (user) => (await request("gate", `roles/${user}?level=${level}`)) === "operator";

test("a revoked role allows nothing", async () => {
  const user = randomUUID();
  await setRole(user, "operator");
  await setRole(user, "guest");
  await sleep(300);
  assert.equal(await mayDeploy(user), false);
});
