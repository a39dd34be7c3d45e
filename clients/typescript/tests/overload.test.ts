// A client adds little to the load of a mock node that is overloaded or slow.
import assert from "node:assert/strict";
import { test } from "node:test";
import { status } from "@grpc/grpc-js";
import type { QuorateError } from "../src/index.js";
import { Kv } from "../src/proto/quorate/v1/kv_pb.js";
import { clientOf, MockNode, rejection } from "./mock-node.js";

test("refused requests share a few retries and last until their timeout", async (context) => {
  const [requests, timeout] = [40, 1000];
  const refuse = () => rejection(status.RESOURCE_EXHAUSTED, "OVERLOADED", { effect: "none" });
  const only = await new MockNode().on(Kv.method.put, refuse).during(context);
  const client = clientOf(context, only);
  const started = performance.now();
  const put = () =>
    assert.rejects(client.put("k", "v", { timeout }), ({ reason, attempts }: QuorateError) => {
      // A request that was retried just before its timeout may end without another pause.
      return reason === "OVERLOADED" && (attempts > 1 || performance.now() - started >= timeout);
    });
  await Promise.all(Array.from({ length: requests }, put));
  const retries = only.requests.length - requests;
  assert.ok(retries >= 10 && retries <= 20, `${retries} retries`);
});

test("slow attempt outlasts its hedge", async (context) => {
  let respond: ((response: object) => void) | undefined;
  const node = new MockNode().on(Kv.method.put, () => {
    if (respond === undefined) return new Promise<object>((resolve) => (respond = resolve));
    respond({});
    return undefined;
  });
  await clientOf(context, await node.during(context)).put("k", "v", { timeout: 30_000 });
  assert.ok(node.requests.length >= 2);
});

test("requests to stalled nodes share their health checks", async (context) => {
  const check = { ...Kv.method.get, name: "Check", parent: { typeName: "grpc.health.v1.Health" } };
  const hang = () => undefined;
  const start = () => new MockNode().on(Kv.method.put, hang).on(check, hang).during(context);
  const nodes = [await start(), await start()];
  const [client, requests] = [clientOf(context, ...nodes), 40];
  await Promise.allSettled(Array.from({ length: requests }, () => client.put("k", "v", { timeout: 1000 })));
  const checks = nodes.flatMap((node) => node.requests).filter(({ requestId }) => requestId === undefined).length;
  assert.ok(checks > 0 && checks < requests / 2, `${checks} health checks`);
});
