# Generated from aio/test_watches.py by `generate`. Do not edit.
"""Watches against a real cluster, including node failures."""

import pytest

import quorate


def test_watch_delivers_all_events_after_it_starts(mixed):
    with quorate.connect(**mixed) as client:
        with client.watch("watch/", previous=True) as watch:
            client.put("watch/a", "1")
            client.put("watch/a", "2")
            client.put("elsewhere", "3")
            client.delete("watch/a")
            events = [watch.next(timeout=5) for _ in range(3)]
            assert [(item.kind, item.key_text, item.text) for item in events] == [
                ("put", "watch/a", "1"),
                ("put", "watch/a", "2"),
                ("delete", "watch/a", None),
            ]
            assert [item.previous and item.previous.text for item in events] == [None, "1", "2"]
            assert watch.next(timeout=0.05) is None
            client.put("watch/a", "4")
            assert (watch.next(timeout=5)).text == "4"


def test_watch_starts_from_a_revision_or_from_saved_positions(mixed):
    with quorate.connect(**mixed) as client:
        first = client.put("past", "1")
        client.put("past", "2")
        with client.watch(key="past", from_revision=first.revision) as watch:
            assert [(watch.next(timeout=5)).text for _ in range(2)] == ["1", "2"]
            assert watch.next(timeout=0.05) is None
            positions = watch.positions()
        client.put("past", "3")
        for event in client.watch(key="past", positions=positions, per_range=True):
            assert event.text == "3"
            break


def test_tentative_events_precede_committed_ones(mixed, eventual):
    with quorate.connect(**mixed) as client, client.watch(key="soon", tentative=True) as watch:
        written = client.put("soon", "1", level="eventual:one")
        events = [watch.next(timeout=5) for _ in range(2)]
        assert [(item.text, item.tentative, item.dots) for item in events] == [
            ("1", True, (written.dot,)),
            ("1", False, (written.dot,)),
        ]
    with quorate.connect(**eventual) as client, client.watch(key="soon", tentative=True) as watch:
        client.put("soon", "1")
        assert (watch.next(timeout=5)).text == "1"


def test_watch_reports_why_it_cannot_start(mixed):
    with quorate.connect(**mixed) as client:
        with pytest.raises(quorate.ServerError) as rejection:
            with client.keyspace("nowhere").watch("k"):
                pass
        assert rejection.value.reason == "KEYSPACE_NOT_FOUND"


def test_requests_and_watches_survive_node_failures(start_cluster):
    cluster = start_cluster()
    with quorate.connect(cluster.endpoints) as client:
        with client.watch("n/") as watch:
            for number in range(60):
                if number == 20:
                    cluster.kill_node(1)
                written = client.put(f"n/{number % 7}", str(number))
                assert written.receipt.node != 1 or number < 20
            events = [watch.next(timeout=10) for _ in range(60)]
            assert [item.text for item in events] == [str(number) for number in range(60)]
            assert watch.next(timeout=0.05) is None

        cluster.kill_node(2)
        got = client.get("n/0", level="linearizable@200ms > stale")
        assert (got.text, got.receipt.level, got.receipt.rung) == ("56", "stale", 1)
        client.put("n/0", "still here", level="eventual:one")
        with pytest.raises(quorate.ClientError) as failure:
            client.put("n/0", "in vain", timeout=0.5)
        assert failure.value.is_retryable
        assert failure.value.effect in (quorate.Effect.NONE, quorate.Effect.UNKNOWN)
