"""Retry policy: the endpoint and timeout of each attempt, whether to retry, and which error to report. This
module does no I/O.

Reads are always safe to retry, and so are writes with a request ID, because the range deduplicates them. The
eventual store deduplicates only per node, so puts and deletes may be applied twice there, which is harmless.
An increment that may have been received is never retried.
"""

from __future__ import annotations

import random
import time
from dataclasses import replace
from typing import Any, Callable, NoReturn

from ._endpoints import Endpoints
from ._errors import Effect, Fate, InvalidError, LostError, RequestId, ServerError
from ._failures import Failure
from ._proto import kv_pb2 as kv
from ._request_ids import Identity

TIMEOUT_MAX_SECONDS = 3600.0
# The server's message size limit. It fits a value of the maximum size, its key and the other fields.
MESSAGE_MAX_BYTES = 24 << 20
# The timeout of the first attempt. It doubles after each attempt that times out.
ATTEMPT_SECONDS = 1.0
# A shorter attempt would likely time out, and turn a definite rejection into an unknown outcome.
RETRY_SECONDS_MIN = 0.05
BACKOFF_SECONDS_FIRST = 0.005
BACKOFF_SECONDS_MAX = 0.2
# The upper bound on a retry delay suggested by a server.
RETRY_AFTER_SECONDS_MAX = 2.0
RENAMES_MAX = 2

# With these reasons, the range has recorded a final result for the request ID that all attempts share.
_DECIDED = frozenset({"COMPARE_FAILED", "ALREADY_EXISTS", "BELOW_WINDOW"})
_NODES_TROUBLE = frozenset({"NODE_STOPPING", "CLOCK_OFFSET"})


def check_timeout(timeout: float) -> float:
    """Rejects timeouts that are zero or exceed the server's maximum."""
    if not 0.001 <= timeout <= TIMEOUT_MAX_SECONDS:
        raise InvalidError("timeout", f"{timeout} s; allowed: 0.001 to {TIMEOUT_MAX_SECONDS:.0f}")
    return timeout


def jittered(longest: float) -> float:
    """Returns a random delay of 50 to 100% of the maximum, so that clients do not retry in lockstep."""
    return longest * random.uniform(0.5, 1.0)


def backoff(failures: int) -> float:
    """Returns the exponential backoff in seconds, given the number of earlier failures."""
    return min(BACKOFF_SECONDS_FIRST * 2 ** min(failures, 16), BACKOFF_SECONDS_MAX)


class Known:
    """State shared by all clients that use the same connections."""

    def __init__(self, endpoints: Endpoints) -> None:
        self.endpoints = endpoints
        self.identity = Identity()
        # Keyspaces whose default level is an eventual one.
        self.eventual_keyspaces: set[str] = set()


class Errand:
    """The retry state of one request."""

    def __init__(
        self,
        known: Known,
        request: Any,
        timeout: float,
        request_id: RequestId | None = None,
        *,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        if request.ByteSize() > MESSAGE_MAX_BYTES:
            raise InvalidError("request", f"{request.ByteSize()} bytes; allowed: {MESSAGE_MAX_BYTES}")
        self.request = request
        self._known = known
        self._clock = clock
        self._timeout = check_timeout(timeout)
        self._started = clock()
        self._visited: set[int] = set()
        self._index = 0
        self._attempts = 0
        self._timeouts = 0
        self._renames = 0
        # Whether an attempt may have been applied and no later response has ruled that out.
        self._maybe_applied = False
        self._told: Failure | None = None
        self._own_name: RequestId | None = None
        self._name = request_id
        if _is_write(request) and "request_id" in request.DESCRIPTOR.fields_by_name:
            self._give_name()

    def begin(self) -> tuple[int, float]:
        """Returns the endpoint index and timeout in seconds for the next attempt.

        Raises the final error if the deadline has passed.
        """
        left = self.left()
        if self._attempts and left < RETRY_SECONDS_MIN:
            self._give_up()
        self._index = self._pick()
        self._visited.add(self._index)
        self._attempts += 1
        return self._index, max(0.001, min(left, ATTEMPT_SECONDS * 2 ** min(self._timeouts, 16)))

    def alternatives(self) -> list[int]:
        """The endpoints that the request has not been sent to yet."""
        return self._known.endpoints.others(self._visited)

    def left(self) -> float:
        """Returns the remaining time until the deadline, in seconds."""
        return self._timeout - (self._clock() - self._started)

    def failed(self, failure: Failure) -> float:
        """Records a failed attempt and returns the delay before the next one, in seconds.

        Raises the final error if the request must not be retried.
        """
        endpoints = self._known.endpoints
        has_untried = len(self._visited) < len(endpoints)
        pause = self._pause_after(failure, has_untried)
        is_renamed = pause is None and self._may_rename(failure)
        refusal = failure.refusal
        if self._own_name is not None and (is_renamed or _is_reused_id(failure)):
            self._known.identity.retire(self._own_name)
        if pause is None and refusal and refusal.reason in _DECIDED and refusal.fate.effect == Effect.NONE:
            self._maybe_applied = False
        elif not is_renamed:
            self._maybe_applied = self._maybe_applied or failure.effect != Effect.NONE
        if pause is not None and (refusal is None or refusal.reason in _NODES_TROUBLE):
            endpoints.rest(self._index)
        self._timeouts += failure.is_timeout
        if self._told is None or failure.weight >= self._told.weight:
            self._told = failure
        if not has_untried:
            self._visited.clear()
            if self._told.is_one_nodes_view:
                self._give_up(failure)  # All endpoints were tried, and none succeeded.
        if is_renamed:
            self._renames += 1
            self._told = None
            self._finish_name()
            self._name = None
            self._give_name()
            return 0.0
        if pause is None or (self._maybe_applied and has_increments(self.request)):
            self._give_up(failure)
        if pause and pause + RETRY_SECONDS_MIN >= self.left():
            self._give_up(failure)
        return jittered(pause)

    def answered(self, answer: Any) -> None:
        """Updates the shared state from a successful response."""
        self._known.endpoints.is_fine(self._index)
        receipt = answer.receipt
        self._known.identity.observe(receipt.revision)
        if "consistency" in self.request.DESCRIPTOR.fields_by_name and not self.request.consistency.rungs:
            keyspaces = self._known.eventual_keyspaces
            change = keyspaces.add if receipt.level.level == kv.LEVEL_EVENTUAL else keyspaces.discard
            change(self.request.keyspace)

    def close(self) -> None:
        """Releases the request ID. No further attempts follow."""
        self._finish_name()

    def _pick(self) -> int:
        """Picks an endpoint. The eventual store has no leaders, so it prefers the node that has this client's
        writes.
        """
        endpoints, request = self._known.endpoints, self.request
        fields = request.DESCRIPTOR.fields_by_name
        rungs = request.consistency.rungs if "consistency" in fields else ()
        is_eventual = (
            all(rung.level == kv.LEVEL_EVENTUAL for rung in rungs)
            if rungs
            else "keyspace" in fields and request.keyspace in self._known.eventual_keyspaces
        )
        return endpoints.pick_at_hand(self._visited) if is_eventual else endpoints.pick(self._visited)

    def _pause_after(self, failure: Failure, has_untried: bool) -> float | None:
        """Returns the retry delay in seconds, or None if retrying cannot help."""
        refusal = failure.refusal
        if refusal is None:
            return 0.0 if has_untried else backoff(self._attempts - 1)
        if refusal.is_retryable:
            if has_untried and refusal.reason in _NODES_TROUBLE:
                return 0.0
            # Honor the suggested delay under overload. Otherwise retry soon: a leader may be elected at any
            # time.
            longest = RETRY_AFTER_SECONDS_MAX if refusal.reason == "OVERLOADED" else BACKOFF_SECONDS_MAX
            return max(min(refusal.retry_after or 0.0, longest), backoff(self._attempts - 1))
        return 0.0 if has_untried and failure.is_one_nodes_view else None

    def _may_rename(self, failure: Failure) -> bool:
        """Whether the write can be retried under a new request ID: it was definitely not applied, and its ID
        is reused or too old. Only this client can know that, because it chose the ID. `BELOW_WINDOW` with the
        effect `none` does not qualify: it means that an outcome query closed the ID.
        """
        refusal = failure.refusal
        is_too_old = (
            refusal is not None
            and refusal.reason == "BELOW_WINDOW"
            and refusal.fate.effect != Effect.NONE
            and not has_increments(self.request)
        )
        return (
            (is_too_old or _is_reused_id(failure))
            and self._own_name is not None
            and not self._maybe_applied
            and self._renames < RENAMES_MAX
        )

    def _give_name(self) -> None:
        if self._name is None:
            self._name = self._own_name = self._known.identity.name_write()
        name = self._name
        self.request.request_id.CopyFrom(
            kv.RequestId(client=name.client, sequence=name.sequence, first_tried=name.first_tried)
        )

    def _finish_name(self) -> None:
        if self._own_name is not None:
            self._known.identity.finish(self._own_name)
            self._own_name = None

    def _give_up(self, last: Failure | None = None) -> NoReturn:
        """Raises the most informative error, with the combined effect of all attempts."""
        told = self._told
        effect = Effect.NONE
        if _is_write(self.request):
            if last is not None and last.effect == Effect.APPLIED:
                effect = Effect.APPLIED
            elif self._maybe_applied:
                effect = Effect.UNKNOWN
        fate = Fate(effect, request=self._name, attempts=self._attempts)
        if told is not None and told.refusal is not None:
            error: ServerError = told.refusal
            error.fate = replace(fate, handle=error.fate.handle)
            raise error
        raise LostError(
            told.problem if told else "timed out",
            waited=self._clock() - self._started,
            endpoints=self._known.endpoints.addresses,
            fate=fate,
        )


def _is_reused_id(failure: Failure) -> bool:
    """Whether the server rejected the attempt because its request ID belongs to a different write."""
    refusal = failure.refusal
    return refusal is not None and refusal.reason == "REQUEST_ID_REUSED" and failure.effect == Effect.NONE


def has_increments(request: Any) -> bool:
    """Whether the request contains an increment, and is therefore not idempotent."""

    def adds(change: kv.Change) -> bool:
        kind = change.WhichOneof("change")
        return kind == "increment" or (
            kind == "fields" and any(adds(it.change) for it in change.fields.fields)
        )

    return isinstance(request, kv.UpdateRequest) and adds(request.change)


def _is_write(request: Any) -> bool:
    if isinstance(request, kv.TxnRequest):
        operations = [*request.then, *request.otherwise]
        return any(operation.WhichOneof("operation") != "get" for operation in operations)
    return isinstance(
        request,
        (
            kv.PutRequest,
            kv.DeleteRequest,
            kv.CompareAndSetRequest,
            kv.UpdateRequest,
            kv.LeaseGrantRequest,
            kv.LeaseKeepAliveRequest,
            kv.LeaseRevokeRequest,
        ),
    )
