"""Retry policy: the endpoint and hedge delay of each attempt, whether to retry, and which error to report.
This module does no I/O.

Reads are always safe to retry, and so are writes with a request ID, because the range deduplicates them. The
eventual store deduplicates only per node, so a retry states its age, and the server keeps newer values.
An increment that may have been received is never retried.
"""

from __future__ import annotations

import time
from dataclasses import replace
from typing import Any, Callable, NoReturn

from ._backoff import BACKOFF_SECONDS_MAX, RETRY_SECONDS_MIN, backoff, jittered
from ._endpoints import Endpoints
from ._errors import Effect, Fate, InvalidError, LostError, RequestId, ServerError
from ._failures import Failure
from ._proto import kv_pb2 as kv
from ._request_ids import ClusterClock, Identity
from ._retry_budget import NOTHING_KEPT, Kept, RetryBudget, RetryGate
from ._routing import Attempt, Router

TIMEOUT_MAX_SECONDS = 3600.0
# The server's message size limit. It fits a value of the maximum size, its key and the other fields.
MESSAGE_MAX_BYTES = 24 << 20
# The time after which the first attempt is hedged with another. It doubles after each hedge, timeout or
# OVERLOADED error. An attempt itself lasts until the request's deadline.
ATTEMPT_SECONDS = 1.0
# The upper bound on a retry delay suggested by a server.
RETRY_AFTER_SECONDS_MAX = 2.0
ID_CHANGES_MAX = 2

# With these reasons, the range has recorded a final result for the request ID that all attempts share.
_DECIDED = frozenset({"COMPARE_FAILED", "ALREADY_EXISTS", "BELOW_WINDOW"})
_NODE_FAULTS = frozenset({"NODE_STOPPING", "CLOCK_OFFSET"})
_WRITES = (
    kv.PutRequest,
    kv.DeleteRequest,
    kv.CompareAndSetRequest,
    kv.TouchRequest,
    kv.UpdateRequest,
    kv.LeaseGrantRequest,
    kv.LeaseKeepAliveRequest,
    kv.LeaseRevokeRequest,
)


def check_timeout(timeout: float) -> float:
    """Rejects timeouts that are zero or exceed the server's maximum."""
    if not 0.001 <= timeout <= TIMEOUT_MAX_SECONDS:
        raise InvalidError("timeout", f"{timeout} s; allowed: 0.001 to {TIMEOUT_MAX_SECONDS:.0f}")
    return timeout


class SharedState:
    """State shared by all clients that use the same connections."""

    def __init__(self, endpoints: Endpoints, cluster_clock: ClusterClock | None = None) -> None:
        self.endpoints = endpoints
        self.router = Router(endpoints)
        self.budget = RetryBudget(len(endpoints))
        self.identity = Identity(cluster_clock)
        # Keyspaces whose default level is an eventual one.
        self.eventual_keyspaces: set[str] = set()

    def note_response(self, index: int) -> None:
        """Records that the endpoint's process is running."""
        self.endpoints.note_response(index)
        self.budget.responded_at_ms[index] = time.monotonic() * 1000


class RetryState:
    """The retry state of one request."""

    def __init__(
        self,
        shared: SharedState,
        request: Any,
        timeout: float,
        request_id: RequestId | None = None,
        *,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        if request.ByteSize() > MESSAGE_MAX_BYTES:
            raise InvalidError("request", f"{request.ByteSize()} bytes; allowed: {MESSAGE_MAX_BYTES}")
        self.request = request
        self._shared = shared
        self._clock = clock
        self._timeout = check_timeout(timeout)
        self._started = clock()
        # The moment that the request ID's `first_tried` stands for.
        self._first_tried_at = self._started
        self._visited: set[int] = set()
        self._attempt: Attempt | None = None
        self._gate = RetryGate(shared.budget, request)
        self._attempts = 0
        self._timeouts = 0
        self._id_changes = 0
        # The number of attempts before the write's time was corrected, or 0.
        self._corrected_after = 0
        # Whether an attempt may have been applied and no later response has ruled that out.
        self._maybe_applied = False
        # Whether such an attempt has ended. Otherwise all are stalled, and their responses can rule that out.
        self._has_uncertain_failure = False
        # The number of stalled attempts in flight.
        self._stalled = 0
        # Whether the deadline leaves no time for another attempt.
        self._is_exhausted = False
        self._best_failure: Failure | None = None
        self._own_id: RequestId | None = None
        self._request_id = request_id
        self._is_write = _is_write(request)
        if self._is_write and hasattr(request, "request_id"):
            self._assign_id()
        elif timeout > ATTEMPT_SECONDS and hasattr(request, "consistency"):
            _share_time(request.consistency.rungs)

    def begin(self) -> tuple[int, float]:
        """Returns the endpoint index and hedge delay in seconds for the next attempt.

        Raises the final error if the deadline has passed.
        """
        left = self.left()
        # Neither the first attempt nor the corrected one needs a minimum of time.
        if self._is_exhausted or (self._attempts > self._corrected_after and left < RETRY_SECONDS_MIN):
            self._raise_final_error()
        is_eventual = getattr(self.request, "keyspace", None) in self._shared.eventual_keyspaces
        self._attempt = self._shared.router.pick(self.request, is_eventual, self._visited)
        index = self._attempt.index
        self._visited.add(index)
        self._attempts += 1
        self._set_retry_age()
        seconds = max(0.001, min(left, ATTEMPT_SECONDS * 2 ** min(self._timeouts, 16)))
        self._gate.begin(index, seconds * 1000, self._clock() * 1000)
        return index, seconds

    @property
    def attempt(self) -> Attempt:
        """The latest attempt."""
        assert self._attempt is not None
        return self._attempt

    @property
    def is_first(self) -> bool:
        """Whether the latest attempt is the first."""
        return self._attempts == 1

    def alternatives(self) -> list[int]:
        """The endpoints that the request has not been sent to yet."""
        return self._shared.endpoints.others(self._visited)

    def left(self) -> float:
        """Returns the remaining time until the deadline, in seconds."""
        return self._timeout - (self._clock() - self._started)

    def assess(self, failure: Failure) -> Kept:
        """Records a failed attempt in the retry budget. `failed` must follow."""
        if failure.rejection is not None:
            self._shared.endpoints.note_response(self.attempt.index)
        return self._gate.failed(failure, bool(self.alternatives()), self._clock() * 1000)

    def budget_delay(self) -> float:
        """Returns the seconds to wait before calling this again, or 0 if `begin` may follow.

        A request has at most as many attempts in flight as there are endpoints, or two, because they may
        share one slow link.
        """
        is_over = self._is_exhausted or self.left() < RETRY_SECONDS_MIN
        if self._stalled >= (1 if is_over else max(2, len(self._shared.endpoints))):
            return RETRY_SECONDS_MIN
        return self._gate.delay_ms(self.left() * 1000, self._clock() * 1000) / 1000

    def failed(self, failure: Failure, kept: Kept = NOTHING_KEPT) -> float:
        """Records a failed attempt and returns the delay before the next one, in seconds.

        Raises the final error if the request must not be retried.
        """
        if self._correct_time(failure):
            return 0.0
        self._stalled += failure.is_stalled
        self._has_uncertain_failure |= not failure.is_stalled and failure.effect != Effect.NONE
        endpoints = self._shared.endpoints
        has_untried = len(self._visited) < len(endpoints)
        delay = self._retry_delay(failure, has_untried)
        needs_new_id = delay is None and self._can_reassign_id(failure)
        rejection = failure.rejection
        if self._own_id is not None and (needs_new_id or _is_reused_id(failure)):
            self._shared.identity.retire(self._own_id)
        if delay is None and _is_decided(failure):
            self._maybe_applied = False
        elif not needs_new_id:
            self._maybe_applied = self._maybe_applied or failure.effect != Effect.NONE
        if delay is not None and self._attempt is not None and not kept.route:
            is_node_fault = not failure.is_overdue and (rejection is None or rejection.reason in _NODE_FAULTS)
            self._shared.router.failed(self._attempt, is_node_fault=is_node_fault)
            if is_node_fault:
                endpoints.mark_failed(self._attempt.index)
        # An eventual request that runs out of time reports the replicas that it lacks.
        # An overloaded node queues only the writes that have time to wait.
        self._timeouts += failure.is_timeout or (
            rejection is not None and rejection.reason in {"HOLDERS_MISSING", "OVERLOADED"}
        )
        best = self._record(failure)
        if not has_untried:
            self._visited.clear()
            if best.is_node_specific:
                self._raise_final_error(failure)  # All endpoints were tried, and none succeeded.
        if needs_new_id:
            self._id_changes += 1
            self._best_failure = None
            self._release_id()
            self._request_id = None
            self._assign_id()
            return 0.0
        if delay is None and self._stalled and failure.effect == Effect.UNKNOWN:
            # A hedge may be unable to tell the outcome of the attempt that is still in flight.
            self._is_exhausted = True
            return 0.0
        if delay is None or (self._maybe_applied and has_increments(self.request)):
            self._raise_final_error(failure)
        if delay and delay + RETRY_SECONDS_MIN >= self.left():
            if not self._stalled:
                self._raise_final_error(failure)
            self._is_exhausted = True
            return 0.0
        return jittered(delay)

    def failed_late(self, failure: Failure, *, is_sending: bool) -> None:
        """Records that a stalled attempt has failed. Raises the final error if no retry can change that.

        is_sending: whether an attempt is in flight that has not stalled.
        """
        self._stalled -= 1
        self._has_uncertain_failure |= failure.effect != Effect.NONE
        self._maybe_applied = self._has_uncertain_failure or self._stalled > 0
        self._record(failure)
        if failure.rejection is None or failure.rejection.is_retryable or failure.is_node_specific:
            return
        if self._own_id is not None and _is_reused_id(failure):
            self._shared.identity.retire(self._own_id)
        self._maybe_applied = (self._maybe_applied or is_sending) and not _is_decided(failure)
        self._raise_final_error(failure)

    def resume(self, attempt: Attempt) -> None:
        """Returns to a stalled attempt that has succeeded. `succeeded` must follow."""
        self._attempt = attempt
        self._gate.resume(attempt.index)

    def succeeded(self, receipt: kv.Receipt) -> bool:
        """Updates the shared state from a successful response. Returns whether the routes of its keyspace
        should be refreshed.
        """
        assert self._attempt is not None
        self._shared.endpoints.mark_healthy(self._attempt.index)
        self._gate.succeeded(receipt, self._clock() * 1000)
        self._shared.identity.observe(receipt.revision)
        if hasattr(self.request, "consistency") and not self.request.consistency.rungs:
            keyspaces = self._shared.eventual_keyspaces
            change = keyspaces.add if receipt.level.level == kv.LEVEL_EVENTUAL else keyspaces.discard
            change(self.request.keyspace)
        return self._shared.router.succeeded(self._attempt, receipt)

    def close(self) -> None:
        """Releases the request ID. No further attempts follow."""
        self._release_id()

    def _record(self, failure: Failure) -> Failure:
        """Returns the most informative failure so far."""
        if self._best_failure is None or failure.priority >= self._best_failure.priority:
            self._best_failure = failure
        return self._best_failure

    def _correct_time(self, failure: Failure) -> bool:
        """Adopts the cluster's time after CLOCK_SKEW. Returns whether to resend the write at once."""
        cluster_time_us = failure.cluster_time_us
        if cluster_time_us is None or self._own_id is None or self._corrected_after:
            return False
        self._shared.identity.clock.set(cluster_time_us)
        if self.left() <= 0:
            return False
        now = self._clock()
        if not self._maybe_applied:
            self._first_tried_at = now
        first_tried = max(0, cluster_time_us - int((now - self._first_tried_at) * 1e6))
        self._request_id = self._own_id = replace(self._own_id, first_tried=first_tried)
        self._corrected_after = self._attempts
        self._assign_id()
        assert self._attempt is not None
        self._visited.discard(self._attempt.index)  # The endpoint is not at fault.
        return True

    def _retry_delay(self, failure: Failure, has_untried: bool) -> float | None:
        """Returns the retry delay in seconds, or None if retrying cannot help."""
        rejection = failure.rejection
        if rejection is None:
            return 0.0 if has_untried else backoff(self._attempts - 1)
        if rejection.is_retryable:
            if has_untried and rejection.reason in _NODE_FAULTS:
                return 0.0
            # Honor the suggested delay under overload. Otherwise retry soon: a leader may be elected at any
            # time.
            max_delay = RETRY_AFTER_SECONDS_MAX if rejection.reason == "OVERLOADED" else BACKOFF_SECONDS_MAX
            return max(min(rejection.retry_after or 0.0, max_delay), backoff(self._attempts - 1))
        return 0.0 if has_untried and failure.is_node_specific else None

    def _can_reassign_id(self, failure: Failure) -> bool:
        """Whether the write can be retried under a new request ID: it was definitely not applied, and its ID
        is reused or too old. Only this client can know that, because it chose the ID. `BELOW_WINDOW` with the
        effect `none` does not qualify: it means that an outcome query closed the ID.
        """
        rejection = failure.rejection
        is_too_old = (
            rejection is not None
            and rejection.reason == "BELOW_WINDOW"
            and rejection.fate.effect != Effect.NONE
            and not has_increments(self.request)
        )
        return (
            (is_too_old or _is_reused_id(failure))
            and self._own_id is not None
            and not self._maybe_applied
            and self._id_changes < ID_CHANGES_MAX
        )

    def _assign_id(self) -> None:
        if self._request_id is None:
            self._request_id = self._own_id = self._shared.identity.allocate()
        request_id, wire = self._request_id, self.request.request_id
        wire.client = request_id.client
        wire.sequence = request_id.sequence
        wire.first_tried = request_id.first_tried
        if self._own_id is not None:
            wire.clock = kv.CLIENT_CLOCK_CORRECTED if self._corrected_after else kv.CLIENT_CLOCK_ESTIMATED

    def _set_retry_age(self) -> None:
        """Sends the age of a write that may have been applied, and zero for any other write."""
        if self._request_id is None or not self._is_write:
            return
        age_us = 0
        if self._maybe_applied or self._own_id is None:
            age_us = max(1, int((self._clock() - self._first_tried_at) * 1e6))
        if self._own_id is None:
            age_us = max(age_us, self._shared.identity.clock.now_us() - self._request_id.first_tried)
        self.request.request_id.retry_age_us = age_us

    def _release_id(self) -> None:
        if self._own_id is not None:
            self._shared.identity.finish(self._own_id)
            self._own_id = None

    def _raise_final_error(self, last: Failure | None = None) -> NoReturn:
        """Raises the most informative error, with the combined effect of all attempts."""
        best = self._best_failure
        effect = Effect.NONE
        if self._is_write:
            if last is not None and last.effect == Effect.APPLIED:
                effect = Effect.APPLIED
            elif self._maybe_applied:
                effect = Effect.UNKNOWN
        fate = Fate(effect, request=self._request_id, attempts=self._attempts)
        if best is not None and best.rejection is not None:
            error: ServerError = best.rejection
            error.fate = replace(fate, handle=error.fate.handle)
            raise error
        raise LostError(
            best.problem if best else "timed out",
            waited=self._clock() - self._started,
            endpoints=self._shared.endpoints.addresses,
            fate=fate,
        )


def _share_time(rungs: Any) -> None:
    """Gives each rung of a read that has no budget, except the last, half of what is left of the first hedge
    delay. The server would share the whole timeout, and fall back late.
    """
    share_ms = int(ATTEMPT_SECONDS * 1000)
    for rung in rungs[:-1]:
        if not rung.budget_ms:
            share_ms //= 2
            rung.budget_ms = share_ms


def _is_decided(failure: Failure) -> bool:
    """Whether no attempt of the request was or will be applied."""
    rejection = failure.rejection
    return rejection is not None and rejection.reason in _DECIDED and failure.effect == Effect.NONE


def _is_reused_id(failure: Failure) -> bool:
    """Whether the server rejected the attempt because its request ID belongs to a different write."""
    rejection = failure.rejection
    return rejection is not None and rejection.reason == "REQUEST_ID_REUSED" and failure.effect == Effect.NONE


def has_increments(request: Any) -> bool:
    """Whether the request contains an increment, and is therefore not idempotent."""

    def adds(change: kv.Change) -> bool:
        kind = change.WhichOneof("change")
        return kind == "increment" or (
            kind == "fields" and any(adds(item.change) for item in change.fields.fields)
        )

    return isinstance(request, kv.UpdateRequest) and adds(request.change)


def _is_write(request: Any) -> bool:
    if isinstance(request, kv.TxnRequest):
        operations = [*request.then, *request.otherwise]
        return any(operation.WhichOneof("operation") != "get" for operation in operations)
    return isinstance(request, _WRITES)
