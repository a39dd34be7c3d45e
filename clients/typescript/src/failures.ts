// Classifies the gRPC status of a failed attempt. The retry policy is in attempts.ts.
import { fromBinary } from "@bufbuild/protobuf";
import { type ServiceError, status } from "@grpc/grpc-js";
import type { Effect, ErrorDetails } from "./errors.js";
import { ErrorInfoSchema, RetryInfoSchema, StatusSchema } from "./proto/error_details_pb.js";

// Transient errors: the same request may succeed later.
const TRANSIENT = new Set([
  "NO_LEADER",
  "NO_MAJORITY",
  "NOT_CAUGHT_UP",
  "NOT_CONVERGED",
  "STALENESS_EXCEEDED",
  "TIMED_OUT",
  "OVERLOADED",
  "CLOCK_OFFSET",
  "CLOCK_SKEW",
  "NODE_STOPPING",
  "HOLDERS_MISSING",
  "RANGE_MOVED",
  "INDEX_BUILDING",
]);
const PERMANENT = new Set([
  "KEY_EMPTY",
  "KEY_TOO_LONG",
  "VALUE_TOO_LONG",
  "FIELD_INVALID",
  "KEYSPACE_NOT_FOUND",
  "KEYSPACE_EXISTS",
  "LEVEL_NOT_SERVED",
  "COMPARE_FAILED",
  "ALREADY_EXISTS",
  "RANGES_SPANNED",
  "REVISION_COLLECTED",
  "REVISION_FUTURE",
  "PAGE_TOKEN_MISMATCH",
  "QUOTA_EXCEEDED",
  "DISK_FULL",
  "SCHEMA_VIOLATED",
  "BELOW_WINDOW",
  "REQUEST_ID_REUSED",
  "DATA_LOSS",
  "TOKEN_INVALID",
  "CONTEXT_INVALID",
  "POLICY_MISMATCH",
  "TOO_MANY_SIBLINGS",
  "COUNTER_OVERFLOW",
  "KEY_NOT_FOUND",
  "LEASE_NOT_FOUND",
  "LEASE_LIMIT",
  "UNAUTHENTICATED",
  "PERMISSION_DENIED",
  "INTERNAL",
  "NOT_IMPLEMENTED",
]);

// The errors of a node that is cut off from the others, or is about to leave.
const ISOLATED = new Set([
  "NO_LEADER",
  "NO_MAJORITY",
  "NOT_CAUGHT_UP",
  "STALENESS_EXCEEDED",
  "TIMED_OUT",
  "HOLDERS_MISSING",
  "CLOCK_OFFSET",
  "NODE_STOPPING",
]);

const TRANSIENT_CODES = new Set([
  status.UNAVAILABLE,
  status.DEADLINE_EXCEEDED,
  status.RESOURCE_EXHAUSTED,
  status.ABORTED,
]);
// Without error details, these mean a broken connection or a timeout, so the outcome is unknown.
const LOST_CODES = new Set([
  status.UNAVAILABLE,
  status.DEADLINE_EXCEEDED,
  status.ABORTED,
  status.CANCELLED,
  status.UNKNOWN,
  status.INTERNAL,
]);
// Without error details, these mean that the request was rejected before it was processed.
const NO_EFFECT_CODES = new Set([
  status.INVALID_ARGUMENT,
  status.NOT_FOUND,
  status.PERMISSION_DENIED,
  status.UNAUTHENTICATED,
  status.FAILED_PRECONDITION,
  status.ALREADY_EXISTS,
  status.UNIMPLEMENTED,
]);
// gRPC reports these when there was no connection to send the request on.
const NOT_SENT = /^No connection established|^Name resolution failed|Waiting for LB pick/;

// gRPC's message for a plaintext connection to a TLS port.
const INSECURE = "Protocol not secure enough";

/** An error returned by a server. */
export interface Rejection extends ErrorDetails {
  message: string;
  effect: Effect;
  isRetryable: boolean;
}

/** The failure of one attempt. */
export interface Failure {
  problem: string;
  /** The error that the server returned, if any. */
  rejection?: Rejection;
  /** False if the request never left this machine. */
  isSent: boolean;
  /** Whether the attempt might have succeeded with more time. */
  isTimeout: boolean;
  /** Whether its endpoint did not respond to a health check. */
  isFrozen?: boolean;
  /** Whether it is still in flight: it is overdue, or its endpoint seems frozen. */
  isStalled?: boolean;
}

/** Whether the attempt has merely outlasted its hedge delay. */
export function isOverdue(failure: Failure): boolean {
  return failure.isStalled === true && !failure.isFrozen;
}

/** The effect of this attempt alone on the data. */
export function effectOf(failure: Failure): Effect {
  return failure.rejection?.effect ?? (failure.isSent ? "unknown" : "none");
}

/** Whether another node might succeed: this one does not know the keyspace yet, or runs an older version. */
export function isNodeSpecific({ rejection }: Failure): boolean {
  const reasons = ["KEYSPACE_NOT_FOUND", "NOT_IMPLEMENTED", "UNIMPLEMENTED"];
  return rejection?.effect === "none" && reasons.includes(rejection.reason);
}

/** Whether to replace the connection, because the same address may lead to a node that does not have this failure. */
export function needsNewConnection({ rejection }: Failure): boolean {
  return rejection === undefined || ISOLATED.has(rejection.reason);
}

/** The node's time in microseconds, if it rejected the attempt because the time in the request ID is off. */
export function clusterTimeOf({ rejection }: Failure): number | undefined {
  if (rejection?.reason !== "CLOCK_SKEW" || rejection.effect !== "none") return undefined;
  const text = rejection.metadata?.cluster_time ?? "";
  return /^\d{1,18}$/.test(text) ? Number(text) : undefined;
}

/** Returns the more informative failure. An error from a server is more informative than no response. */
export function moreInformative(before: Failure | undefined, now: Failure): Failure {
  return before === undefined || priority(now) >= priority(before) ? now : before;
}

/** Classifies the error of a gRPC call. */
export function readFailure(error: ServiceError): Failure {
  const text = error.details || error.message;
  const problem = text === INSECURE ? "the server requires TLS: set certsDir" : text;
  const isTimeout = error.code === status.DEADLINE_EXCEEDED || error.code === status.CANCELLED;
  const details = error.metadata?.get("grpc-status-details-bin")[0];
  const rejection = details instanceof Uint8Array ? readRejection(error.code, problem, details) : undefined;
  if (rejection !== undefined) {
    return { problem, rejection, isSent: true, isTimeout: rejection.reason === "TIMED_OUT" };
  }
  if (LOST_CODES.has(error.code)) return { problem, isSent: !NOT_SENT.test(problem), isTimeout };
  // From a proxy, or from the gRPC library on either side.
  const effect = NO_EFFECT_CODES.has(error.code) ? "none" : "unknown";
  const isRetryable = TRANSIENT_CODES.has(error.code);
  const reason = status[error.code] ?? "UNKNOWN";
  return { problem, rejection: { message: problem, reason, effect, isRetryable }, isSent: true, isTimeout: false };
}

function priority(failure: Failure): number {
  if (failure.rejection === undefined) return failure.isSent ? 1 : 0;
  if (isNodeSpecific(failure)) return 4;
  return failure.isTimeout ? 2 : 3;
}

/** Returns undefined if the details are not from a Quorate node. */
function readRejection(code: status, message: string, bytes: Uint8Array): Rejection | undefined {
  let rejection: Rejection | undefined;
  let retryAfter: number | undefined;
  for (const detail of fromBinary(StatusSchema, bytes).details) {
    if (detail.typeUrl.endsWith("/google.rpc.RetryInfo")) {
      const delay = fromBinary(RetryInfoSchema, detail.value).retryDelay;
      if (delay !== undefined) retryAfter = Number(delay.seconds) * 1000 + delay.nanos / 1e6;
    }
    if (!detail.typeUrl.endsWith("/google.rpc.ErrorInfo")) continue;
    const info = fromBinary(ErrorInfoSchema, detail.value);
    const { effect, ...metadata } = info.metadata;
    const isKnown = TRANSIENT.has(info.reason) || PERMANENT.has(info.reason);
    rejection = {
      message,
      reason: info.reason || status[code],
      // Treat a missing or unrecognized effect as unknown.
      effect: effect === "none" || effect === "applied" ? effect : "unknown",
      // For a reason added by a later version, fall back to the status code.
      isRetryable: isKnown ? TRANSIENT.has(info.reason) : TRANSIENT_CODES.has(code),
      handle: metadata.handle,
      metadata,
    };
  }
  return rejection && { ...rejection, retryAfter };
}
