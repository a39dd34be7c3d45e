"""Watches against a real cluster, including node failures."""

import pytest

import quorate.aio


async def test_watch_delivers_all_events_after_it_starts(mixed):
    async with quorate.aio.connect(**mixed) as client:
        async with client.watch("watch/", previous=True) as watch:
            await client.put("watch/a", "1")
            await client.put("watch/a", "2")
            await client.put("elsewhere", "3")
            await client.delete("watch/a")
            events = [await watch.next(timeout=5) for _ in range(3)]
            assert [(item.kind, item.key_text, item.text) for item in events] == [
                ("put", "watch/a", "1"),
                ("put", "watch/a", "2"),
                ("delete", "watch/a", None),
            ]
            assert [item.previous and item.previous.text for item in events] == [None, "1", "2"]
            assert await watch.next(timeout=0.05) is None
            await client.put("watch/a", "4")
            assert (await watch.next(timeout=5)).text == "4"


async def test_watch_starts_from_a_revision_or_from_saved_positions(mixed):
    async with quorate.aio.connect(**mixed) as client:
        first = await client.put("past", "1")
        await client.put("past", "2")
        async with client.watch(key="past", from_revision=first.revision) as watch:
            assert [(await watch.next(timeout=5)).text for _ in range(2)] == ["1", "2"]
            assert await watch.next(timeout=0.05) is None
            positions = watch.positions()
        await client.put("past", "3")
        async for event in client.watch(key="past", positions=positions, per_range=True):
            assert event.text == "3"
            break


async def test_tentative_events_precede_committed_ones(mixed, eventual):
    async with quorate.aio.connect(**mixed) as client, client.watch(key="soon", tentative=True) as watch:
        written = await client.put("soon", "1", level="eventual:one")
        events = [await watch.next(timeout=5) for _ in range(2)]
        assert [(item.text, item.tentative, item.dots) for item in events] == [
            ("1", True, (written.dot,)),
            ("1", False, (written.dot,)),
        ]
    async with quorate.aio.connect(**eventual) as client, client.watch(key="soon", tentative=True) as watch:
        await client.put("soon", "1")
        assert (await watch.next(timeout=5)).text == "1"


async def test_watch_reports_why_it_cannot_start(mixed):
    async with quorate.aio.connect(**mixed) as client:
        with pytest.raises(quorate.ServerError) as rejection:
            async with client.keyspace("nowhere").watch("k"):
                pass
        assert rejection.value.reason == "KEYSPACE_NOT_FOUND"


async def test_requests_and_watches_survive_node_failures(start_cluster):
    cluster = start_cluster()
    async with quorate.aio.connect(cluster.endpoints) as client:
        async with client.watch("n/") as watch:
            for number in range(60):
                if number == 20:
                    cluster.kill_node(1)
                written = await client.put(f"n/{number % 7}", str(number))
                assert written.receipt.node != 1 or number < 20
            events = [await watch.next(timeout=10) for _ in range(60)]
            assert [item.text for item in events] == [str(number) for number in range(60)]
            assert await watch.next(timeout=0.05) is None

        cluster.kill_node(2)
        got = await client.get("n/0", level="linearizable@200ms > stale")
        assert (got.text, got.receipt.level, got.receipt.rung) == ("56", "stale", 1)
        await client.put("n/0", "still here", level="eventual:one")
        with pytest.raises(quorate.ClientError) as failure:
            await client.put("n/0", "in vain", timeout=0.5)
        assert failure.value.is_retryable
        assert failure.value.effect in (quorate.Effect.NONE, quorate.Effect.UNKNOWN)
