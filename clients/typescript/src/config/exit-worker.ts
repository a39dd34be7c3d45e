// The worker thread of exit.ts.
import { workerData } from "node:worker_threads";
import { Client } from "../client.js";
import { Link } from "../link.js";
import { readOptions } from "../options.js";
import type { ExitTask, LastReport } from "./exit.js";

async function store({ source, keyspace, key, value, ttlMs }: LastReport): Promise<void> {
  await new Client(new Link(readOptions(...source)), keyspace).put(key, value, { ttlMs, level: "linearizable" });
}

const { reports, done } = workerData as ExitTask;
await Promise.allSettled(reports.map(store));
Atomics.store(done, 0, 1);
Atomics.notify(done, 0);
