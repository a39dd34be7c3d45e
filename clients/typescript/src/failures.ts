// What one attempt can run into, read off gRPC's statuses. What to do about it is in attempts.ts.
import { fromBinary } from "@bufbuild/protobuf";
import { type ServiceError, status } from "@grpc/grpc-js";
import type { Effect, ErrorDetails } from "./errors.js";
import { ErrorInfoSchema, RetryInfoSchema, StatusSchema } from "./proto/error_details_pb.js";

// What may pass by itself, so that the same request may succeed later.
const PASSING = new Set([
  "NO_LEADER",
  "NO_MAJORITY",
  "NOT_CAUGHT_UP",
  "NOT_CONVERGED",
  "STALENESS_EXCEEDED",
  "TIMED_OUT",
  "OVERLOADED",
  "CLOCK_OFFSET",
  "NODE_STOPPING",
  "HOLDERS_MISSING",
  "RANGE_MOVED",
]);
const LASTING = new Set([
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
  "SCHEMA_VIOLATED",
  "BELOW_WINDOW",
  "REQUEST_ID_REUSED",
  "DATA_LOSS",
  "TOKEN_INVALID",
  "CONTEXT_INVALID",
  "POLICY_MISMATCH",
  "TOO_MANY_SIBLINGS",
  "COUNTER_OVERFLOW",
  "LEASE_NOT_FOUND",
  "LEASE_LIMIT",
  "UNAUTHENTICATED",
  "PERMISSION_DENIED",
  "INTERNAL",
  "NOT_IMPLEMENTED",
]);

const PASSING_CODES = new Set([
  status.UNAVAILABLE,
  status.DEADLINE_EXCEEDED,
  status.RESOURCE_EXHAUSTED,
  status.ABORTED,
]);
// Without details: the connection broke, or time was up, and nobody knows what became of the request.
const LOST_CODES = new Set([
  status.UNAVAILABLE,
  status.DEADLINE_EXCEEDED,
  status.ABORTED,
  status.CANCELLED,
  status.UNKNOWN,
  status.INTERNAL,
]);
// Without details: these are told before a request is looked at.
const HARMLESS_CODES = new Set([
  status.INVALID_ARGUMENT,
  status.NOT_FOUND,
  status.PERMISSION_DENIED,
  status.UNAUTHENTICATED,
  status.FAILED_PRECONDITION,
  status.ALREADY_EXISTS,
  status.UNIMPLEMENTED,
]);
// gRPC says so where there was no connection that the request could have been sent on.
const NOT_SENT = /^No connection established|^Name resolution failed|Waiting for LB pick/;

// What gRPC makes of a port with TLS that was connected to without.
const INSECURE = "Protocol not secure enough";

/** An error that a server has answered with. */
export interface Refusal extends ErrorDetails {
  message: string;
  effect: Effect;
  isRetryable: boolean;
}

/** How one attempt failed. */
export interface Failure {
  problem: string;
  /** A server answered with an error. */
  refusal?: Refusal;
  /** False: the request never left this machine. */
  isSent: boolean;
  /** It might have succeeded with more time. */
  isTimeout: boolean;
}

/** What this attempt did to the data, as far as it alone can tell. */
export function effectOf(failure: Failure): Effect {
  return failure.refusal?.effect ?? (failure.isSent ? "unknown" : "none");
}

/** Another node may know better: this one has not heard of a keyspace, or is of an older version. */
export function isOneNodesView({ refusal }: Failure): boolean {
  const views = ["KEYSPACE_NOT_FOUND", "NOT_IMPLEMENTED", "UNIMPLEMENTED"];
  return refusal?.effect === "none" && views.includes(refusal.reason);
}

/** The one that tells more: a node that says why it cannot serve tells more than one that is silent. */
export function tellingMore(before: Failure | undefined, now: Failure): Failure {
  return before === undefined || weight(now) >= weight(before) ? now : before;
}

/** Reads the error of a call. */
export function readFailure(error: ServiceError): Failure {
  const told = error.details || error.message;
  const problem = told === INSECURE ? "the server takes only connections with TLS: give certsDir" : told;
  const isTimeout = error.code === status.DEADLINE_EXCEEDED || error.code === status.CANCELLED;
  const details = error.metadata?.get("grpc-status-details-bin")[0];
  const refusal = details instanceof Uint8Array ? readRefusal(error.code, problem, details) : undefined;
  if (refusal !== undefined) {
    return { problem, refusal, isSent: true, isTimeout: refusal.reason === "TIMED_OUT" };
  }
  if (LOST_CODES.has(error.code)) return { problem, isSent: !NOT_SENT.test(problem), isTimeout };
  // From a proxy, or from the gRPC library on either side.
  const effect = HARMLESS_CODES.has(error.code) ? "none" : "unknown";
  const isRetryable = PASSING_CODES.has(error.code);
  const reason = status[error.code] ?? "UNKNOWN";
  return { problem, refusal: { message: problem, reason, effect, isRetryable }, isSent: true, isTimeout: false };
}

function weight(failure: Failure): number {
  if (failure.refusal === undefined) return failure.isSent ? 1 : 0;
  if (isOneNodesView(failure)) return 4;
  return failure.isTimeout ? 2 : 3;
}

/** Undefined: the details are not those of a Quorate node. */
function readRefusal(code: status, message: string, bytes: Uint8Array): Refusal | undefined {
  let refusal: Refusal | undefined;
  let retryAfter: number | undefined;
  for (const detail of fromBinary(StatusSchema, bytes).details) {
    if (detail.typeUrl.endsWith("/google.rpc.RetryInfo")) {
      const delay = fromBinary(RetryInfoSchema, detail.value).retryDelay;
      if (delay !== undefined) retryAfter = Number(delay.seconds) * 1000 + delay.nanos / 1e6;
    }
    if (!detail.typeUrl.endsWith("/google.rpc.ErrorInfo")) continue;
    const info = fromBinary(ErrorInfoSchema, detail.value);
    const { effect, ...metadata } = info.metadata;
    const isKnown = PASSING.has(info.reason) || LASTING.has(info.reason);
    refusal = {
      message,
      reason: info.reason || status[code],
      // An effect that is missing, or not known to this version, counts as unknown.
      effect: effect === "none" || effect === "applied" ? effect : "unknown",
      // A reason of a later version: the code must do.
      isRetryable: isKnown ? PASSING.has(info.reason) : PASSING_CODES.has(code),
      handle: metadata.handle,
      metadata,
    };
  }
  return refusal && { ...refusal, retryAfter };
}
