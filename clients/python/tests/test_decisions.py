"""Unit tests that need no server: levels, endpoint selection, request IDs and the retry policy."""

import pytest

from quorate import Effect, InvalidError, LostError, ServerError
from quorate._attempts import Errand, Known
from quorate._endpoints import Endpoints
from quorate._errors import Fate
from quorate._failures import PASSING, Failure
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


def refusal(reason, effect="none", retry_after=None):
    error = ServerError(
        reason,
        code="UNAVAILABLE",
        reason=reason,
        retry_after=retry_after,
        fate=Fate(Effect(effect)),
        is_retryable=reason in PASSING,
    )
    return Failure(reason, error)


def errand(endpoints=1, request=None, clock=None):
    known = Known(Endpoints([f"127.0.0.1:{port}" for port in range(1, endpoints + 1)]))
    return Errand(known, request or kv.PutRequest(key=b"k"), 5.0, clock=clock or Clock())


def test_levels_come_back_from_the_wire_as_they_were():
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
def test_what_is_no_level_is_refused_before_anything_is_sent(text):
    with pytest.raises(InvalidError) as refused:
        parse_ladder(text)
    assert refused.value.effect == Effect.NONE


def test_durations_are_read_as_the_command_line_reads_them():
    assert [parse_duration(text, "timeout") for text in ("200ms", "5s", "2m", "1h")] == [0.2, 5, 120, 3600]
    for text in ("5", "-5s", "1.5s", "s"):
        with pytest.raises(InvalidError):
            parse_duration(text, "timeout")


def test_endpoints_are_asked_by_turns_and_rest_after_a_failure():
    clock = Clock()
    endpoints = Endpoints(["a:1", "b:2", "c:3"], clock)
    assert [endpoints.pick(set()) for _ in range(4)] == [0, 1, 2, 0]
    endpoints.rest(1)
    assert endpoints.pick(set()) != 1
    assert endpoints.pick({0, 2}) == 1, "avoided endpoints come before visited ones"
    clock.now += 2
    assert 1 in {endpoints.pick(set()) for _ in range(3)}


def test_the_eventual_store_is_asked_at_one_endpoint_until_it_fails():
    endpoints = Endpoints(["a:1", "b:2"], Clock())
    assert [endpoints.pick_at_hand(set()) for _ in range(2)] == [0, 0]
    endpoints.rest(0)
    assert [endpoints.pick_at_hand(set()) for _ in range(2)] == [1, 1]
    endpoints.is_fine(0)
    assert endpoints.pick_at_hand(set()) == 1


def test_a_write_on_its_way_never_falls_behind_the_window():
    identity = Identity()
    slow = identity.name_write()
    names = [identity.name_write() for _ in range(1, SEQUENCE_SPREAD_MAX)]
    assert {it.client for it in names} == {slow.client}
    fresh = identity.name_write()
    assert fresh.client != slow.client
    assert fresh.sequence == 1
    identity.finish(slow)
    assert identity.name_write().client == fresh.client


def test_finished_writes_make_room_in_any_order():
    identity = Identity()
    first = identity.name_write()
    identity.finish(first)
    for _ in range(5):
        names = [identity.name_write() for _ in range(SEQUENCE_SPREAD_MAX)]
        for name in reversed(names):
            identity.finish(name)
    assert identity.name_write().client == first.client


def test_a_name_is_no_older_than_what_was_read():
    identity = Identity()
    ahead = identity.name_write().first_tried + 60_000_000
    identity.observe(ahead)
    identity.observe(5)
    assert identity.name_write().first_tried == ahead


def test_a_lost_attempt_goes_elsewhere_at_once_and_then_backs_off():
    course = errand(endpoints=2)
    first, _ = course.begin()
    assert course.failed(LOST) == 0
    second, _ = course.begin()
    assert first != second
    pauses = []
    for _ in range(12):
        pauses.append(course.failed(LOST))
        course.begin()
    assert 0.2 >= max(pauses) >= 0.1


def test_an_attempt_that_was_too_short_is_given_twice_the_time():
    clock = Clock()
    course = errand(clock=clock)
    assert course.begin()[1] == 1
    course.failed(Failure("late", is_timeout=True))
    clock.now += 1
    assert course.begin()[1] == 2
    clock.now += 3.99
    with pytest.raises(LostError) as error:
        course.begin()
    assert error.value.effect == Effect.UNKNOWN


def test_a_connection_that_was_never_made_changes_nothing():
    course = errand()
    course.begin()
    course.failed(NOT_SENT)
    course.begin()
    with pytest.raises(ServerError) as error:
        course.failed(refusal("VALUE_TOO_LONG"))
    assert error.value.effect == Effect.NONE


@pytest.mark.parametrize(("reason", "effect"), [("COMPARE_FAILED", "none"), ("VALUE_TOO_LONG", "unknown")])
def test_doubt_ends_with_a_decision_of_the_range_and_nothing_less(reason, effect):
    course = errand()
    course.begin()
    course.failed(LOST)
    course.begin()
    with pytest.raises(ServerError) as error:
        course.failed(refusal(reason))
    assert error.value.effect == effect


def test_only_a_write_that_is_surely_not_done_takes_a_new_name():
    below = refusal("BELOW_WINDOW", "unknown")
    course = errand()
    names = []
    for _ in range(2):
        course.begin()
        names.append(course.request.request_id.sequence)
        assert course.failed(below) == 0
    course.begin()
    with pytest.raises(ServerError):
        course.failed(below)
    assert names == [1, 2]

    after_loss = errand()
    after_loss.begin()
    after_loss.failed(LOST)
    after_loss.begin()
    with pytest.raises(ServerError) as error:
        after_loss.failed(below)
    assert error.value.effect == Effect.UNKNOWN


def test_what_a_server_suggests_is_followed_within_bounds():
    for reason, suggested, longest in [
        ("OVERLOADED", 0.7, 0.7),
        ("OVERLOADED", 60, 2),
        ("NO_LEADER", 0.7, 0.2),
    ]:
        course = errand(endpoints=2)
        course.begin()
        assert longest / 2 <= course.failed(refusal(reason, retry_after=suggested)) <= longest


def test_a_keyspace_that_one_node_does_not_know_is_asked_for_elsewhere():
    course = errand(endpoints=2)
    course.begin()
    assert course.failed(refusal("KEYSPACE_NOT_FOUND")) == 0
    course.begin()
    with pytest.raises(ServerError):
        course.failed(refusal("KEYSPACE_NOT_FOUND"))


def test_an_answer_says_more_than_silence():
    clock = Clock()
    course = errand(clock=clock)
    for failure in (NOT_SENT, refusal("NO_MAJORITY"), LOST):
        course.begin()
        course.failed(failure)
    clock.now += 5
    with pytest.raises(ServerError) as error:
        course.begin()
    assert error.value.reason == "NO_MAJORITY"
    assert error.value.effect == Effect.UNKNOWN
