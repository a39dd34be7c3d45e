// A frozen endpoint, which accepts connections and never responds, does not use up a short timeout.
import assert from "node:assert/strict";
import { after, before, test, type TestContext } from "node:test";
import { connect } from "../src/index.js";
import { Balancer } from "./balancer.js";
import { Cluster, skip } from "./cluster.js";

/** Shorter than one attempt may take, so a retry after a timeout would come too late. */
const TIMEOUT_MS = 700;

let cluster: Cluster;

before(async () => {
  if (!skip) cluster = await Cluster.start();
});

after(() => cluster?.stop());

/** A client whose first endpoint is a relay to a node. Once frozen, the relay forwards nothing. */
async function throughRelay(context: TestContext) {
  const relay = await Balancer.start(context, cluster.endpoints[0]);
  const client = connect({ endpoints: [relay.endpoint, cluster.endpoints[1]], timeout: TIMEOUT_MS });
  context.after(() => client.close());
  return { client, freeze: () => relay.frozen.add(cluster.endpoints[0]) };
}

for (const isEstablished of [false, true]) {
  const connection = isEstablished ? "an established connection" : "a first connection";

  test(`requests abandon ${connection} to a frozen endpoint`, { skip }, async (context) => {
    const { client, freeze } = await throughRelay(context);
    if (isEstablished) await client.put("k", "before", { timeout: 5000 });
    freeze();
    await client.put("k", connection);
    assert.equal((await client.get("k")).text, connection);
  });

  test(`a watch abandons ${connection} to a frozen endpoint`, { skip }, async (context) => {
    const { client, freeze } = await throughRelay(context);
    if (!isEstablished) freeze();
    const watch = await client.watch("watched/", { signal: AbortSignal.timeout(8000) });
    freeze();
    await client.put("watched/k", connection);
    assert.equal((await watch.next()).value?.text, connection);
    watch.close();
  });
}
