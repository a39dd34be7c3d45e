// Client configuration: arguments, environment variables and certificates.
import { existsSync, readdirSync, readFileSync, statSync } from "node:fs";
import { join, resolve } from "node:path";
import { ChannelCredentials, Metadata } from "@grpc/grpc-js";
import { checkTimeout } from "./attempts.js";
import { invalid, QuorateError } from "./errors.js";
import { parseDuration } from "./levels.js";
import { loadContext } from "./saved-context.js";
import { decodeFile } from "./values.js";

const ENDPOINT_DEFAULT = "127.0.0.1:7450";
const ENDPOINTS_MAX = 64;
const TIMEOUT_MS_DEFAULT = 5000;
const REREAD_MS = 1000;
/** Enough for a JWT of 8 KiB in UTF-16. */
const TOKEN_FILE_MAX_BYTES = 17 << 10;

/** Options for `connect`. Unset options default to the CLI's environment variables. */
export interface ConnectOptions {
  /**
   * 1 to 64 `HOST:PORT` addresses of nodes, as an array or a comma-separated string. Any node accepts any request; list
   * several for failover. Defaults to QUORATE_ENDPOINTS, then `127.0.0.1:7450`.
   */
  endpoints?: string | readonly string[];
  /** Defaults to QUORATE_KEYSPACE, then `default`. */
  keyspace?: string;
  /**
   * The request timeout in milliseconds, including retries, at most 3,600,000. Defaults to QUORATE_TIMEOUT, then 5000.
   */
  timeout?: number;
  /**
   * A directory with `ca.crt` and optionally a user's certificate and key, which enables TLS. New connections use the
   * current files. For endpoints that are IP addresses, Node.js prints a harmless warning (DEP0123) once. Defaults to
   * QUORATE_CERTS_DIR.
   */
  certsDir?: string;
  /** Selects a certificate if the directory has several. Defaults to QUORATE_USER. */
  user?: string;
  /**
   * Authenticates the client instead of a certificate. Without TLS it is sent in plaintext. Defaults to
   * QUORATE_ACCESS_TOKEN.
   */
  accessToken?: string;
  /** A file with the token, which overrides `accessToken`. It may be replaced at any time. */
  accessTokenFile?: string;
  /**
   * The name of a context saved by `quorate login`, which supplies the endpoints and credentials that are not set
   * otherwise. Defaults to QUORATE_CONTEXT, then to the current context unless endpoints or certificates are set.
   */
  context?: string;
}

/** The validated arguments of `connect`. */
export interface Settings {
  /** `HOST:PORT` addresses as given, with an optional scheme. */
  endpoints: readonly string[];
  keyspace: string;
  timeout: number;
  /** TLS credentials for all endpoints except `http://` ones, or undefined without TLS. */
  credentials: (() => ChannelCredentials) | undefined;
  /** gRPC metadata sent with every call. */
  metadata: () => Metadata;
  /** The arguments from which another thread gets the same settings. */
  source: () => [ConnectOptions, NodeJS.ProcessEnv];
}

/** Validates the arguments of `connect` and applies defaults. */
export function readOptions(options: ConnectOptions, env: NodeJS.ProcessEnv = process.env): Settings {
  let endpoints = options.endpoints ?? (env.QUORATE_ENDPOINTS || undefined);
  let certsDir = options.certsDir ?? (env.QUORATE_CERTS_DIR || undefined);
  const context = options.context || env.QUORATE_CONTEXT;
  const saved = context || (endpoints ?? certsDir) === undefined ? loadContext(context, env.HOME) : undefined;
  endpoints ??= saved?.endpoints ?? ENDPOINT_DEFAULT;
  certsDir ??= saved?.certsDir;
  const addresses = (typeof endpoints === "string" ? endpoints.split(",") : endpoints).map((item) => item.trim());
  // A login token is sent only to the nodes that it was saved for.
  const secret = saved?.endpoints.join() === addresses.join() ? saved.secret : undefined;
  const timeout = env.QUORATE_TIMEOUT ? parseDuration(env.QUORATE_TIMEOUT, "timeout") : TIMEOUT_MS_DEFAULT;
  const user = options.user || env.QUORATE_USER || saved?.user;
  const credentials = certsDir === undefined ? undefined : reloadedCredentials(resolve(certsDir), user);
  return {
    endpoints: checkEndpoints(addresses, credentials !== undefined),
    keyspace: checkKeyspace(options.keyspace ?? (env.QUORATE_KEYSPACE || "default")),
    timeout: checkTimeout(options.timeout ?? timeout),
    credentials,
    metadata: tokenSource(options.accessTokenFile, options.accessToken ?? (env.QUORATE_ACCESS_TOKEN || secret)),
    source: () => [options, { ...env }],
  };
}

/** Validates a keyspace name. */
export function checkKeyspace(name: string): string {
  if (/^[a-z0-9_-][a-z0-9._-]{0,127}$/.test(name)) return name;
  throw invalid("keyspace", `\`${name}\`; allowed: 1 to 128 of a-z 0-9 . _ -, not starting with a dot`);
}

function checkEndpoints(endpoints: string[], hasTls: boolean): string[] {
  if (endpoints.length < 1 || endpoints.length > ENDPOINTS_MAX) {
    throw invalid("endpoints", `${endpoints.length} given; allowed: 1 to ${ENDPOINTS_MAX}`);
  }
  for (const endpoint of endpoints) {
    const match = /^(?:(https?):\/\/)?(?:[^\s:/[\]]+|\[[0-9A-Fa-f:.]+\]):([0-9]{1,5})$/.exec(endpoint);
    if (match === null || Number(match[2]) < 1 || Number(match[2]) > 65535) {
      throw invalid("endpoints", `\`${endpoint}\` is not an address; allowed: HOST:PORT`);
    }
    if (match[1] === "https" && !hasTls) {
      throw invalid("endpoints", `\`${endpoint}\` needs certificates: set certsDir`);
    }
  }
  return endpoints;
}

/** A value from files that can be rotated. It stays the same while they are invalid, as during their replacement. */
function reloaded<T>(load: () => T): () => T {
  let value = load();
  let loadedAt = performance.now();
  return () => {
    if (performance.now() - loadedAt < REREAD_MS) return value;
    loadedAt = performance.now();
    try {
      return (value = load());
    } catch {
      return value;
    }
  };
}

function tokenSource(file: string | undefined, token: string | undefined): () => Metadata {
  if (file === undefined) {
    const metadata = bearer(token);
    return () => metadata;
  }
  const path = resolve(file);
  return reloaded(() => bearer(readToken(path)));
}

function readToken(path: string): string {
  try {
    const found = statSync(path);
    if (found.isFile() && found.size <= TOKEN_FILE_MAX_BYTES) return decodeFile(readFileSync(path));
  } catch (error) {
    throw invalid("accessTokenFile", (error as Error).message);
  }
  throw invalid("accessTokenFile", `${path} must be a regular file of at most ${TOKEN_FILE_MAX_BYTES} bytes`);
}

function bearer(accessToken: string | undefined): Metadata {
  const metadata = new Metadata();
  if (accessToken === undefined) return metadata;
  if (!/^[!-~]+$/.test(accessToken.trim())) {
    // Do not include the token in the error.
    throw invalid("accessToken", "must be one line, as printed by `quorate token create`");
  }
  metadata.set("authorization", `Bearer ${accessToken.trim()}`);
  return metadata;
}

/** The result returns the same object while the files are unchanged. */
function reloadedCredentials(dir: string, user: string | undefined): () => ChannelCredentials {
  let last: { content: string; credentials: ChannelCredentials } | undefined;
  return reloaded(() => {
    try {
      const files = readCertificates(dir, user);
      const content = Buffer.concat(files).toString();
      const [ca, key, certificate] = files;
      if (last?.content !== content) last = { content, credentials: ChannelCredentials.createSsl(ca, key, certificate) };
      return last.credentials;
    } catch (error) {
      if (error instanceof QuorateError) throw error;
      throw invalid("certsDir", (error as Error).message);
    }
  });
}

/** Returns the CA's certificate, and then the client's key and certificate, if it has them. */
function readCertificates(dir: string, user: string | undefined): Buffer[] {
  const ca = readPem(join(dir, "ca.crt"));
  const name = user || onlyUser(dir);
  // Without a user, fall back to the names that cert-manager uses.
  const path = join(dir, name === undefined ? "tls" : `client.${name}`);
  if (name === undefined && !existsSync(`${path}.crt`)) return [ca];
  checkSecret(`${path}.key`);
  return [ca, readPem(`${path}.key`), readPem(`${path}.crt`)];
}

/** Reads a PEM file as UTF-8 without byte-order marks, indentation or carriage returns. */
export function readPem(path: string): Buffer {
  const text = decodeFile(readFileSync(path));
  // Concatenated files may have a byte-order mark, or no line break, before a block.
  const lines = text.replaceAll("----------BEGIN ", "-----\n-----BEGIN ").split(/[\r\n\ufeff]/);
  return Buffer.from(lines.flatMap((line) => (line.trim() ? `${line.trim()}\n` : [])).join(""));
}

/** Returns the only user with a certificate in the directory, or undefined if there is none. */
function onlyUser(dir: string): string | undefined {
  const users = readdirSync(dir).flatMap((file) => /^client\.(.+)\.crt$/.exec(file)?.[1] ?? []);
  if (users.length > 1) {
    throw invalid("user", `${dir} has certificates for several users: ${users.sort().join(", ")}; set user`);
  }
  return users[0];
}

function checkSecret(path: string): void {
  const { mode, uid } = statSync(path);
  // A key owned by root may be group-readable, because Kubernetes mounts secrets that way.
  const tooOpen = uid === 0 ? 0o037 : 0o077;
  if (process.platform !== "win32" && mode & tooOpen) {
    throw invalid("certsDir", `${path} is readable by other users; run chmod 600 ${path}`);
  }
}
