// A local `quorate dev` cluster in a temporary directory, on free ports.
import { type ChildProcess, execFileSync, spawn } from "node:child_process";
import { existsSync, mkdtempSync, openSync, readFileSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join, resolve } from "node:path";
import { setTimeout as pause } from "node:timers/promises";
import { fileURLToPath } from "node:url";

const ROOT = fileURLToPath(new URL("../../../..", import.meta.url));
const READY_MS_MAX = 60_000;

/** The server binary: $QUORATE, or else the one built by cargo, if any. */
export const program = process.env.QUORATE
  ? resolve(process.env.QUORATE)
  : ["release", "debug"].map((item) => join(ROOT, "target", item, "quorate")).find(existsSync);

/** The reason for skipping tests that need a cluster, or false. */
export const skip = program === undefined && "no server binary: set QUORATE or run `cargo build`";

// Keep the caller's environment from configuring the clients under test.
for (const name of Object.keys(process.env)) if (name.startsWith("QUORATE_")) delete process.env[name];

interface Ready {
  endpoints: string[];
  nodes: { id: number; pid: number }[];
  certs?: string;
}

export class Cluster {
  private constructor(
    private readonly dir: string,
    private readonly process: ChildProcess,
    readonly ready: Ready,
  ) {}

  get endpoints(): string[] {
    return this.ready.endpoints;
  }

  /** Starts a cluster. Extra arguments go to `quorate dev`. */
  static async start(...args: string[]): Promise<Cluster> {
    const dir = mkdtempSync(join(tmpdir(), "quorate-typescript-"));
    const [readyFile, logFile] = [join(dir, "ready.json"), join(dir, "log")];
    const log = openSync(logFile, "w");
    const all = ["dev", "--port", "0", "--dir", join(dir, "data"), "--ready-file", readyFile, ...args];
    const child = spawn(program!, all, { stdio: ["ignore", log, log] });
    const stopped = () => child.kill("SIGINT");
    process.once("exit", stopped);
    child.once("exit", () => process.off("exit", stopped));
    const deadline = Date.now() + READY_MS_MAX;
    while (!existsSync(readyFile)) {
      if (child.exitCode !== null || Date.now() > deadline) {
        child.kill("SIGINT");
        throw new Error(`the cluster did not become ready: ${readFileSync(logFile, "utf8")}`);
      }
      await pause(20);
    }
    return new Cluster(dir, child, JSON.parse(readFileSync(readyFile, "utf8")) as Ready);
  }

  /** Kills a node with SIGKILL. */
  killNode(id: number): void {
    process.kill(this.ready.nodes.find((item) => item.id === id)!.pid, "SIGKILL");
  }

  /** Runs a `quorate` command against the cluster. */
  run(...args: string[]): string {
    return execFileSync(program!, [...args, "--endpoints", this.endpoints.join(",")], { encoding: "utf8" });
  }

  /** Stops all nodes and removes the directory. */
  async stop(): Promise<void> {
    const exited = new Promise((done) => this.process.once("exit", done));
    this.process.kill("SIGINT");
    // After a second signal, nodes do not wait for nodes that were killed.
    const again = setInterval(() => this.process.kill("SIGINT"), 200);
    if (this.process.exitCode === null) await exited;
    clearInterval(again);
    rmSync(this.dir, { recursive: true, force: true });
  }
}
