"""The retry budget, and the distinction between a slow node and a failed one. The caller passes the time, in
milliseconds.

The budget is a token bucket, as in gRPC's retry throttling, with two differences: a retry waits for a token
instead of failing, and gets it back unless it fails from load again.
"""

from __future__ import annotations

import math
from typing import Any, NamedTuple

from ._backoff import RETRY_SECONDS_MIN, backoff, jittered
from ._detours import is_degraded
from ._failures import Failure
from ._proto import kv_pb2 as kv

TOKENS_MAX = 10
# The bucket gains one token in this time. Tokens are counted in that unit.
TOKEN_MS = 200
# It also gains one from this many successful requests.
SUCCESSES_PER_TOKEN = 10

_LEASE_REQUESTS = (kv.LeaseGrantRequest, kv.LeaseKeepAliveRequest, kv.LeaseRevokeRequest)


class RetryBudget:
    """A client's tokens, and the recent activity of its endpoints. Safe to use from several threads: a race
    miscounts a token.
    """

    def __init__(self, endpoints: int) -> None:
        self.responded_at_ms = [-math.inf] * endpoints
        # When each last served a request that an isolated node could not have served.
        self.served_at_ms = [-math.inf] * endpoints
        self._full_at_ms = -math.inf

    def is_down(self, index: int, since_ms: float) -> bool:
        """Whether the endpoint has been silent while another one has responded."""
        return self.responded_at_ms[index] < since_ms <= max(self.responded_at_ms)

    def take_token(self, now_ms: float) -> bool:
        """Returns False if the bucket is empty."""
        full_at_ms = max(self._full_at_ms, now_ms) + TOKEN_MS
        if full_at_ms > now_ms + TOKENS_MAX * TOKEN_MS:
            return False
        self._full_at_ms = full_at_ms
        return True

    def deposit(self, amount_ms: float) -> None:
        """Adds to the bucket. Any excess is lost."""
        self._full_at_ms -= amount_ms


class Kept(NamedTuple):
    """What a failed attempt leaves in place because its node is only slow."""

    route: bool
    """The endpoint is not avoided, and its routes are not forgotten."""
    connection: bool


NOTHING_KEPT = Kept(route=False, connection=False)


class RetryGate:
    """One request's use of the budget."""

    def __init__(self, budget: RetryBudget, request: Any) -> None:
        self._budget = budget
        self._request = request
        # The endpoint, timeout and start of the latest attempt.
        self._index, self._timeout_ms, self._began_ms = 0, 0.0, 0.0
        # Activity since this time shows that the endpoint was running during the failed attempt.
        self._since_ms = 0.0
        self._needs_token = self._has_token = False
        # How often the next retry has been delayed.
        self._delays = 0

    def begin(self, index: int, timeout_ms: float, now_ms: float) -> None:
        """Records the start of an attempt."""
        self._index, self._timeout_ms, self._began_ms = index, timeout_ms, now_ms

    def resume(self, index: int) -> None:
        """Returns to an earlier attempt, which has responded first. Its hedge gets no refund."""
        self._index, self._has_token = index, False

    def succeeded(self, receipt: kv.Receipt, now_ms: float) -> None:
        """Records that the attempt succeeded."""
        self._budget.responded_at_ms[self._index] = now_ms
        if _is_replicated(receipt):
            self._budget.served_at_ms[self._index] = now_ms
        self._budget.deposit(self._has_token * TOKEN_MS + TOKEN_MS / SUCCESSES_PER_TOKEN)

    def failed(self, failure: Failure, has_untried: bool, now_ms: float) -> Kept:
        """Records that the attempt failed."""
        budget, elapsed_ms = self._budget, now_ms - self._began_ms
        # Responses at the start of the attempt may have been sent before the node failed.
        self._since_ms = self._began_ms + elapsed_ms / 4
        has_run_out = elapsed_ms >= self._timeout_ms / 2
        is_serving = budget.served_at_ms[self._index] >= self._since_ms
        # An isolated node times out too. As a last resort, a new connection may reach another.
        after_timeout = Kept(route=is_serving, connection=is_serving or has_untried)
        kept = None
        if failure.is_overdue:
            kept = after_timeout
        elif failure.rejection is not None:
            budget.responded_at_ms[self._index] = now_ms
            reason = failure.rejection.reason
            if reason == "OVERLOADED":
                kept = Kept(route=True, connection=True)
            elif reason == "TIMED_OUT" or (reason == "HOLDERS_MISSING" and has_run_out):
                kept = after_timeout
        elif failure.is_timeout and has_run_out and not failure.is_frozen:
            kept = Kept(route=is_serving, connection=budget.responded_at_ms[self._index] >= self._since_ms)
        if self._has_token and kept is None:
            budget.deposit(TOKEN_MS)
        self._needs_token = kept is not None and not _is_exempt(self._request)
        self._has_token, self._delays = False, 0
        return kept or NOTHING_KEPT

    def delay_ms(self, left_ms: float, now_ms: float) -> float:
        """How long to wait before calling this again. At 0 the retry may be sent, if time is left."""
        if not self._needs_token:
            return 0
        if left_ms < RETRY_SECONDS_MIN * 1000:
            # No retry can follow, but the budget must not end a request before its timeout.
            return max(0, left_ms) if self._delays else 0
        if self._budget.is_down(self._index, self._since_ms):
            return 0
        if self._budget.take_token(now_ms):
            self._needs_token, self._has_token = False, True
            return 0
        self._delays += 1
        return min(jittered(backoff(self._delays - 1)) * 1000, left_ms)


def _is_exempt(request: Any) -> bool:
    """Requests that keep a lease, or take or release a lock, never wait for the budget."""
    if isinstance(request, kv.CompareAndSetRequest):
        return request.lease != 0
    return isinstance(request, _LEASE_REQUESTS)


def _is_replicated(receipt: kv.Receipt) -> bool:
    """Whether the response needed a majority of the replicas."""
    rung = receipt.level
    needs_majority = rung.level == kv.LEVEL_LINEARIZABLE or rung.copies in (kv.COPIES_QUORUM, kv.COPIES_ALL)
    return needs_majority and not is_degraded(receipt)
