"""Errors. Each reports why a request failed and its effect on the data."""

from __future__ import annotations

import enum
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

__all__ = [
    "ClientError",
    "Effect",
    "Fate",
    "FieldViolation",
    "InvalidError",
    "LeaseLostError",
    "LockLostError",
    "LockTakenError",
    "LostError",
    "RequestId",
    "ServerError",
]


class Effect(str, enum.Enum):
    """The effect of a failed request on the data."""

    NONE = "none"
    """Nothing was changed, and nothing will be."""
    APPLIED = "applied"
    """The request took effect despite the error."""
    UNKNOWN = "unknown"
    """It may have taken effect, or may still do so."""

    def __str__(self) -> str:
        return self.value


@dataclass(frozen=True)
class RequestId:
    """Identifies a write. Retries with the same ID are applied at most once."""

    client: int
    sequence: int
    first_tried: int
    """The time of the first attempt, in microseconds since the Unix epoch."""


@dataclass(frozen=True)
class Fate:
    """The combined result of all attempts of a failed request."""

    effect: Effect = Effect.NONE
    request: RequestId | None = None
    """The request ID that all attempts shared, or None for reads."""
    handle: str | None = None
    """The handle to pass to `outcome`, if the server returned one."""
    attempts: int = 0


@dataclass(frozen=True)
class FieldViolation:
    """A request field that the server rejected."""

    field: str
    problem: str


class ClientError(Exception):
    """Base class of all errors. `effect` reports the effect on the data."""

    fate: Fate = Fate()
    reason: str | None = None
    """A machine-readable reason such as `NO_MAJORITY`, or None if no server returned one."""
    is_retryable: bool = False
    """Whether the same request may succeed later. If the effect is unknown, retry a write with
    `request_id=error.request` so that it is applied at most once.
    """

    @property
    def effect(self) -> Effect:
        """Whether the write was applied, was not, or may have been."""
        return self.fate.effect

    @property
    def request(self) -> RequestId | None:
        """The request ID of the write, or None for reads."""
        return self.fate.request

    @property
    def handle(self) -> str | None:
        """The handle to pass to `outcome`, if the server returned one."""
        return self.fate.handle


class InvalidError(ClientError, ValueError):
    """An option or argument is invalid. Nothing was sent."""

    reason = "FIELD_INVALID"

    def __init__(self, field: str, problem: str) -> None:
        super().__init__(f"{field}: {problem}")
        self.field = field
        self.problem = problem


class ServerError(ClientError):
    """A server returned an error. See `reason` and `metadata` for the cause."""

    def __init__(
        self,
        message: str,
        *,
        code: str,
        reason: str | None = None,
        retry_after: float | None = None,
        metadata: Mapping[str, str] | None = None,
        violations: Sequence[FieldViolation] = (),
        fate: Fate = Fate(),
        is_retryable: bool = False,
    ) -> None:
        super().__init__(message)
        self.message = message
        self.code = code
        """The gRPC status code, such as `UNAVAILABLE`."""
        self.reason = reason
        self.retry_after = retry_after
        """The retry delay suggested by the server, in seconds."""
        self.metadata = dict(metadata or {})
        """Details of the error, such as the field, limit, revision, ranges, replicas or levels."""
        self.violations = tuple(violations)
        self.fate = fate
        self.is_retryable = is_retryable


class LostError(ClientError):
    """No server responded: none was reachable, or the request timed out."""

    is_retryable = True

    def __init__(self, problem: str, *, waited: float, endpoints: Sequence[str], fate: Fate) -> None:
        attempts = "1 attempt" if fate.attempts == 1 else f"{fate.attempts} attempts"
        super().__init__(
            f"no response within {waited:.1f} s in {attempts} at {', '.join(endpoints)}: {problem}"
        )
        self.problem = problem
        self.waited = waited
        """The time spent on all attempts, in seconds."""
        self.fate = fate


class LeaseLostError(ClientError):
    """The lease was revoked or has expired, or no keep-alive succeeded in time."""


class LockTakenError(ClientError):
    """Timed out waiting for a lock that another client holds."""


class LockLostError(ClientError):
    """The lock is no longer held, so nothing was written."""
