// Announces the shutdown of instances that are still open when the process exits with code 0.
import { Worker } from "node:worker_threads";
import type { Settings } from "../options.js";

/** The time that the worker gets to start, in addition to the request timeout. */
const STARTUP_MS = 3000;

/** The last report of an instance. */
export interface LastReport {
  source: ReturnType<Settings["source"]>;
  keyspace: string;
  key: string;
  value: string;
  /** In milliseconds, like `timeout`. */
  ttlMs: number;
  timeout: number;
}

/** The input of the worker. It sets `done[0]` when it has finished. */
export interface ExitTask {
  reports: LastReport[];
  done: Int32Array;
}

const pending = new Set<() => LastReport | undefined>();

/** Stores the report, if there is one then, at a successful exit. Returns a function that cancels this. */
export function reportAtExit(report: () => LastReport | undefined): () => void {
  if (pending.size === 0) process.on("exit", announce);
  pending.add(report);
  return () => {
    pending.delete(report);
    if (pending.size === 0) process.off("exit", announce);
  };
}

/** The event loop has stopped, so a worker sends the requests while this thread blocks. */
function announce(code: number): void {
  const reports = code === 0 ? [...pending].flatMap((report) => report() ?? []) : [];
  if (reports.length === 0) return;
  try {
    const task: ExitTask = { reports, done: new Int32Array(new SharedArrayBuffer(4)) };
    new Worker(new URL("./exit-worker.js", import.meta.url), { workerData: task, execArgv: [] }).unref();
    Atomics.wait(task.done, 0, 0, STARTUP_MS + Math.max(...reports.map((report) => report.timeout)));
  } catch {
    // The exit code must not change. The rollout takes this exit for a crash.
  }
}
