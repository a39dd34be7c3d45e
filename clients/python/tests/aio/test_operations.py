"""Client operations against a real cluster."""

import dataclasses
import time

import pytest

import quorate.aio


async def test_put_get_and_delete(mixed):
    async with quorate.aio.connect(**mixed) as client:
        written = await client.put("greeting", "hello")
        got = await client.get("greeting")
        assert (got.text, got.value, got.revision) == ("hello", b"hello", written.revision)
        assert (got.receipt.level, got.receipt.rung) == ("linearizable", 0)
        assert await client.delete("greeting")
        assert not await client.delete("greeting")
        gone = await client.get("greeting")
        assert not gone
        assert (gone.text, gone.value) == (None, None)
        assert gone.receipt.level == "linearizable"


async def test_keys_and_values_are_any_bytes(mixed):
    async with quorate.aio.connect(**mixed) as client:
        for key, value in [(b"\0\xff", b"\xff\0"), ("schlüssel", ""), ("k" * 4096, b"v" * (1 << 20))]:
            await client.put(key, value)
            got = await client.get(key)
            assert got
            assert got.value == (value.encode() if isinstance(value, str) else value)
            await client.delete(key)


async def test_receipt_reports_the_level_achieved(mixed):
    async with quorate.aio.connect(**mixed) as client:
        await client.put("levels", "1")
        for level in ["linearizable", "stale", "bounded:5s", "eventual:one", "eventual:quorum", "eventual:2"]:
            got = await client.get("levels", level=level)
            assert got.receipt.level == level
        got = await client.get("levels", level="linearizable@2s > stale")
        assert (got.receipt.level, got.receipt.rung, got.receipt.failed) == ("linearizable", 0, ())
        with pytest.raises(quorate.InvalidError, match=r"`quick` is not a level.* eventual:R with R "):
            await client.get("levels", level="quick")


async def test_old_versions_stay_readable(mixed):
    async with quorate.aio.connect(**mixed) as client:
        first = await client.put("history", "1")
        await client.put("history", "2")
        await client.delete("history")
        assert (await client.get("history", at=first.revision)).text == "1"
        versions = (await client.history("history")).versions
        assert [(item.entry.text, item.deleted) for item in versions] == [
            ("", True),
            ("2", False),
            ("1", False),
        ]


async def test_scan_spans_multiple_pages(mixed):
    async with quorate.aio.connect(**mixed) as client:
        puts = [quorate.Put(f"scan/{number:05}", "x" * 1000) for number in range(5000)]
        await client.transaction(then=puts)
        keys, pages = [], 0
        async for page in client.scan("scan/").pages():
            keys += [item.key_text for item in page.entries]
            pages += 1
            await client.put("scan/99999", "written meanwhile")
        assert keys == [item.key for item in puts]
        assert pages > 1
        newest = [item.key_text async for item in client.scan("scan/", reverse=True, limit=2, keys_only=True)]
        assert newest == ["scan/99999", "scan/04999"]
        between = [item.key_text async for item in client.scan(start="scan/00001", end="scan/00003")]
        assert between == ["scan/00001", "scan/00002"]
        assert [item async for item in client.scan("scan/", limit=0)] == []
        assert await client.delete_prefix("scan/") == 5001


async def test_compare_and_set(mixed):
    async with quorate.aio.connect(**mixed) as client:
        first = await client.cas("leader", "me", absent=True)
        assert first
        rejected = await client.cas("leader", "you", absent=True)
        assert not rejected
        assert rejected.current.text == "me"
        assert await client.cas("leader", "you", revision=first.revision)
        assert await client.cas("leader", "them", expect="you")
        with pytest.raises(quorate.InvalidError):
            await client.cas("leader", "you")
        with pytest.raises(quorate.ServerError) as rejection:
            await client.delete("leader", if_revision=first.revision)
        assert (rejection.value.reason, rejection.value.effect) == ("COMPARE_FAILED", quorate.Effect.NONE)
        await client.delete("leader")


async def test_transaction_is_atomic(mixed):
    async with quorate.aio.connect(**mixed) as client:
        await client.put("account/a", "10")
        conditions = [quorate.Compare("account/a", value="10"), quorate.Compare("account/b", absent=True)]
        then = [quorate.Delete("account/a"), quorate.Put("account/b", "10")]
        otherwise = [quorate.Get("account/b"), quorate.Get("account/a")]
        assert await client.transaction(conditions, then, otherwise)
        again = await client.transaction(conditions, then, otherwise)
        assert not again
        assert again.entries[0].text == "10"
        assert again.entries[1] is None


async def test_session_reads_its_own_writes_on_any_node(mixed):
    async with quorate.aio.connect(**mixed) as client:
        async with client.session() as session:
            for number in range(20):
                await session.put("session", str(number), level="eventual:one" if number % 2 else None)
                got = await session.get("session")
                assert (got.text, got.receipt.level) == (str(number), "session")
            token = session.token
        assert (await client.session(token).get("session")).text == "19"
        assert [item.text async for item in client.session(token).scan("session")] == ["19"]


async def test_concurrent_values_are_siblings_until_merged(eventual):
    async with quorate.aio.connect(**eventual) as client:
        await client.put("title", "Plan A")
        await client.put("title", "Plan B", context=b"")
        got = await client.get("title")
        assert {got.text, *(item.text for item in got.siblings)} == {"Plan A", "Plan B"}
        await client.read_modify_write("title", lambda values: b" and ".join(sorted(values)))
        got = await client.get("title")
        assert (got.text, got.siblings) == ("Plan A and Plan B", ())


@pytest.mark.parametrize("ttls", [(600,), (600, 3600), (3600, 600)])
async def test_merged_value_expires_with_the_last_of_its_values(eventual, ttls):
    key = f"expiring/{ttls}"
    async with quorate.aio.connect(**eventual) as client:
        for number, ttl in enumerate(ttls):
            await client.put(key, str(number), ttl=ttl, context=b"")
        before = await client.get(key)
        await client.read_modify_write(key, b"".join)
        merged = await client.get(key)
    assert (len(merged.value), merged.siblings) == (len(ttls), ())
    assert merged.expires_at is not None
    last = max(item.expires_at for item in (before, *before.siblings))
    assert merged.expires_at == last


@pytest.mark.parametrize("ttls", [(), (600, None), (None, 600)])
async def test_merged_value_is_permanent_if_one_value_is_or_there_are_none(eventual, ttls):
    key = f"permanent/{ttls}"
    async with quorate.aio.connect(**eventual) as client:
        for number, ttl in enumerate(ttls):
            await client.put(key, str(number), ttl=ttl, context=b"")
        await client.read_modify_write(key, lambda values: str(len(values)))
        merged = await client.get(key)
    assert (merged.text, merged.siblings, merged.expires_at) == (str(len(ttls)), (), None)


async def test_merge_prefers_the_ttl_of_the_caller(eventual):
    async with quorate.aio.connect(**eventual) as client:
        await client.put("extended", "v", ttl=600)
        await client.read_modify_write("extended", b"".join, ttl=3600)
        merged = await client.get("extended")
    assert merged.expires_at.timestamp() - time.time() == pytest.approx(3600, abs=30)


async def test_counters_sets_and_maps(mixed):
    async with quorate.aio.connect(**mixed) as client:
        visits, tags, people = client.keyspace("counters"), client.keyspace("sets"), client.keyspace("maps")
        name = client.keyspace_name  # These keyspaces are shared with the other client's tests.
        assert await visits.increment(name) == 1
        assert await visits.increment(name, 41) == 42
        assert (await visits.get(name)).typed == 42
        await tags.set_add(name, "red", "green")
        await tags.set_remove(name, "red")
        assert (await tags.get(name)).typed == {b"green"}
        await people.map_put(name, "email", "ada@example.org")
        await people.map_put(name, "town", "London")
        await people.map_remove(name, "town")
        assert (await people.get(name)).typed == {b"email": quorate.FieldValue(values=(b"ada@example.org",))}


async def test_errors_report_reason_and_effect(mixed):
    async with quorate.aio.connect(**mixed) as client:
        for call, reason in [
            (lambda: client.put("", "v"), "KEY_EMPTY"),
            (lambda: client.put("k" * 4097, "v"), "KEY_TOO_LONG"),
            (lambda: client.put("k", b"v" * ((1 << 20) + 1)), "VALUE_TOO_LONG"),
            (lambda: client.keyspace("nowhere").get("k"), "KEYSPACE_NOT_FOUND"),
            (lambda: client.get("k", at=2**60), "REVISION_FUTURE"),
            (lambda: client.put("k", "v", level="stale"), "FIELD_INVALID"),
        ]:
            with pytest.raises(quorate.ServerError) as rejection:
                await call()
            error = rejection.value
            assert (error.reason, error.effect, error.is_retryable) == (reason, quorate.Effect.NONE, False)
        with pytest.raises(quorate.InvalidError, match="allowed: 25165824"):
            await client.put("k", b"v" * (24 << 20))


async def test_outcome_is_looked_up_by_handle(mixed):
    async with quorate.aio.connect(**mixed) as client:
        first = quorate.RequestId(client=7, sequence=1, first_tried=time.time_ns() // 1000)
        second = dataclasses.replace(first, sequence=2)
        written = await client.put("named", "1", request_id=first)
        again = await client.put("named", "1", request_id=first)
        assert (again.revision, again.receipt.replayed) == (written.revision, True)
        handle = f"r{written.receipt.range}-{first.client:016x}-"
        applied = await client.outcome(f"{handle}{first.sequence}")
        assert (applied.applied, applied.revision) == (True, written.revision)
        assert (await client.outcome(f"{handle}{second.sequence}")).applied is False
        with pytest.raises(quorate.ServerError) as rejection:
            await client.put("named", "2", request_id=second)
        assert rejection.value.effect == quorate.Effect.NONE


async def test_revoking_a_lease_deletes_its_keys(strong):
    async with quorate.aio.connect(**strong) as client:
        async with client.lease(ttl=10) as lease:
            await client.put("workers/7", "here", lease=lease)
            lease.check()
            assert await client.get("workers/7")
        assert not await client.get("workers/7")
        with pytest.raises(quorate.LeaseLostError):
            lease.check()


async def test_a_lease_is_kept_alive(strong):
    async with quorate.aio.connect(**strong) as client:
        async with client.lease(ttl=1) as lease, client.watch(key="short") as watch:
            await client.put("short", "lived", lease=lease)
            assert (await watch.next(timeout=5)).text == "lived"
            assert await watch.next(timeout=1.5) is None
            assert not lease.is_lost
            assert await client.get("short")


async def test_lock_is_exclusive_and_fences_stale_holders(strong):
    async with quorate.aio.connect(**strong) as client:
        async with client.lock("lock", "me") as lock:
            assert await lock.put("state", "done") > lock.token
            with pytest.raises(quorate.LockTakenError):
                async with client.lock("lock", "you", wait=0.1):
                    pass
            await client.delete("lock")
            with pytest.raises(quorate.LockLostError):
                await lock.put("state", "undone")
            async with client.lock("lock", "you") as other:
                assert other.token > lock.token
        assert (await client.get("state")).text == "done"
