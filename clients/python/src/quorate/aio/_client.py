"""The client's operations. Where a request goes, and whether it is sent again, is in `_attempts`."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable
from typing import Any, Callable

import grpc

from .. import _answers as answers
from .. import _operations as operations
from .._answers import (
    Deleted,
    Entry,
    Got,
    History,
    Outcome,
    ScanPage,
    Swapped,
    TransactionResult,
    Updated,
    WatchPosition,
    Written,
)
from .._attempts import Errand, Known, has_increments
from .._endpoints import Endpoints
from .._errors import ClientError, InvalidError, RequestId
from .._failures import Failure, frozen, read_failure
from .._fork import Process, leak, this_process
from .._levels import parse_ladder
from .._operations import Compare, Data, Delete, Get, Put, data, ttl_millis
from .._options import Options, Path_, check_keyspace, read_options
from .._proto import kv_pb2 as kv
from .._proto import watch_pb2 as wire_watch
from .._watching import Course
from . import _io
from ._leases import Lease, Lock
from ._liveness import Liveness
from ._watch import Watch

# The token with which a session begins: nothing seen yet.
SESSION_BEGIN = b"\0"
# If the timeout has room for this many attempts, a frozen endpoint is left to the attempt's own timeout.
# Monitoring needs a call that can be cancelled, which costs gRPC's blocking API a thread.
UNMONITORED_ATTEMPTS_MIN = 4


def connect(
    endpoints: str | Iterable[str] | None = None,
    *,
    keyspace: str | None = None,
    timeout: float | None = None,
    certs_dir: Path_ | None = None,
    user: str | None = None,
    ca: Path_ | None = None,
    cert: Path_ | None = None,
    key: Path_ | None = None,
    access_token: str | None = None,
) -> Client:
    """A client of a cluster. Connections are made when the first request needs them, so this succeeds while
    no server is up.

    endpoints: `HOST:PORT` of nodes, one text with commas between them or several. Any node takes any
        request, and several survive the loss of one. Else QUORATE_ENDPOINTS, or `127.0.0.1:7450`.
    keyspace: else QUORATE_KEYSPACE, or `default`.
    timeout: seconds that a request may take with all its retries, at most 3600. Else QUORATE_TIMEOUT, or 5.
    certs_dir: a folder with `ca.crt` and a user's certificate and key, for connections with TLS. Else
        QUORATE_CERTS_DIR. The files are read once, here.
    user: whose certificate, where the folder has several. Else QUORATE_USER.
    ca, cert, key: the same as single files.
    access_token: says who asks, instead of a certificate. Else QUORATE_ACCESS_TOKEN. Without TLS it goes
        over the network as it is.

    Raises InvalidError.
    """
    options = read_options(
        endpoints,
        keyspace=keyspace,
        timeout=timeout,
        certs_dir=certs_dir,
        user=user,
        ca=ca,
        cert=cert,
        key=key,
        access_token=access_token,
    )
    return Client(Link(options), options.keyspace)


class Link:
    """The connections of a client, and what it has learned. All that is made from a client shares them.

    A forked process gets its own on first use: with the parent's client ID its writes would be taken for
    retries, and the parent's connections and locks are unusable in it.
    """

    def __init__(self, options: Options) -> None:
        self.options = options
        self._is_closed = False
        self._by_process: dict[Process, tuple[_io.Wires, Known]] = {}

    def __del__(self, this_process: Callable[[], Process] = this_process) -> None:
        # As a default argument the function outlives its module at interpreter exit.
        for process, state in self._by_process.items():
            if process != this_process():
                leak(state)

    @property
    def wires(self) -> _io.Wires:
        return self._state()[0]

    @property
    def known(self) -> Known:
        return self._state()[1]

    def _state(self) -> tuple[_io.Wires, Known]:
        process = this_process()
        state = self._by_process.get(process)
        if state is None:
            if self._is_closed:
                raise ClientError("the client is closed")
            # No lock: a fork could copy it while it is held. `setdefault` is atomic.
            state = _io.Wires(self.options), Known(Endpoints(self.options.endpoints))
            state = self._by_process.setdefault(process, state)
        return state

    async def close(self) -> None:
        """Closes the connections of this process."""
        self._is_closed = True
        if this_process() in self._by_process:
            await self.wires.close()

    async def run(self, request: Any, timeout: float | None, request_id: RequestId | None = None) -> Any:
        """Sends a request until it is answered, cannot succeed, or time is up."""
        errand = Errand(self.known, request, self.options.timeout if timeout is None else timeout, request_id)
        try:
            while True:
                try:
                    answer = await self._attempt(errand)
                except grpc.RpcError as error:
                    answer = read_failure(error)
                if not isinstance(answer, Failure):
                    errand.answered(answer)
                    return answer
                await _io.pause(errand.failed(answer))
        finally:
            errand.close()

    async def _attempt(self, errand: Errand) -> Any:
        """The response to one attempt, or a Failure if its endpoint is frozen. Raises grpc.RpcError."""
        wires, known = self._state()
        index, seconds = errand.begin()
        alternatives = errand.alternatives()
        is_safe_to_resend = not has_increments(errand.request)
        if not alternatives or (is_safe_to_resend and seconds * UNMONITORED_ATTEMPTS_MIN <= errand.left()):
            return await wires.call(index, errand.request, seconds)
        liveness = Liveness(wires, known.endpoints, index, alternatives, errand.left())
        if not is_safe_to_resend:
            if not await liveness.check(seconds):
                return frozen(is_sent=False)
            return await wires.call(index, errand.request, max(0.001, min(seconds, errand.left())))
        response = wires.start(index, errand.request, seconds)
        try:
            if await liveness.freezes_before(response, seconds):
                return frozen(is_sent=True)
            return await _io.result(response)
        finally:
            response.cancel()


class Operations:
    """What a client and a session have in common. See Client for what all of it takes and raises."""

    _level_of_reads: str | None = None
    _token = b""

    def __init__(self, link: Link, keyspace: str) -> None:
        self._link = link
        self._keyspace = keyspace

    @property
    def keyspace_name(self) -> str:
        """The keyspace that requests go to."""
        return self._keyspace

    async def get(
        self,
        key: Data,
        *,
        level: str | None = None,
        at: int | None = None,
        fence: bool = False,
        best_available: bool = False,
        timeout: float | None = None,
    ) -> Got:
        """Reads a key. The answer is false if there is no such key.

        at: read as of this revision.
        fence: linearizable reads also see each eventual write that a majority had acknowledged before.
        best_available: of a session that cannot be shown all that it has seen: the best there is, instead
            of an error. The receipt says what is missing.
        """
        name = data(key, "key")
        request = kv.GetRequest(
            keyspace=self._keyspace,
            key=name,
            at_revision=at or 0,
            consistency=self._consistency(level or self._level_of_reads, fence, best_available),
        )
        return answers.got(name, await self._run(request, timeout))

    async def put(
        self,
        key: Data,
        value: Data,
        *,
        level: str | None = None,
        ttl: float | None = None,
        lease: Lease | int | None = None,
        context: bytes | None = None,
        fence: bool = False,
        timeout: float | None = None,
        request_id: RequestId | None = None,
    ) -> Written:
        """Writes a key.

        ttl: seconds after which the key goes. None: the keyspace's default.
        lease: the key goes with this lease.
        context: what the write replaces, from the receipt of a get. None: what the server sees; empty:
            nothing, so that the value stands beside what is there.
        request_id: the `request` of an earlier error. The write is then applied once over all attempts.
        """
        request = kv.PutRequest(
            keyspace=self._keyspace,
            key=data(key, "key"),
            value=data(value),
            ttl_ms=ttl_millis(ttl),
            lease=_lease_id(lease),
            context=context,
            consistency=self._consistency(level, fence),
        )
        answer: kv.PutResponse = await self._run(request, timeout, request_id)
        return Written(answer.revision, answer.dot, answers.receipt(answer.receipt))

    async def delete(
        self,
        key: Data,
        *,
        level: str | None = None,
        if_revision: int | None = None,
        context: bytes | None = None,
        fence: bool = False,
        timeout: float | None = None,
        request_id: RequestId | None = None,
    ) -> Deleted:
        """Removes a key. Removing what is not there succeeds.

        if_revision: only if the key has this revision; else ServerError with the reason `COMPARE_FAILED`.
        context, request_id: as with `put`.
        """
        request = kv.DeleteRequest(
            keyspace=self._keyspace,
            key=data(key, "key"),
            if_revision=if_revision or 0,
            context=context,
            consistency=self._consistency(level, fence),
        )
        answer: kv.DeleteResponse = await self._run(request, timeout, request_id)
        return Deleted(answer.deleted, answer.revision, answers.receipt(answer.receipt))

    async def delete_prefix(
        self, prefix: Data, *, level: str | None = None, timeout: float | None = None
    ) -> int:
        """Removes all keys that start with `prefix`, in steps that have the timeout each. Returns how many
        there were. Keys that are written meanwhile may stay."""
        deleted, page_token = 0, b""
        while True:
            request = kv.DeleteRequest(
                keyspace=self._keyspace,
                key=data(prefix, "prefix"),
                prefix=True,
                page_token=page_token,
                consistency=self._consistency(level),
            )
            answer: kv.DeleteResponse = await self._run(request, timeout)
            deleted, page_token = deleted + answer.deleted, answer.next_page_token
            if not page_token:
                return deleted

    def scan(
        self,
        prefix: Data = b"",
        *,
        start: Data = b"",
        end: Data = b"",
        limit: int | None = None,
        reverse: bool = False,
        keys_only: bool = False,
        level: str | None = None,
        at: int | None = None,
        timeout: float | None = None,
    ) -> Scan:
        """The entries of all keys that start with `prefix`, or from `start` up to `end` without it, in the
        order of keys. Pages are read as they are needed and have the timeout each; all show one moment.

        limit: at most so many entries.
        reverse: the last key first.
        keys_only: leave the values away.
        at: as of this revision.
        """
        if limit is not None and limit < 0:
            raise InvalidError("limit", f"{limit}; allowed: 0 and more")
        request = kv.ScanRequest(
            keyspace=self._keyspace,
            prefix=data(prefix, "prefix"),
            start=data(start, "start"),
            end=data(end, "end"),
            reverse=reverse,
            keys_only=keys_only,
            # 0 asks for a full page; past 32 bits the pages end first.
            limit=min(limit or 0, 2**32 - 1),
            at_revision=at or 0,
        )
        level = level or self._level_of_reads
        self._consistency(level)  # What is wrong with it is said now, not at the first page.
        return Scan(self, request, limit, level, timeout)

    async def cas(
        self,
        key: Data,
        value: Data,
        *,
        expect: Data | None = None,
        revision: int | None = None,
        absent: bool = False,
        level: str | None = None,
        ttl: float | None = None,
        lease: Lease | int | None = None,
        fence: bool = False,
        timeout: float | None = None,
        request_id: RequestId | None = None,
    ) -> Swapped:
        """Writes a key if it has the value `expect`, or this revision, or is absent: name one of them. The
        answer is false if it was not so, and has what is there.

        ttl, lease, request_id: as with `put`.
        """
        request = kv.CompareAndSetRequest(
            keyspace=self._keyspace,
            key=data(key, "key"),
            value=data(value),
            expect=operations.expect(value=expect, revision=revision, absent=absent),
            ttl_ms=ttl_millis(ttl),
            lease=_lease_id(lease),
            consistency=self._consistency(level, fence),
        )
        answer: kv.CompareAndSetResponse = await self._run(request, timeout, request_id)
        current = answers.entry(answer.current) if answer.HasField("current") else None
        return Swapped(answer.succeeded, answer.revision, current, answers.receipt(answer.receipt))

    async def transaction(
        self,
        compare: Iterable[Compare] = (),
        then: Iterable[Put | Delete | Get] = (),
        otherwise: Iterable[Put | Delete | Get] = (),
        *,
        level: str | None = None,
        timeout: float | None = None,
        request_id: RequestId | None = None,
    ) -> TransactionResult:
        """Runs `then` if all conditions hold, else `otherwise`, in one step. The answer is true if they
        held. Without conditions it is a write of several keys at once."""
        request = kv.TxnRequest(
            keyspace=self._keyspace,
            compare=map(operations.compare, compare),
            then=map(operations.operation, then),
            otherwise=map(operations.operation, otherwise),
            consistency=self._consistency(level),
        )
        return answers.transaction_result(await self._run(request, timeout, request_id))

    async def history(
        self,
        key: Data,
        *,
        limit: int | None = None,
        level: str | None = None,
        timeout: float | None = None,
    ) -> History:
        """The versions of a key, the newest first, as far as the keyspace keeps them.

        limit: at most so many.
        """
        request = kv.HistoryRequest(
            keyspace=self._keyspace,
            key=data(key, "key"),
            limit=limit or 0,
            consistency=self._consistency(level or self._level_of_reads),
        )
        return answers.history(await self._run(request, timeout))

    async def read_modify_write(
        self,
        key: Data,
        merge: Callable[[list[bytes]], Data],
        *,
        level: str = "eventual:quorum",
        timeout: float | None = None,
    ) -> Written:
        """Reads all values of a key, and puts in their place what `merge` makes of them: none if there is no
        such key, several where writes were concurrent. What is written meanwhile is not lost, but stays
        beside the new value for the next merge. Of eventual levels; else `cas` does it."""
        read_level = level.replace(",strict", "").replace(",memory", "")
        got = await self.get(key, level=read_level, timeout=timeout)
        if not (got.receipt.level or "").startswith("eventual"):
            raise InvalidError("level", "merging is done at eventual levels; else use cas")
        values = [] if got.value is None else [got.value, *(it.value for it in got.siblings)]
        return await self.put(key, merge(values), context=got.receipt.context, level=level, timeout=timeout)

    async def increment(
        self, key: Data, amount: int = 1, *, level: str | None = None, timeout: float | None = None
    ) -> int:
        """Adds to a counter, in a keyspace of counters, and returns the sum. Below zero it subtracts.

        An increment that may have arrived is never sent again: it ends with the effect `unknown`.
        """
        updated = await self._update(key, kv.Change(increment=amount), level, timeout)
        return updated.typed if isinstance(updated.typed, int) else 0

    async def set_add(
        self, key: Data, *elements: Data, level: str | None = None, timeout: float | None = None
    ) -> Updated:
        """Adds elements to a set, in a keyspace of sets."""
        change = kv.Change(add=kv.Change.Elements(elements=map(data, elements)))
        return await self._update(key, change, level, timeout)

    async def set_remove(
        self, key: Data, *elements: Data, level: str | None = None, timeout: float | None = None
    ) -> Updated:
        """Removes elements from a set, as far as the server has seen them: an addition that is on its way
        stays."""
        change = kv.Change(remove=kv.Change.Elements(elements=map(data, elements)))
        return await self._update(key, change, level, timeout)

    async def map_put(
        self,
        key: Data,
        field: Data,
        value: Data,
        *,
        level: str | None = None,
        timeout: float | None = None,
    ) -> Updated:
        """Puts a value into a field of a map, in a keyspace of maps."""
        return await self._update(key, _field(field, kv.Change(put=data(value))), level, timeout)

    async def map_remove(
        self, key: Data, field: Data, *, level: str | None = None, timeout: float | None = None
    ) -> Updated:
        """Removes a field of a map."""
        return await self._update(key, _field(field, kv.Change(delete=True)), level, timeout)

    async def _update(
        self, key: Data, change: kv.Change, level: str | None, timeout: float | None
    ) -> Updated:
        request = kv.UpdateRequest(
            keyspace=self._keyspace,
            key=data(key, "key"),
            change=change,
            consistency=self._consistency(level),
        )
        answer: kv.UpdateResponse = await self._run(request, timeout)
        return Updated(answers.typed(answer.typed), answers.receipt(answer.receipt))

    def _consistency(
        self, level: str | None, fence: bool = False, best_available: bool = False
    ) -> kv.Consistency | None:
        if level is None and not self._token and not fence:
            return None
        return kv.Consistency(
            rungs=[] if level is None else parse_ladder(level),
            session_token=self._token,
            fence=fence,
            best_available=best_available,
        )

    async def _run(self, request: Any, timeout: float | None, request_id: RequestId | None = None) -> Any:
        return await self._link.run(request, timeout, request_id)


class Client(Operations):
    """A connection to a cluster, and a keyspace in it. Made by `quorate.aio.connect`; closed by `close`, or
    at the end of its `async with`. It can be shared: requests do not wait for each other. After a fork,
    the child can use it too, with its own connections and client ID.

    Keys and values are `str`, which goes as UTF-8, or `bytes`. Answers have bytes, and `text`. Requests take

    level: the consistency of this one, as `stale` or `linearizable@200ms > eventual:one`. None: the
        keyspace's default, which is `linearizable`, and `eventual:quorum` in eventual keyspaces. The answer's
        `receipt` says what was delivered.
    timeout: seconds that it may take with all its retries. None: the client's.

    and raise ClientError, whose `effect` says what became of the write.
    """

    _owns_link = True

    async def __aenter__(self) -> Client:
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Closes the connections, also those of the sessions and keyspaces that it has made."""
        if self._owns_link:
            await self._link.close()

    def keyspace(self, name: str) -> Client:
        """The same client in another keyspace. It needs no closing."""
        other = Client(self._link, check_keyspace(name))
        other._owns_link = False
        return other

    def session(self, token: bytes = SESSION_BEGIN) -> Session:
        """A session: it reads what it has written and read, or newer.

        token: the `token` of an earlier one, which it takes up.
        """
        return Session(self._link, self._keyspace, token)

    def watch(
        self,
        prefix: Data = b"",
        *,
        key: Data = b"",
        start: Data = b"",
        end: Data = b"",
        from_revision: int | None = None,
        positions: Iterable[WatchPosition] = (),
        puts: bool = True,
        deletes: bool = True,
        previous: bool = False,
        tentative: bool = False,
    ) -> _io.Watching[Watch]:
        """Watches all keys that start with `prefix`, or one `key`, or those from `start` up to `end`. Once it
        has begun, all that is acknowledged from then on is told.

        from_revision: also tell what has happened since then, as far as the keyspace keeps its history.
        positions: go on where an earlier watch of the same keys had come to.
        puts, deletes: False leaves them out.
        previous: with each event what it has replaced.
        tentative: also tell of eventual writes as they become visible, before they are committed. They come
            at best: none from before the watch began or while it was away, and not all if there are many. In
            eventual keyspaces, which commit nothing, there are no others.
        """
        request = wire_watch.WatchRequest(
            keyspace=self._keyspace,
            prefix=data(prefix, "prefix"),
            key=data(key, "key"),
            start=data(start, "start"),
            end=data(end, "end"),
            from_revision=from_revision or 0,
            no_puts=not puts,
            no_deletes=not deletes,
            previous=previous,
            tentative=tentative,
        )
        return _io.watching(self._watch(request, positions))

    async def _watch(self, request: wire_watch.WatchRequest, positions: Iterable[WatchPosition]) -> Watch:
        watch = Watch(self._link, Course(self._link.known, request, positions))
        try:
            await watch._begin(self._link.options.timeout)
        except BaseException:
            await watch.close()
            raise
        return watch

    async def outcome(self, handle: str, *, timeout: float | None = None) -> Outcome:
        """What became of a write whose answer was lost, by the `handle` of its error. If it was not applied,
        its name is closed, so that it never will be."""
        return answers.outcome(await self._run(kv.OutcomeRequest(handle=handle), timeout))

    def lease(self, ttl: float) -> _io.Opening[Lease]:
        """A lease that is kept alive until the end of its `async with`, or until `revoke`. The keys that were
        put with it then go at once; if this program ends without a word, after `ttl` seconds."""
        return _io.opening(self._lease(ttl))

    async def _lease(self, ttl: float) -> Lease:
        return await Lease._grant(self, ttl)

    def lock(
        self, name: Data, value: Data = b"", *, ttl: float = 10.0, wait: float | None = None
    ) -> _io.Opening[Lock]:
        """Takes a lock, and gives it back at the end of its `async with`, or with `unlock`. The lock is the
        key `name`; `value` says who holds it, for whoever reads that key.

        ttl: seconds after which others may have it if this program ends without a word.
        wait: seconds to wait for others, at most. None: for ever.

        Raises LockTakenError if others held it for all that time.
        """
        return _io.opening(self._lock(data(name, "name"), data(value), ttl, wait))

    async def _lock(self, name: bytes, value: bytes, ttl: float, wait: float | None) -> Lock:
        return await Lock._take(self, name, value, ttl, wait)


class Session(Operations):
    """A client that remembers what it has read and written: each request sees at least that, through any
    node. Made by `Client.session`.

    Reads have the level `session` if they name none. Its requests follow each other: one that is begun
    before another has ended may not see what that one does.
    """

    _level_of_reads = "session"

    def __init__(self, link: Link, keyspace: str, token: bytes) -> None:
        super().__init__(link, keyspace)
        self._token = token

    async def __aenter__(self) -> Session:
        return self

    async def __aexit__(self, *exception: object) -> None:
        pass

    @property
    def token(self) -> bytes:
        """What this session has seen. Another one goes on with it, also in another process."""
        return self._token

    async def _run(self, request: Any, timeout: float | None, request_id: RequestId | None = None) -> Any:
        answer = await super()._run(request, timeout, request_id)
        self._token = answer.receipt.session_token or self._token
        return answer


class Scan:
    """The entries of a scan, one by one; `pages` has them with their receipts."""

    def __init__(
        self,
        operations: Operations,
        request: kv.ScanRequest,
        limit: int | None,
        level: str | None,
        timeout: float | None,
    ) -> None:
        self._operations = operations
        self._request = request
        self._limit = limit
        self._level = level
        self._timeout = timeout

    async def __aiter__(self) -> AsyncIterator[Entry]:
        async for page in self.pages():
            for entry in page.entries:
                yield entry

    async def pages(self) -> AsyncIterator[ScanPage]:
        """Page by page, each read when it is asked for."""
        left, page_token = self._limit, b""
        while left is None or left > 0:
            request = kv.ScanRequest()
            request.CopyFrom(self._request)
            request.page_token = page_token
            consistency = self._operations._consistency(self._level)
            if consistency is not None:
                request.consistency.CopyFrom(consistency)
            answer: kv.ScanResponse = await self._operations._run(request, self._timeout)
            entries = tuple(map(answers.entry, answer.entries))[:left]
            yield ScanPage(entries, answer.at_revision, answers.receipt(answer.receipt))
            left, page_token = None if left is None else left - len(entries), answer.next_page_token
            if not page_token:
                return


def _lease_id(lease: Lease | int | None) -> int:
    if isinstance(lease, Lease):
        return lease.id
    return lease or 0


def _field(name: Data, change: kv.Change) -> kv.Change:
    field = kv.Change.Field(name=data(name, "field"), change=change)
    return kv.Change(fields=kv.Change.Fields(fields=[field]))


__all__ = ["Client", "ClientError", "Scan", "Session", "connect"]
