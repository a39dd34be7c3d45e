// A frozen endpoint, which accepts connections and never responds, does not use up a short timeout.
import assert from "node:assert/strict";
import { type AddressInfo, connect as dial, createServer, type Socket } from "node:net";
import { after, before, test, type TestContext } from "node:test";
import { connect } from "../src/index.js";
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
  const [host, port] = cluster.endpoints[0].split(":");
  const sockets: Socket[] = [];
  let isFrozen = false;
  const forward = (from: Socket, to: Socket) => {
    sockets.push(from);
    from.on("data", (bytes) => isFrozen || to.write(bytes)).on("error", () => to.destroy());
  };
  const relay = createServer((inbound) => {
    const outbound = dial(Number(port), host);
    forward(inbound, outbound);
    forward(outbound, inbound);
  });
  await new Promise<void>((done) => relay.listen(0, "127.0.0.1", done));
  const endpoints = [`127.0.0.1:${(relay.address() as AddressInfo).port}`, cluster.endpoints[1]];
  const client = connect({ endpoints, timeout: TIMEOUT_MS });
  context.after(async () => {
    await client.close();
    relay.close();
    for (const socket of sockets) socket.destroy();
  });
  return { client, freeze: () => (isFrozen = true) };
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
