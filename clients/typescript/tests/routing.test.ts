// Requests go straight to the node that serves them, and work when they cannot.
import assert from "node:assert/strict";
import { after, before, test } from "node:test";
import { connect } from "../src/index.js";
import { Balancer } from "./balancer.js";
import { Cluster, skip } from "./cluster.js";

const KEYS = 40;

let cluster: Cluster;

before(async () => {
  if (skip) return;
  cluster = await Cluster.start("--nodes", "5");
  cluster.run("keyspace", "create", "hashed", "--partitioning", "hash(6)", "--replication", "3");
});

after(() => cluster?.stop());

test("requests are not forwarded", { skip }, async (context) => {
  let receiver = 0;
  const endpoints = await Promise.all(
    cluster.ready.nodes.map(async ({ id }, index) => {
      const relay = await Balancer.start(context, cluster.endpoints[index]);
      relay.onData = (bytes) => bytes.includes("routed/") && (receiver = id);
      return relay.endpoint;
    }),
  );
  const client = connect({ endpoints, keyspace: "hashed" });
  context.after(() => client.close());
  for (const level of ["linearizable", "stale", "eventual:one", "eventual:quorum"]) {
    const deadline = Date.now() + 40_000;
    for (let direct = 0, turn = 0; direct < KEYS; turn++) {
      assert.ok(Date.now() < deadline, `requests at ${level} are forwarded`);
      const { node, role } = (await client.get(`routed/${turn % KEYS}`, { level })).receipt;
      direct = node === receiver && (level !== "linearizable" || role === "leader") ? direct + 1 : 0;
    }
  }
});

test("requests work through load balancers and one reachable endpoint", { skip }, async (context) => {
  const nodes = cluster.endpoints;
  for (const lists of [[nodes], [nodes, nodes.slice(2)], [[], [nodes[2]]]]) {
    const balancers = await Promise.all(lists.map((targets) => Balancer.start(context, ...targets)));
    const endpoints = balancers.map(({ endpoint }) => endpoint);
    const client = connect({ endpoints, keyspace: "hashed" });
    context.after(() => client.close());
    for (let key = 0; key < KEYS; key++) await client.put(`routed/${key}`, "v", { level: "eventual:quorum" });
  }
});
