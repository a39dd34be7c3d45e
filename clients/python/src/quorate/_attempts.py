"""One request through all its attempts: where each goes, how long it may take, whether another one
may follow, and what is said when none succeeds. Nothing here waits or sends.

A named write may be sent any number of times, for the range knows its name; reads change nothing. The
eventual store remembers names at one node only: there puts and deletes may be applied again, which does
no harm, and an increment that may have arrived is never repeated.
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
# No server takes a larger one. A value of the greatest size fits with its key and what goes with it.
MESSAGE_MAX_BYTES = 24 << 20
# Time of the first attempt; each that runs out of time doubles it for the next.
ATTEMPT_SECONDS = 1.0
# A shorter attempt would only be cut off, and put an unknown outcome in the place of a clear refusal.
RETRY_SECONDS_MIN = 0.05
BACKOFF_SECONDS_FIRST = 0.005
BACKOFF_SECONDS_MAX = 0.2
# The longest pause that a server's suggestion is followed for.
RETRY_AFTER_SECONDS_MAX = 2.0
RENAMES_MAX = 2

# The range itself has decided on the name that all attempts carried, and remembers it.
_DECIDED = frozenset({"COMPARE_FAILED", "ALREADY_EXISTS", "BELOW_WINDOW"})
_NODES_TROUBLE = frozenset({"NODE_STOPPING", "CLOCK_OFFSET"})


def check_timeout(timeout: float) -> float:
    """Refuses times that are zero, or longer than servers take."""
    if not 0.001 <= timeout <= TIMEOUT_MAX_SECONDS:
        raise InvalidError("timeout", f"{timeout} s; allowed: 0.001 to {TIMEOUT_MAX_SECONDS:.0f}")
    return timeout


def jittered(longest: float) -> float:
    """Between half and whole, so that clients that failed together do not come back together."""
    return longest * random.uniform(0.5, 1.0)


def backoff(failures: int) -> float:
    """The pause after so many failures before this one, seconds."""
    return min(BACKOFF_SECONDS_FIRST * 2 ** min(failures, 16), BACKOFF_SECONDS_MAX)


class Known:
    """What a client learns by the way, shared by all that have its connections."""

    def __init__(self, endpoints: Endpoints) -> None:
        self.endpoints = endpoints
        self.identity = Identity()
        # Keyspaces whose default level is an eventual one.
        self.eventual_keyspaces: set[str] = set()


class Errand:
    """A request on its way."""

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
        # Some attempt may have been applied, and no answer has said otherwise since.
        self._maybe_applied = False
        self._told: Failure | None = None
        self._own_name: RequestId | None = None
        self._name = request_id
        if _is_write(request) and "request_id" in request.DESCRIPTOR.fields_by_name:
            self._give_name()

    def begin(self) -> tuple[int, float]:
        """The endpoint of the next attempt, and how many seconds it may take.

        Raises what went wrong if time is up.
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
        """What remains of the timeout, in seconds."""
        return self._timeout - (self._clock() - self._started)

    def failed(self, failure: Failure) -> float:
        """Takes note of a failed attempt. Returns the pause before the next one, seconds.

        Raises what went wrong if there is to be none.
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
                self._give_up(failure)  # One node has said so, and no other knows better.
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
        """Takes note of what an answer tells by the way."""
        self._known.endpoints.is_fine(self._index)
        receipt = answer.receipt
        self._known.identity.observe(receipt.revision)
        if "consistency" in self.request.DESCRIPTOR.fields_by_name and not self.request.consistency.rungs:
            keyspaces = self._known.eventual_keyspaces
            change = keyspaces.add if receipt.level.level == kv.LEVEL_EVENTUAL else keyspaces.discard
            change(self.request.keyspace)

    def close(self) -> None:
        """The request is not tried any more."""
        self._finish_name()

    def _pick(self) -> int:
        """The eventual store has no leaders: the node that has what this client wrote is the best one."""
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
        """Seconds; none: there is no use in trying again."""
        refusal = failure.refusal
        if refusal is None:
            return 0.0 if has_untried else backoff(self._attempts - 1)
        if refusal.is_retryable:
            if has_untried and refusal.reason in _NODES_TROUBLE:
                return 0.0
            # Of an overload the suggestion protects the server. Else a leader may be there any moment.
            longest = RETRY_AFTER_SECONDS_MAX if refusal.reason == "OVERLOADED" else BACKOFF_SECONDS_MAX
            return max(min(refusal.retry_after or 0.0, longest), backoff(self._attempts - 1))
        return 0.0 if has_untried and failure.is_one_nodes_view else None

    def _may_rename(self, failure: Failure) -> bool:
        """Whether the write is surely not done, and its request ID is taken or too old: only this
        client can know, because it chose the ID. `BELOW_WINDOW` with the effect `none` is different: a query
        for the outcome closed the ID."""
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
        """Says what went wrong, with what all attempts together may have done."""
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
            told.problem if told else "time was up",
            waited=self._clock() - self._started,
            endpoints=self._known.endpoints.addresses,
            fate=fate,
        )


def _is_reused_id(failure: Failure) -> bool:
    """Whether the server rejected the attempt because its request ID belongs to a different write."""
    refusal = failure.refusal
    return refusal is not None and refusal.reason == "REQUEST_ID_REUSED" and failure.effect == Effect.NONE


def has_increments(request: Any) -> bool:
    """Whether a second application would count."""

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
