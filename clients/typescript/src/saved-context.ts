// Reads the contexts that `quorate login` saves.
import { existsSync, readFileSync, statSync } from "node:fs";
import { join } from "node:path";
import { invalid } from "./errors.js";
import { decodeFile } from "./values.js";

const FILE_MAX_BYTES = 1 << 20;

/** The connection settings for one cluster. */
export interface SavedContext {
  endpoints: string[];
  certsDir?: string;
  /** The user whose certificate to use. Undefined after a password login, which needs no certificate. */
  user?: string;
  /** The token of a password login. */
  secret?: string;
}

/** Returns the named context, or else the current one, if any. */
export function loadContext(name: string | undefined, home: string | undefined): SavedContext | undefined {
  const path = join(home || "$HOME", ".quorate", "contexts.json");
  let available: string;
  try {
    const saved = object(home && existsSync(path) ? read(path) : {}, "contexts");
    const contexts = object(saved.contexts, "contexts");
    const selected = name || string(saved, "current");
    if (selected && Object.hasOwn(contexts, selected)) return parse(object(contexts[selected], selected));
    available = Object.keys(contexts).sort().join(", ") || "none";
  } catch (error) {
    // The parser's message quotes the file, which holds secrets.
    const problem = error instanceof SyntaxError ? "invalid JSON" : (error as Error).message;
    throw invalid("context", `${path}: ${problem}; fix the file, or remove it and log in again`);
  }
  if (!name) return undefined;
  throw invalid("context", `no context \`${name}\` in ${path} (available: ${available}); run \`quorate login\``);
}

function read(path: string): unknown {
  if (statSync(path).size > FILE_MAX_BYTES) throw new Error(`larger than ${FILE_MAX_BYTES} bytes`);
  return JSON.parse(decodeFile(readFileSync(path)));
}

function parse(context: Record<string, unknown>): SavedContext {
  const { endpoints } = context;
  if (!Array.isArray(endpoints) || endpoints.length === 0 || !endpoints.every((item) => typeof item === "string")) {
    throw new Error("invalid `endpoints`");
  }
  const secret = string(object(context.session, "session"), "secret");
  const user = secret ? undefined : string(context, "user");
  return { endpoints, certsDir: string(context, "certs_dir"), user, secret };
}

function object(value: unknown, name: string): Record<string, unknown> {
  value ??= {};
  if (typeof value !== "object" || Array.isArray(value)) throw new Error(`invalid \`${name}\``);
  return value as Record<string, unknown>;
}

function string(parent: Record<string, unknown>, name: string): string | undefined {
  const value = parent[name] ?? undefined;
  if (value !== undefined && typeof value !== "string") throw new Error(`invalid \`${name}\``);
  return value;
}
