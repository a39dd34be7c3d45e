"""Runs the rows of clients/conformance/policies.txt. Each section has a function that yields its result."""

import json
import os
from pathlib import Path
from unittest import mock

import pytest

from quorate import ClientError, Effect, InvalidError, LostError, ServerError, connect
from quorate._attempts import RetryState, SharedState
from quorate._endpoints import Endpoints
from quorate._errors import Fate
from quorate._failures import TRANSIENT, Failure, frozen, stalled
from quorate._levels import level_text, parse_duration, parse_ladder
from quorate._proto import kv_pb2 as kv
from quorate._proto import topology_pb2 as topology
from quorate._request_ids import Identity
from quorate._retry_budget import RetryBudget, RetryGate
from quorate._routing import Router

TABLE = Path(__file__).resolve().parents[2] / "conformance" / "policies.txt"
CLUSTER_TIME_US = 4 * 10**15
NO_RESPONSE = {
    "lost": Failure("reset"),
    "not_sent": Failure("refused", is_sent=False),
    "timeout": Failure("late", is_timeout=True),
    "frozen": frozen(is_sent=True),
    "overdue": stalled(is_frozen=False),
}
REQUESTS = {
    "renew": kv.LeaseKeepAliveRequest(),
    "grant": kv.LeaseGrantRequest(),
    "revoke": kv.LeaseRevokeRequest(),
    "lock": kv.CompareAndSetRequest(lease=1),
    "cas": kv.CompareAndSetRequest(),
    "": kv.PutRequest(),
}


def steps(text):
    return [step.split() for step in text.split(",") if step]


def ordinal(seen, client):
    return seen.setdefault(client, len(seen) + 1)


def levels(ladder):
    for rung in parse_ladder(ladder):
        yield f"{level_text(rung)}@{rung.budget_ms}".removesuffix("@0")


def durations(text):
    yield round(parse_duration(text, "timeout") * 1000)


def options(arguments, variables):
    named = json.loads(arguments)
    if "timeout" in named:
        named["timeout"] /= 1000
    with mock.patch.dict(
        os.environ, [f"QUORATE_{item}".split("=") for item in variables.split("; ") if item]
    ):
        found = connect(**named)._link.options
    assert found.credentials is None
    yield from (*found.endpoints, found.keyspace, round(found.timeout * 1000))
    yield dict(found.metadata).get("authorization", "")


def endpoints(script):
    now = 0
    health = Endpoints(["a:1"] * 3, lambda: now)
    for name, *words in steps(script):
        numbers = [int(word) for word in words]
        if name == "next":
            yield health.pick(set(numbers))
        elif name == "home":
            yield health.pick_sticky(set())
        elif name == "sleep":
            now += numbers[0] / 1000
        else:
            {"fail": health.mark_failed, "recover": health.mark_healthy}[name](*numbers)


def request_ids(script):
    identity, in_flight, clients = Identity(), [], {}
    for name, count in steps(script):
        if name == "finish":
            for index in reversed(range(int(count))):
                identity.finish(in_flight.pop(index))
            continue
        for _ in range(int(count)):
            last = identity.allocate()
            {"start": in_flight.append, "write": identity.finish}[name](last)
        yield f"{ordinal(clients, last.client)}:{last.sequence}"


def timestamps(revisions):
    identity = Identity()
    for revision in revisions.split():
        identity.observe(int(revision))
    yield identity.allocate().first_tried


def failure(reason, effect="none", suggested_ms=None):
    rejection = ServerError(
        reason,
        code="UNAVAILABLE",
        reason=reason,
        retry_after=suggested_ms and int(suggested_ms) / 1000,
        metadata={"cluster_time": str(CLUSTER_TIME_US)},
        fate=Fate(Effect(effect)),
        is_retryable=reason in TRANSIENT,
    )
    return NO_RESPONSE.get(reason, Failure(reason, rejection))


def retries(count, script, recorded):
    now, clients = 0, {}
    shared = SharedState(Endpoints(["a:1"] * int(count)))
    put = RetryState(shared, kv.PutRequest(key=b"k"), 5.0, clock=lambda: now)
    for step in [*steps(script), ["end"]]:
        if step[0] == "sleep":
            now += int(step[1]) / 1000
            continue
        if step[0] == "late":
            put.failed_late(failure(*step[1:3]), is_sending=len(step) > 3)
            continue
        index, timeout = put.begin()
        time_ms = round((put.request.request_id.first_tried - CLUSTER_TIME_US) / 1000)
        yield {
            "endpoints": index,
            "timeouts": round(timeout * 1000),
            "clients": ordinal(clients, put.request.request_id.client),
            "sequences": put.request.request_id.sequence,
            "clocks": kv.ClientClock.Name(put.request.request_id.clock).removeprefix("CLIENT_CLOCK_"),
            "times": time_ms if time_ms > -5000 else "local",
            "ages": round(put.request.request_id.retry_age_us / 1000),
        }.get(recorded, "")
        if step[0] != "end":
            delay = put.failed(failure(*step))
            yield round(delay * 1000) if recorded == "delays" else ""


def retry_budget(script):
    budget, now, sent, failed, deadlines, kept = RetryBudget(2), 0, [], [], {}, None

    def send(kind=""):
        gate = RetryGate(budget, REQUESTS[kind])
        gate.begin(0, 1000, now)
        deadlines[gate] = now + 5000
        return gate

    for step in steps(script):
        name, first, second = [*step, "", ""][:3]
        if name == "sleep":
            now += int(first)
        elif name == "send":
            sent += [send(second) for _ in range(int(first))]
        elif name == "respond":
            budget.responded_at_ms[int(first)] = now
        elif name == "serve":
            for _ in range(int(first)):
                send().succeeded(kv.Receipt(level=parse_ladder(second or "linearizable")[0]), now)
        elif name == "succeed":
            while sent:
                sent.pop().succeeded(kv.Receipt(), now)
        elif name == "fail":
            for gate in sent:
                kept = gate.failed(failure(first), second != "last", now)
            sent, failed = [], failed + sent
        elif name == "retry":
            admitted = [gate for gate in failed if not gate.delay_ms(deadlines[gate] - now, now)]
            for gate in admitted:
                gate.begin(0, 1000, now)
            sent, failed = sent + admitted, [gate for gate in failed if gate not in admitted]
            yield len(admitted)
        elif name == "delay":
            yield round(failed[0].delay_ms(deadlines[failed[0]] - now, now))
        else:
            assert name == "kept"
            yield "route" if kept.route else ""
            yield "connection" if kept.connection else "nothing"


def pick(router, ladder="eventual:one"):
    return router.pick(kv.GetRequest(key=b"m", consistency={"rungs": parse_ladder(ladder)}), False, set())


def serve(router, attempt, node):
    return router.succeeded(attempt, kv.Receipt(range=7, node=node, role=kv.ROLE_PRIMARY, distance_us=1))


def routing(region, ranges, earlier, ladder):
    router = Router(Endpoints(["a:1"] * 4))
    serve(router, pick(router), 1)
    for index, (name, zone) in enumerate([(region, "a"), (region, "a"), (region, "b"), ("far", "a")]):
        node = topology.NodeStatus(id=index + 1, region=name, zone=zone)
        router.record_status(index, topology.StatusResponse(nodes=[node], answered_by=node.id))
    response = topology.RangesResponse()
    for range_id, start, leader in (item.split("/") for item in ranges.split()):
        response.ranges.add(id=int(range_id), start=start.encode(), leader=int(leader))
    router.record_ranges("default", response)
    for nodes in steps(earlier):
        for node, attempt in [(node, pick(router)) for node in nodes]:
            if node == "lost":
                router.failed(attempt, is_node_fault=True)
            else:
                serve(router, attempt, int(node))
    yield pick(router, ladder).index
    yield from (f"forgot {index}" for index in router.unidentified())


def refreshes(seconds, misses):
    now = 0
    router = Router(Endpoints(["a:1"] * 2), lambda: now)
    for now in range(int(seconds)):
        yield from (now for _ in range(int(misses)) if serve(router, pick(router), 1))


SECTIONS = {
    "[levels]": levels,
    "[durations]": durations,
    "[options]": options,
    "[endpoints]": endpoints,
    "[request IDs]": request_ids,
    "[timestamps]": timestamps,
    "[retries]": retries,
    "[retry budget]": retry_budget,
    "[routing]": routing,
    "[refreshes]": refreshes,
}


def read_rows():
    rows = []
    for line in TABLE.read_text().splitlines():
        if line.startswith("["):
            section = line
        elif line and not line.startswith("#"):
            rows.append((section, line))
    assert {section for section, _ in rows} == set(SECTIONS), "a section is empty, missing or unknown"
    return rows


def matches(found, expected):
    low, is_range, high = expected.partition("..")
    return int(low) <= int(found) <= int(high) if is_range else found == expected


@pytest.mark.parametrize(("section", "row"), read_rows())
def test_policy(section, row):
    *columns, result = (column.strip() for column in row.split("|"))
    results = []
    try:
        for item in SECTIONS[section](*columns):
            results.append(item)
    except InvalidError as error:
        assert error.effect == Effect.NONE
        results += ["invalid", error.field]
    except ClientError as error:
        reason = "NO_ANSWER" if isinstance(error, LostError) else error.reason
        results += [reason, error.effect, "after", error.fate.attempts]
    found, expected = " ".join(map(str, results)).split(), result.split()
    assert len(found) == len(expected) and all(map(matches, found, expected)), f"found {found}"
