// The TypeScript driver of the clients' conformance scenario. clients/conformance/README.md defines its commands.
import { existsSync, writeFileSync } from "node:fs";
import { createInterface } from "node:readline";
import { setTimeout as pause } from "node:timers/promises";
import { inspect } from "node:util";
import * as quorate from "../src/index.js";

/** A step of a transaction. Its `ttl` is in milliseconds. */
type Step = quorate.Operation & { ttl?: number };

interface Command {
  op: string;
  keyspace: string;
  key: string;
  value: string;
  endpoints?: string[];
  certs_dir?: string;
  token?: string;
  token_file?: string;
  context?: string;
  timeout_ms: number;
  level?: string;
  ttl_ms?: number;
  gate?: string;
  reader: string;
  revision: number;
  compare?: [string, string | number | boolean][];
  then?: Step[];
  otherwise?: Step[];
  change: quorate.Change;
  spans: (quorate.Term | null)[][];
  prefix: string;
  limit: number;
  layers?: string[];
  cache_dir: string;
  max_age_ms: number;
}

const clients: quorate.Client[] = [];
let lock: quorate.Lock;
let config: quorate.LiveConfig;
let leaders: ReturnType<quorate.Election["observe"]> | undefined;

async function run(command: Command): Promise<unknown> {
  const { op, key, value } = command;
  const level = command.level || undefined;
  if (op === "connect") {
    const { endpoints, context, certs_dir: certsDir, token_file: accessTokenFile, timeout_ms: timeout } = command;
    const accessToken = command.token || undefined;
    return void clients.unshift(quorate.connect({ endpoints, context, certsDir, accessToken, accessTokenFile, timeout }));
  }
  const client = clients[0].keyspace(command.keyspace);
  switch (op) {
    case "put":
      return Number((await client.put(key, value, { level })).revision);
    case "get":
      return (await client.get(key, { level })).text;
    case "served":
      if (typeof value === "string") return (await client.put(key, value, { level })).receipt.rung;
      return (await client.get(key, { level })).receipt.rung;
    case "merge":
      return merge(client, command, level);
    case "typed":
      return stateOf((await client.get(key)).typed!);
    case "read":
      return read(client, command);
    case "update":
      return stateOf((await client.update(key, command.change)).typed);
    case "transaction":
      return transact(client, command);
    case "query":
      return query(client, command);
    case "campaign":
      lock = await client.election(key).campaign(value, { ttlMs: command.ttl_ms || 60_000 });
      return Number(lock.token);
    case "leader":
      return (await client.election(key).leader())?.text;
    case "observe":
      await leaders?.return();
      leaders = client.election(key).observe();
      return null;
    case "next_leader":
      return (await leaders!.next()).value?.text;
    case "is_lost":
      return lock.signal.aborted;
    case "fenced_put":
      return lock.put(key, value).then(Boolean, (error: quorate.QuorateError) => {
        if (error.reason === "LOCK_LOST") return false;
        throw error;
      });
    case "unlock":
      return lock.unlock();
    case "follow":
      config = await client.liveConfig(key, {
        onChange,
        layers: command.layers,
        cacheDir: command.cache_dir,
        cacheMaxAge: command.max_age_ms,
      });
      return null;
    case "values":
      return Object.fromEntries(config.values.names.map((name) => [name, config.values.text(name)]));
    case "instance":
      return config.instance;
    case "is_cached":
      return config.isCached;
    case "describe":
      return inspect([config, config.values], { depth: null }) + JSON.stringify([config, config.values]);
    case "report":
      return value ? config.reportFailure(value) : config.reportHealthy();
    case "unfollow":
      return config.close();
  }
  throw new Error(`unknown command ${op}`);
}

async function onChange(values: quorate.ConfigValues): Promise<void> {
  if (values.bytes("reject")) throw new Error(values.text("reject"));
}

/** Creates a file, and waits until the test removes it. */
async function waitAt(gate: string): Promise<void> {
  writeFileSync(gate, "");
  while (existsSync(gate)) await pause(5);
}

async function merge(client: quorate.Client, command: Command, level: string | undefined): Promise<string> {
  const { key, value, gate, ttl_ms: ttlMs } = command;
  let written = "";
  const union = async (values: Uint8Array[]) => {
    if (gate && !written) await waitAt(gate);
    const items = [...values, value].flatMap((list) => Buffer.from(list).toString().split(","));
    return (written = [...new Set(items.filter(Boolean))].sort().join(","));
  };
  await client.readModifyWrite(key, union, { level, ttlMs });
  return written;
}

async function transact(client: quorate.Client, { compare, then, otherwise }: Command): Promise<unknown> {
  const conditions = compare?.map(([key, state]): quorate.Compare => {
    if (typeof state === "boolean") return state ? { key, present: true } : { key, absent: true };
    return typeof state === "string" ? { key, expect: state } : { key, revision: BigInt(state) };
  });
  const operations = (steps: Step[] = []) => steps.map(({ ttl, ...step }) => ({ ...step, ttlMs: ttl }));
  const branches = { then: operations(then), otherwise: operations(otherwise) };
  const { succeeded, entries } = await client.transaction({ compare: conditions, ...branches });
  return [succeeded, entries.map((entry) => entry?.text)];
}

async function query(client: quorate.Client, { key, spans, prefix, limit }: Command): Promise<string[]> {
  const match = spans.map(([min, max]) =>
    min === max && min !== null ? min : new quorate.Span(min ?? undefined, max ?? undefined),
  );
  const keys = [];
  for await (const entry of client.query(key, match, { prefix, limit })) keys.push(entry.keyText);
  return keys;
}

async function read(client: quorate.Client, { key, reader, revision }: Command): Promise<unknown> {
  const first = async <T>(items: AsyncIterable<T>): Promise<T> => {
    for await (const item of items) return item;
    throw new Error(`${reader} returned nothing`);
  };
  const event = async () => first(await client.watch(key, { from: BigInt(revision), previous: true }));
  const row = (entry: quorate.Entry | undefined) => shown(entry!, entry!.siblings);
  switch (reader) {
    case "get":
      return client.get(key).then((got) => shown(got, got.siblings.length));
    case "scan":
      return row(await first(client.scan(key)));
    case "list":
      return row(await first(client.list(key)));
    case "query":
      return row(await first(client.query("by-key", key)));
    case "transaction":
      return row((await client.transaction({ then: [{ get: key }] })).entries[0]);
    case "condition":
      return row((await client.compareAndSet(key, "", { absent: true })).current);
    case "watch":
      return event().then(({ entry, siblings }) => shown(entry, siblings.length));
    case "previous":
      return row((await event()).previous);
  }
  throw new Error(`unknown reader ${reader}`);
}

function shown({ value, typed, revision, expiresAt }: quorate.Entry | quorate.Got, siblings: number): unknown {
  const contents = typed ? stateOf(typed) : Buffer.from(value!).toString("hex");
  return [contents, siblings, Number(revision), Math.floor((expiresAt?.getTime() ?? 0) / 1000)];
}

function stateOf(typed: quorate.Typed): unknown {
  if (typed.elements.length > 0) return typed.elementTexts;
  if (typed.fields.length === 0) return typed.text ?? Number(typed.counter ?? 0n);
  return Object.fromEntries(typed.fields.map(([name]) => [Buffer.from(name).toString(), stateOf(typed.field(name)!)]));
}

for await (const line of createInterface({ input: process.stdin })) {
  const response = await run(JSON.parse(line) as Command).then(
    (result) => ({ result: result ?? null }),
    ({ message, reason, effect }: quorate.QuorateError) => ({ error: message, reason, effect }),
  );
  console.log(JSON.stringify(response));
}
// The process must exit by itself: closing a client ends its background work.
for (const client of clients) await client.close();
