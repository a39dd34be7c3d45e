"""Classifies the gRPC status of a failed attempt. The retry policy is in `_attempts`."""

from __future__ import annotations

import re
from dataclasses import dataclass, replace
from typing import Any

import grpc

from ._errors import Effect, Fate, FieldViolation, ServerError
from ._proto import error_details_pb2 as details
from ._proto import kv_pb2 as kv

# Transient errors: the same request may succeed later.
TRANSIENT = frozenset(
    {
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
    }
)
PERMANENT = frozenset(
    {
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
    }
)

# Another node may not have these problems: this one may be stopping, or cut off from the others.
_NODE_REASONS = TRANSIENT - {"OVERLOADED", "CLOCK_SKEW", "RANGE_MOVED", "INDEX_BUILDING", "NOT_CONVERGED"}

_DETAILS_KEY = "grpc-status-details-bin"
# gRPC reports these when there was no connection to send the request on.
_NOT_SENT = ("failed to connect to all addresses", "DNS resolution failed")
# A server that rejects a connection before reading a request explains why in an HTTP/2 GOAWAY frame with the
# code INADEQUATE_SECURITY.
_GOAWAY_REASON = re.compile(r"Error code: 12; Debug Text: ([^)]+)")
_MICROSECONDS = re.compile(r"[0-9]{1,18}")
_TRANSIENT_CODES = frozenset({"UNAVAILABLE", "DEADLINE_EXCEEDED", "RESOURCE_EXHAUSTED", "ABORTED"})
# Without error details, these mean a broken connection or a timeout, so the outcome is unknown.
_LOST_CODES = _TRANSIENT_CODES - {"RESOURCE_EXHAUSTED"} | {"CANCELLED", "UNKNOWN", "INTERNAL"}
# Without error details, these mean that the request was rejected before it was processed.
_NO_EFFECT_CODES = frozenset(
    {
        "INVALID_ARGUMENT",
        "NOT_FOUND",
        "PERMISSION_DENIED",
        "UNAUTHENTICATED",
        "FAILED_PRECONDITION",
        "ALREADY_EXISTS",
        "UNIMPLEMENTED",
    }
)


@dataclass(frozen=True)
class Failure:
    """The failure of one attempt."""

    problem: str
    rejection: ServerError | None = None
    """The error that the server returned, if any."""
    is_sent: bool = True
    """False if the request never left this machine."""
    is_timeout: bool = False
    """Whether the attempt might have succeeded with more time."""
    is_cancelled: bool = False
    """Whether this process ended the attempt, as it does with streams before a fork."""
    is_frozen: bool = False
    """Whether its endpoint did not respond to a health check."""
    is_stalled: bool = False
    """Whether it is still in flight: it is overdue, or its endpoint seems frozen."""

    @property
    def is_overdue(self) -> bool:
        """Whether it has merely outlasted its hedge delay."""
        return self.is_stalled and not self.is_frozen

    @property
    def effect(self) -> Effect:
        """The effect of this attempt alone on the data."""
        if self.rejection is not None:
            return self.rejection.fate.effect
        return Effect.UNKNOWN if self.is_sent else Effect.NONE

    @property
    def is_node_specific(self) -> bool:
        """Whether another node might succeed: this one does not know the keyspace yet, or runs an older
        version.
        """
        rejection = self.rejection
        if rejection is None or rejection.fate.effect != Effect.NONE:
            return False
        return (
            rejection.reason in ("KEYSPACE_NOT_FOUND", "NOT_IMPLEMENTED") or rejection.code == "UNIMPLEMENTED"
        )

    @property
    def needs_new_connection(self) -> bool:
        """Whether a new connection to the same endpoint might succeed, by reaching another node."""
        if self.rejection is None:
            return not self.is_cancelled
        return self.rejection.reason in _NODE_REASONS

    @property
    def cluster_time_us(self) -> int | None:
        """The node's time, if it rejected the attempt because the time in the request ID is off."""
        rejection = self.rejection
        if rejection is None or rejection.reason != "CLOCK_SKEW" or self.effect != Effect.NONE:
            return None
        text = rejection.metadata.get("cluster_time", "")
        return int(text) if _MICROSECONDS.fullmatch(text) else None

    @property
    def priority(self) -> int:
        """Ranks failures for reporting. An error from a server is more informative than no response."""
        if self.rejection is None:
            return int(self.is_sent)
        if self.is_node_specific:
            return 4
        return 2 if self.is_timeout else 3


def idle_timeout(seconds: float) -> Failure:
    """Returns the failure for a stream that delivered no message in time."""
    return Failure(f"no message within {seconds:.1f} s", is_timeout=True)


def frozen(*, is_sent: bool) -> Failure:
    """An endpoint that accepts connections but does not respond."""
    return Failure(
        "the endpoint did not respond to a health check", is_sent=is_sent, is_timeout=is_sent, is_frozen=True
    )


def stalled(*, is_frozen: bool) -> Failure:
    """What the retry policy records for an attempt that stays in flight while another one is sent."""
    failure = frozen(is_sent=True) if is_frozen else Failure("the response is overdue", is_timeout=True)
    return replace(failure, is_stalled=True)


def read_failure(error: grpc.RpcError) -> Failure:
    """Classifies an error from gRPC's blocking or asyncio API."""
    call: Any = error  # Every RpcError is also a Call, but its declared type omits that.
    code: str = call.code().name
    message: str = call.details() or code
    for key, value in call.trailing_metadata() or ():
        if key == _DETAILS_KEY:
            rejection = _read_rejection(code, message, details.Status.FromString(value))
            if rejection is not None:
                return Failure(message, rejection, is_timeout=rejection.reason == "TIMED_OUT")
    if code == "UNAVAILABLE" and message.startswith(_NOT_SENT):
        return Failure(message, is_sent=False)
    goaway = _GOAWAY_REASON.search(message)
    if goaway is not None:
        return Failure(message, ServerError(goaway[1], code="PERMISSION_DENIED"))
    if code in _LOST_CODES:
        is_cancelled = code == "CANCELLED" and message.startswith("Locally cancelled")
        return Failure(
            message, is_timeout=code in ("DEADLINE_EXCEEDED", "CANCELLED"), is_cancelled=is_cancelled
        )
    # From a proxy, or from the gRPC library on either side.
    effect = Effect.NONE if code in _NO_EFFECT_CODES else Effect.UNKNOWN
    fate = Fate(effect)
    return Failure(message, ServerError(message, code=code, fate=fate, is_retryable=code in _TRANSIENT_CODES))


def embedded_error(error: kv.Error) -> ServerError:
    """Converts the error of one operation that is embedded in a response."""
    return _server_error(
        grpc_code_name(error.code), error.message, error.reason, error.effect, dict(error.metadata), ()
    )


def grpc_code_name(number: int) -> str:
    """Returns the name of a status code, such as `UNAVAILABLE` for 14."""
    for code in grpc.StatusCode:
        if code.value[0] == number:
            return str(code.name)
    return "UNKNOWN"


def _read_rejection(code: str, message: str, status: details.Status) -> ServerError | None:
    info: details.ErrorInfo | None = None
    retry_after: float | None = None
    violations: list[FieldViolation] = []
    for detail in status.details:
        kind = detail.type_url.rpartition("/")[2]
        if kind == "google.rpc.ErrorInfo":
            info = details.ErrorInfo.FromString(detail.value)
        elif kind == "google.rpc.RetryInfo":
            delay = details.RetryInfo.FromString(detail.value).retry_delay
            retry_after = delay.seconds + delay.nanos / 10**9
        elif kind == "google.rpc.BadRequest":
            invalid = details.BadRequest.FromString(detail.value).field_violations
            violations += [FieldViolation(item.field, item.description) for item in invalid]
    if info is None:
        return None
    metadata = dict(info.metadata)
    effect = metadata.pop("effect", "")
    return _server_error(code, message, info.reason, effect, metadata, violations, retry_after)


def _server_error(
    code: str,
    message: str,
    reason: str,
    effect: str,
    metadata: dict[str, str],
    violations: list[FieldViolation] | tuple[()],
    retry_after: float | None = None,
) -> ServerError:
    is_known = reason in TRANSIENT or reason in PERMANENT
    return ServerError(
        message,
        code=code,
        reason=reason or None,
        retry_after=retry_after,
        metadata=metadata,
        violations=violations,
        # Treat a missing or unrecognized effect as unknown.
        fate=Fate(
            Effect(effect) if effect in ("none", "applied") else Effect.UNKNOWN, handle=metadata.get("handle")
        ),
        # For a reason added by a later version, fall back to the status code.
        is_retryable=reason in TRANSIENT if is_known else code in _TRANSIENT_CODES,
    )
