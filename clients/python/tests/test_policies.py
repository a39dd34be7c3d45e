"""Unit tests that need no server: levels, endpoint selection, request IDs and the retry policy."""

import pytest

from quorate import Effect, InvalidError, LostError, ServerError
from quorate._attempts import RetryState, SharedState
from quorate._endpoints import Endpoints
from quorate._errors import Fate
from quorate._failures import TRANSIENT, Failure
from quorate._levels import level_text, parse_duration, parse_ladder
from quorate._proto import kv_pb2 as kv
from quorate._request_ids import SEQUENCE_SPREAD_MAX, Identity


class Clock:
    def __init__(self):
        self.now = 100.0

    def __call__(self):
        return self.now


LOST = Failure("reset")
NOT_SENT = Failure("refused", is_sent=False)


def rejection(reason, effect="none", retry_after=None):
    error = ServerError(
        reason,
        code="UNAVAILABLE",
        reason=reason,
        retry_after=retry_after,
        fate=Fate(Effect(effect)),
        is_retryable=reason in TRANSIENT,
    )
    return Failure(reason, error)


def new_retry_state(endpoints=1, request=None, clock=None):
    shared = SharedState(Endpoints([f"127.0.0.1:{port}" for port in range(1, endpoints + 1)]))
    return RetryState(shared, request or kv.PutRequest(key=b"k"), 5.0, clock=clock or Clock())


def test_levels_round_trip_through_protobuf():
    for text in [
        "linearizable",
        "session",
        "stale",
        "bounded:5s",
        "bounded:1500ms",
        "eventual:local",
        "eventual:local_quorum",
        "eventual:quorum,strict,memory",
        "eventual:3",
    ]:
        assert level_text(parse_ladder(text)[0]) == text
    first, last = parse_ladder("linearizable@200ms > eventual:one")
    assert (first.budget_ms, last.budget_ms) == (200, 0)


@pytest.mark.parametrize(
    "text",
    [
        "",
        "fast",
        "linearizable@",
        "stale@0ms",
        "stale >",
        "bounded",
        "bounded:0s",
        "bounded:5",
        "bounded:50d",
        "eventual",
        "eventual:0",
        "eventual:256",
        "eventual:one,quick",
        "eventual:one,strict,strict",
        "stale" + " > stale" * 8,
    ],
)
def test_invalid_levels_are_rejected(text):
    with pytest.raises(InvalidError) as rejected:
        parse_ladder(text)
    assert rejected.value.effect == Effect.NONE


def test_durations_use_the_cli_syntax():
    assert [parse_duration(text, "timeout") for text in ("200ms", "5s", "2m", "1h")] == [0.2, 5, 120, 3600]
    for text in ("5", "-5s", "1.5s", "s"):
        with pytest.raises(InvalidError):
            parse_duration(text, "timeout")


def test_endpoints_are_picked_round_robin_and_avoided_after_a_failure():
    clock = Clock()
    endpoints = Endpoints(["a:1", "b:2", "c:3"], clock)
    assert [endpoints.pick(set()) for _ in range(4)] == [0, 1, 2, 0]
    endpoints.mark_failed(1)
    assert endpoints.pick(set()) != 1
    assert endpoints.pick({0, 2}) == 1, "avoided endpoints come before visited ones"
    clock.now += 2
    assert 1 in {endpoints.pick(set()) for _ in range(3)}


def test_eventual_requests_stick_to_one_endpoint_until_it_fails():
    endpoints = Endpoints(["a:1", "b:2"], Clock())
    assert [endpoints.pick_sticky(set()) for _ in range(2)] == [0, 0]
    endpoints.mark_failed(0)
    assert [endpoints.pick_sticky(set()) for _ in range(2)] == [1, 1]
    endpoints.mark_healthy(0)
    assert endpoints.pick_sticky(set()) == 1


def test_in_flight_write_stays_in_the_deduplication_window():
    identity = Identity()
    slow = identity.allocate()
    ids = [identity.allocate() for _ in range(1, SEQUENCE_SPREAD_MAX)]
    assert {item.client for item in ids} == {slow.client}
    fresh = identity.allocate()
    assert fresh.client != slow.client
    assert fresh.sequence == 1
    identity.finish(slow)
    assert identity.allocate().client == fresh.client


def test_writes_can_finish_in_any_order():
    identity = Identity()
    first = identity.allocate()
    identity.finish(first)
    for _ in range(5):
        ids = [identity.allocate() for _ in range(SEQUENCE_SPREAD_MAX)]
        for request_id in reversed(ids):
            identity.finish(request_id)
    assert identity.allocate().client == first.client


def test_request_timestamp_is_at_least_the_highest_revision_seen():
    identity = Identity()
    ahead = identity.allocate().first_tried + 60_000_000
    identity.observe(ahead)
    identity.observe(5)
    assert identity.allocate().first_tried == ahead


def test_lost_attempt_fails_over_immediately_then_backs_off():
    retry = new_retry_state(endpoints=2)
    first, _ = retry.begin()
    assert retry.failed(LOST) == 0
    second, _ = retry.begin()
    assert first != second
    pauses = []
    for _ in range(12):
        pauses.append(retry.failed(LOST))
        retry.begin()
    assert 0.2 >= max(pauses) >= 0.1


def test_attempt_timeout_doubles_after_a_timeout():
    clock = Clock()
    retry = new_retry_state(clock=clock)
    assert retry.begin()[1] == 1
    retry.failed(Failure("late", is_timeout=True))
    clock.now += 1
    assert retry.begin()[1] == 2
    clock.now += 3.99
    with pytest.raises(LostError) as error:
        retry.begin()
    assert error.value.effect == Effect.UNKNOWN


def test_attempt_timeout_doubles_after_overload():
    retry = new_retry_state(clock=Clock())
    retry.begin()
    retry.failed(rejection("OVERLOADED"))
    assert retry.begin()[1] == 2


def test_failed_connection_has_no_effect():
    retry = new_retry_state()
    retry.begin()
    retry.failed(NOT_SENT)
    retry.begin()
    with pytest.raises(ServerError) as error:
        retry.failed(rejection("VALUE_TOO_LONG"))
    assert error.value.effect == Effect.NONE


@pytest.mark.parametrize(("reason", "effect"), [("COMPARE_FAILED", "none"), ("VALUE_TOO_LONG", "unknown")])
def test_only_a_final_result_from_the_range_resolves_an_unknown_effect(reason, effect):
    retry = new_retry_state()
    retry.begin()
    retry.failed(LOST)
    retry.begin()
    with pytest.raises(ServerError) as error:
        retry.failed(rejection(reason))
    assert error.value.effect == effect


def test_request_id_changes_only_if_the_write_was_not_applied():
    below = rejection("BELOW_WINDOW", "unknown")
    retry = new_retry_state()
    ids = []
    for _ in range(2):
        retry.begin()
        ids.append(retry.request.request_id.sequence)
        assert retry.failed(below) == 0
    retry.begin()
    with pytest.raises(ServerError):
        retry.failed(below)
    assert ids == [1, 2]

    after_loss = new_retry_state()
    after_loss.begin()
    after_loss.failed(LOST)
    after_loss.begin()
    with pytest.raises(ServerError) as error:
        after_loss.failed(below)
    assert error.value.effect == Effect.UNKNOWN


def test_suggested_retry_delay_is_capped():
    for reason, suggested, longest in [
        ("OVERLOADED", 0.7, 0.7),
        ("OVERLOADED", 60, 2),
        ("NO_LEADER", 0.7, 0.2),
    ]:
        retry = new_retry_state(endpoints=2)
        retry.begin()
        assert longest / 2 <= retry.failed(rejection(reason, retry_after=suggested)) <= longest


def test_unknown_keyspace_is_retried_on_another_node():
    retry = new_retry_state(endpoints=2)
    retry.begin()
    assert retry.failed(rejection("KEYSPACE_NOT_FOUND")) == 0
    retry.begin()
    with pytest.raises(ServerError):
        retry.failed(rejection("KEYSPACE_NOT_FOUND"))


def test_server_error_takes_priority_over_no_response():
    clock = Clock()
    retry = new_retry_state(clock=clock)
    for failure in (NOT_SENT, rejection("NO_MAJORITY"), LOST):
        retry.begin()
        retry.failed(failure)
    clock.now += 5
    with pytest.raises(ServerError) as error:
        retry.begin()
    assert error.value.reason == "NO_MAJORITY"
    assert error.value.effect == Effect.UNKNOWN
