// Unmerged siblings. Try `quorate dev test -- node --test playlist.test.mjs`, and again with FIXED=1.
import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import test from "node:test";
import { setTimeout } from "node:timers/promises";
import { connect } from "quorate";

const level = "linearizable@500ms > eventual:one";

const parse = (value) => JSON.parse(new TextDecoder().decode(value));
const firstValue = (got) => (got.value ? parse(got.value) : []);
const allValues = (got) => [...new Set(got.values.flatMap(parse))];
const songs = process.env.FIXED ? allValues : firstValue;

async function add(client, key, song) {
  const got = await client.get(key, { level });
  await client.put(key, JSON.stringify([...songs(got), song]), { level, context: got.receipt.context });
}

test("a playlist has the songs from both devices", async (t) => {
  const [phone, laptop, key] = [connect(), connect(), `playlists/${randomUUID()}`];
  t.after(() => Promise.all([phone.close(), laptop.close()]));
  await add(phone, key, "Bolero");
  await add(laptop, key, "Finlandia");
  // A write on the other side of a partition arrives later.
  const read = async () => songs(await phone.get(key, { level: "eventual:all" })).sort();
  for (let tries = 0; tries < 50 && (await read()).length < 2; tries++) await setTimeout(100);
  assert.deepEqual(await read(), ["Bolero", "Finlandia"]);
});
