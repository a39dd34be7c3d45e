// The Node.js load of ../../speed/clients.py, which describes its arguments.
import { Etcd3 } from "etcd3";
import { connect } from "quorate";

const WARM_UP_SECONDS = 0.5;

/** @typedef {(key: string) => PromiseLike<unknown>} Request */

const [store, endpoints = "", callers, size, seconds] = process.argv.slice(2);
const value = Buffer.alloc(Number(size), "v");

/**
 * Returns the requests per second of callers that each have a key of their own.
 * @param {Request} send
 * @param {number} duration in seconds
 */
async function rate(send, duration) {
  const began = performance.now();
  const elapsed = () => (performance.now() - began) / 1000;
  let done = 0;
  const loops = Array.from({ length: Number(callers) }, async (_, caller) => {
    do {
      await send(`key-${caller}`);
      done++;
    } while (elapsed() < duration);
  });
  await Promise.all(loops);
  return done / elapsed();
}

/** @param {Request[]} requests */
async function measure(...requests) {
  for (const send of requests) {
    await rate(send, WARM_UP_SECONDS);
    console.log(await rate(send, Number(seconds)));
  }
}

if (store === "etcd") {
  const client = new Etcd3({ hosts: endpoints.split(",") });
  await measure(
    (key) => client.put(key).value(value).exec(),
    (key) => client.get(key).buffer(),
  );
  client.close();
} else {
  const client = connect({ endpoints });
  await measure(
    (key) => client.put(key, value),
    (key) => client.get(key),
  );
  await client.close();
}
