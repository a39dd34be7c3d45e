"""The client API. Endpoint selection and retries are in `_attempts`."""

from __future__ import annotations

import builtins
import os
import time
from collections.abc import AsyncIterator, Iterable, Sequence
from typing import Any, Callable

from .. import _operations as operations
from .. import _responses as responses
from .._backoff import RETRY_SECONDS_MIN, backoff, jittered
from .._changes import Change
from .._config_copy import ConfigCopy
from .._config_layers import Layers
from .._config_state import ConfigValues, normalize_prefix
from .._errors import ClientError, InvalidError, RequestId, ServerError
from .._levels import drop_write_settings, sessionless
from .._merging import merged_write
from .._operations import Compare, Data, Delete, Get, Put, data, ttl_millis
from .._options import Path_, check_keyspace, read_options
from .._proto import kv_pb2 as kv
from .._proto import watch_pb2 as wire_watch
from .._responses import (
    Deleted,
    Got,
    History,
    Listed,
    Outcome,
    Swapped,
    Touched,
    TransactionResult,
    Updated,
    WatchPosition,
    Written,
)
from .._siblings import Conditional, refuse_siblings, replaced_versions
from .._terms import Match, spans
from .._watch_state import WatchState
from . import _io
from ._config import LiveConfig
from ._elections import Election
from ._leases import Lease, Lock
from ._link import Link
from ._scan import Scan
from ._watch import Watch

# The token of a new session that has not seen anything yet.
NEW_SESSION_TOKEN = b"\0"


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
    access_token_file: Path_ | None = None,
    context: str | None = None,
) -> Client:
    """Creates a client. Connections are opened lazily, so this succeeds even if no server is running.

    endpoints: `HOST:PORT` addresses of nodes, as an iterable or a comma-separated string. Any node accepts
        any request; list several for failover. Defaults to QUORATE_ENDPOINTS, then `127.0.0.1:7450`.
    keyspace: defaults to QUORATE_KEYSPACE, then `default`.
    timeout: the request timeout in seconds, including retries, at most 3600. Defaults to QUORATE_TIMEOUT,
        then 5.
    certs_dir: a directory with `ca.crt` and a user's certificate and key, which enables TLS. Defaults to
        QUORATE_CERTS_DIR. Replaced files take effect within a second.
    user: selects a certificate if the directory has several. Defaults to QUORATE_USER.
    ca, cert, key: paths of individual files, as an alternative to `certs_dir`.
    access_token: authenticates the client instead of a certificate. Defaults to QUORATE_ACCESS_TOKEN. Without
        TLS it is sent in plaintext.
    access_token_file: a file with the token, which overrides `access_token`. It may be replaced at any time.
    context: the name of a context saved by `quorate login`, which supplies the endpoints and credentials that
        are not set otherwise. Defaults to QUORATE_CONTEXT, then to the current context unless endpoints or
        certificates are set.

    Raises InvalidError if an argument is invalid.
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
        access_token_file=access_token_file,
        context=context,
    )
    return Client(Link(options), options.keyspace)


class Operations:
    """Operations shared by Client and Session. See Client for common arguments and errors."""

    _read_level: str | None = None
    _token = b""

    def __init__(self, link: Link, keyspace: str) -> None:
        self._link = link
        self._keyspace = keyspace

    @property
    def keyspace_name(self) -> str:
        """The keyspace that requests are sent to."""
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
        """Reads a key. The result is falsy if the key does not exist.

        at: read at this revision.
        fence: make a linearizable read also see all eventual writes already acknowledged by a majority.
        best_available: if the session guarantee cannot be met, return the best available data instead of an
            error. The receipt reports what is missing.
        """
        name = data(key, "key")
        request = kv.GetRequest(
            keyspace=self._keyspace,
            key=name,
            at_revision=at or 0,
            consistency=self._consistency(level or self._read_level, fence, best_available),
        )
        response: kv.GetResponse = await self._run(request, timeout)
        self._link.single_values.record(self._keyspace, name, response)
        return responses.got(name, response)

    async def put(
        self,
        key: Data,
        value: Data,
        *,
        level: str | None = None,
        ttl: float | None = None,
        keep_ttl: bool = False,
        lease: Lease | int | None = None,
        context: bytes | None = None,
        fence: bool = False,
        timeout: float | None = None,
        request_id: RequestId | None = None,
    ) -> Written:
        """Writes a key.

        ttl: the time to live in seconds. Defaults to the keyspace's TTL.
        keep_ttl: an existing key keeps its expiry, and its lease unless `lease` is set. `ttl` then applies
            only to a new key, which needs a TTL or a lease (`KEY_NOT_FOUND`). Linearizable only.
        lease: attach the key to this lease, so that it is deleted when the lease ends.
        context: the causal context from the receipt of a get, which selects the values to replace. At every
            level, the others remain as siblings, so an empty context replaces nothing. None replaces the
            values that the write's level sees. Strong keyspaces refuse a context: use `cas`.
        request_id: the `request` of an earlier error, to retry that write and apply it at most once.
        """
        request = kv.PutRequest(
            keyspace=self._keyspace,
            key=data(key, "key"),
            value=data(value),
            ttl_ms=ttl_millis(ttl),
            keep_ttl=keep_ttl,
            lease=_lease_id(lease),
            context=context,
            consistency=self._consistency(level, fence),
        )
        response: kv.PutResponse = await self._run(request, timeout, request_id)
        return Written(response.revision, response.dot, responses.receipt(response.receipt))

    async def touch(
        self,
        key: Data,
        ttl: float | None = None,
        *,
        level: str | None = None,
        fence: bool = False,
        timeout: float | None = None,
        request_id: RequestId | None = None,
    ) -> Touched:
        """Gives a key a new TTL, and keeps its values. The result is falsy if the key does not exist.

        Linearizable only, so it requires a strong or mixed keyspace.

        ttl: the time to live in seconds, from now. Defaults to the keyspace's TTL, which must then exist.
        request_id: see `put`.
        """
        request = kv.TouchRequest(
            keyspace=self._keyspace,
            key=data(key, "key"),
            ttl_ms=ttl_millis(ttl),
            consistency=self._consistency(level, fence),
        )
        response: kv.TouchResponse = await self._run(request, timeout, request_id)
        return Touched(response.found, response.revision, responses.receipt(response.receipt))

    async def delete(
        self,
        key: Data,
        *,
        level: str | None = None,
        if_revision: int | None = None,
        replace_siblings: bool = False,
        context: bytes | None = None,
        fence: bool = False,
        timeout: float | None = None,
        request_id: RequestId | None = None,
    ) -> Deleted:
        """Deletes a key. Deleting a key that does not exist succeeds.

        if_revision: delete only if the key has this revision, otherwise raise ServerError with the reason
            `COMPARE_FAILED`.
        replace_siblings: see `cas`.
        context, request_id: see `put`.
        """
        request = kv.DeleteRequest(
            keyspace=self._keyspace,
            key=data(key, "key"),
            if_revision=if_revision or 0,
            context=context,
            consistency=self._consistency(level, fence),
        )
        if not (replace_siblings or request_id):
            timeout = await self._refuse_siblings(request, timeout)
        response: kv.DeleteResponse = await self._run(request, timeout, request_id)
        return Deleted(response.deleted, response.revision, responses.receipt(response.receipt))

    async def delete_prefix(
        self, prefix: Data, *, level: str | None = None, timeout: float | None = None
    ) -> int:
        """Deletes all keys that start with `prefix` and returns their number.

        Keys are deleted in batches, and the timeout applies to each batch. Keys written concurrently may
        remain.
        """
        deleted, page_token = 0, b""
        while True:
            request = kv.DeleteRequest(
                keyspace=self._keyspace,
                key=data(prefix, "prefix"),
                prefix=True,
                page_token=page_token,
                consistency=self._consistency(level),
            )
            response: kv.DeleteResponse = await self._run(request, timeout)
            deleted, page_token = deleted + response.deleted, response.next_page_token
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
        """Iterates in key order over the keys that start with `prefix`, or from `start` to `end` (exclusive).

        Pages are fetched lazily from one snapshot, and the timeout applies to each page.

        limit: the maximum number of entries.
        reverse: iterate in descending order.
        keys_only: omit the values.
        at: read at this revision.
        """
        request = kv.ScanRequest(
            keyspace=self._keyspace,
            prefix=data(prefix, "prefix"),
            start=data(start, "start"),
            end=data(end, "end"),
            reverse=reverse,
            keys_only=keys_only,
            at_revision=at or 0,
        )
        return Scan(self, request, limit, level or self._read_level, timeout)

    def list(
        self,
        prefix: Data = b"",
        delimiter: Data = "/",
        *,
        keys_only: bool = False,
        level: str | None = None,
        at: int | None = None,
        timeout: float | None = None,
    ) -> AsyncIterator[Listed]:
        """Iterates in key order over one level below `prefix`: its keys, and one sub-prefix for all keys that
        continue up to the same `delimiter`, of 1 to 16 bytes. See `scan` for pages and the other arguments.
        """
        request = kv.ScanRequest(
            keyspace=self._keyspace,
            prefix=data(prefix, "prefix"),
            delimiter=data(delimiter, "delimiter"),
            keys_only=keys_only,
            at_revision=at or 0,
        )
        if not request.delimiter:
            raise InvalidError("delimiter", "empty; allowed: 1 to 16 bytes")
        return Scan(self, request, None, level or self._read_level, timeout)._listed()

    def query(
        self,
        index: str,
        match: Match,
        *,
        prefix: Data = b"",
        limit: int | None = None,
        keys_only: bool = False,
        level: str | None = None,
        at: int | None = None,
        timeout: float | None = None,
    ) -> Scan:
        """Iterates over the keys that a secondary index finds, ordered by term and then by key.

        match: a term, a `Span` of terms, or up to 64 of these. An empty list matches nothing.
        prefix, limit, keys_only, at: see `scan`.

        Raises ServerError with the reason `INDEX_NOT_FOUND` or `INDEX_BUILDING` if the index is not ready.
        """
        request = kv.QueryRequest(
            keyspace=self._keyspace,
            index=index,
            terms=spans(match),
            prefix=data(prefix, "prefix"),
            keys_only=keys_only,
            at_revision=at or 0,
        )
        # To the server, no terms would mean all terms.
        return Scan(self, request, limit if request.terms else 0, level or self._read_level, timeout)

    async def cas(
        self,
        key: Data,
        value: Data,
        *,
        expect: Data | None = None,
        revision: int | None = None,
        absent: bool = False,
        replace_siblings: bool = False,
        level: str | None = None,
        ttl: float | None = None,
        keep_ttl: bool = False,
        lease: Lease | int | None = None,
        fence: bool = False,
        timeout: float | None = None,
        request_id: RequestId | None = None,
    ) -> Swapped:
        """Writes a key if it has the value `expect`, has the given `revision`, or is `absent`.

        Set exactly one of the three. If the comparison fails, the result is falsy and has the current entry.

        replace_siblings: with a revision, replace all siblings of the key. Set it if `value` merges them.
            Otherwise the write raises ServerError with the reason `TOO_MANY_SIBLINGS` if there are any, and
            first reads the key, unless this client has just read that revision.
        ttl, keep_ttl, lease, request_id: see `put`.
        """
        request = kv.CompareAndSetRequest(
            keyspace=self._keyspace,
            key=data(key, "key"),
            value=data(value),
            expect=operations.expect(value=expect, revision=revision, absent=absent),
            ttl_ms=ttl_millis(ttl),
            keep_ttl=keep_ttl,
            lease=_lease_id(lease),
            consistency=self._consistency(level, fence),
        )
        if not (replace_siblings or request_id):
            timeout = await self._refuse_siblings(request, timeout)
        response: kv.CompareAndSetResponse = await self._run(request, timeout, request_id)
        current = responses.entry(response.current) if response.HasField("current") else None
        return Swapped(response.succeeded, response.revision, current, responses.receipt(response.receipt))

    async def transaction(
        self,
        compare: Iterable[Compare] = (),
        then: Iterable[Put | Delete | Get] = (),
        otherwise: Iterable[Put | Delete | Get] = (),
        *,
        replace_siblings: bool = False,
        level: str | None = None,
        timeout: float | None = None,
        request_id: RequestId | None = None,
    ) -> TransactionResult:
        """Atomically executes `then` if all conditions hold, and `otherwise` if not.

        The result is truthy if the conditions held. Without conditions, this is an atomic multi-key write.

        replace_siblings: as in `cas`, for the keys that are compared by revision and written by `then`.
        """
        request = kv.TxnRequest(
            keyspace=self._keyspace,
            compare=map(operations.compare, compare),
            then=map(operations.operation, then),
            otherwise=map(operations.operation, otherwise),
            consistency=self._consistency(level),
        )
        if not (replace_siblings or request_id):
            timeout = await self._refuse_siblings(request, timeout)
        return responses.transaction_result(request, await self._run(request, timeout, request_id))

    async def history(
        self,
        key: Data,
        *,
        limit: int | None = None,
        level: str | None = None,
        timeout: float | None = None,
    ) -> History:
        """Returns the retained versions of a key, newest first.

        limit: the maximum number of versions.
        """
        request = kv.HistoryRequest(
            keyspace=self._keyspace,
            key=data(key, "key"),
            # With its highest limit, the server returns all versions or an error, never a shorter page.
            limit=limit or 1000,
            consistency=self._consistency(level or self._read_level),
        )
        return responses.history(await self._run(request, timeout))

    async def read_modify_write(
        self,
        key: Data,
        merge: Callable[[builtins.list[bytes]], Data],
        *,
        level: str | None = None,
        ttl: float | None = None,
        timeout: float | None = None,
    ) -> Written:
        """Reads all values of a key and replaces them with the result of `merge`.

        `merge` receives an empty list if the key does not exist, and several values after concurrent writes.
        If it raises, nothing is written.

        At `linearizable`, the call is atomic: the write is a compare-and-set, and `merge` is called again
        after each conflict. When the timeout expires, this raises ServerError with the reason
        `COMPARE_FAILED`. At other levels and with ladders, a value written in the meantime is kept as a
        sibling for the next merge, and the read and the write each have the timeout.

        level: the level or ladder of both the read and the write. Defaults to the keyspace's, even in a
            session. The result keeps the key's lease, so an eventual level then fails with `FIELD_INVALID`.
        ttl: the time to live in seconds. By default, the result expires with the last of the merged values,
            and never if one of them is permanent. A new key gets the keyspace's TTL.
        """
        name, conflicts = data(key, "key"), 0
        left = self._link.options.timeout if timeout is None else timeout
        until = time.monotonic() + left
        while True:
            read = await self._read_for_merge(name, level, left)
            value = data(merge(list(responses.got(name, read).values)))
            write = merged_write(read, self._consistency(level), ttl)
            write.keyspace, write.key, write.value = self._keyspace, name, value
            if isinstance(write, kv.PutRequest):
                put: kv.PutResponse = await self._run(write, timeout)
                return Written(put.revision, put.dot, responses.receipt(put.receipt))
            try:
                swapped: kv.CompareAndSetResponse = await self._run(write, left)
                if swapped.succeeded:
                    return Written(swapped.revision, "", responses.receipt(swapped.receipt))
            except ServerError as error:
                # The lease has ended in another range, and its value is about to be removed.
                if error.reason != "LEASE_NOT_FOUND" or error.effect != "none":
                    raise
            delay, conflicts = jittered(backoff(conflicts)), conflicts + 1
            left = until - time.monotonic() - delay
            if left < RETRY_SECONDS_MIN:
                message = f"failed to merge {name!r} after {conflicts} conflicts; nothing was written"
                raise ServerError(message, code="FAILED_PRECONDITION", reason="COMPARE_FAILED")
            await _io.pause(delay)

    async def _read_for_merge(self, key: bytes, level: str | None, timeout: float) -> kv.GetResponse:
        consistency = self._consistency(level)
        request = kv.GetRequest(keyspace=self._keyspace, key=key, consistency=consistency, with_lease=True)
        for rung in request.consistency.rungs:
            drop_write_settings(rung)
        response: kv.GetResponse = await self._run(request, timeout)
        return response

    async def increment(
        self, key: Data, amount: int = 1, *, level: str | None = None, timeout: float | None = None
    ) -> int:
        """Adds `amount`, which may be negative, to a counter and returns the sum. Requires a counter
        keyspace.

        An increment that may have been received is never retried: it fails with the effect `unknown`.
        """
        updated = await self.update(key, Change.increment(amount), level=level, timeout=timeout)
        return updated.typed if isinstance(updated.typed, int) else 0

    async def set_add(
        self, key: Data, *elements: Data, level: str | None = None, timeout: float | None = None
    ) -> Updated:
        """Adds elements to a set. Requires a set keyspace."""
        return await self.update(key, Change.add(*elements), level=level, timeout=timeout)

    async def set_remove(
        self, key: Data, *elements: Data, level: str | None = None, timeout: float | None = None
    ) -> Updated:
        """Removes elements from a set. A concurrent addition that the server has not seen yet is kept."""
        return await self.update(key, Change.remove(*elements), level=level, timeout=timeout)

    async def map_put(
        self,
        key: Data,
        field: Data,
        value: Data,
        *,
        level: str | None = None,
        timeout: float | None = None,
    ) -> Updated:
        """Sets a field of a map. Requires a map keyspace."""
        change = Change.fields({data(field, "field"): Change.put(value)})
        return await self.update(key, change, level=level, timeout=timeout)

    async def map_remove(
        self, key: Data, field: Data, *, level: str | None = None, timeout: float | None = None
    ) -> Updated:
        """Removes a field of a map."""
        change = Change.fields({data(field, "field"): Change.delete()})
        return await self.update(key, change, level=level, timeout=timeout)

    async def update(
        self,
        key: Data,
        change: Change,
        *,
        ttl: float | None = None,
        context: bytes | None = None,
        level: str | None = None,
        timeout: float | None = None,
    ) -> Updated:
        """Applies any change to a counter, set or map. See `increment` for changes that contain one.

        ttl: the time to live of the parts that are added, in seconds. An existing counter keeps its expiry.
        context: see `put`.
        """
        request = kv.UpdateRequest(
            keyspace=self._keyspace,
            key=data(key, "key"),
            change=change._wire,
            ttl_ms=ttl_millis(ttl),
            context=context,
            consistency=self._consistency(level),
        )
        response: kv.UpdateResponse = await self._run(request, timeout)
        return Updated(responses.typed(response.typed), responses.receipt(response.receipt))

    async def _refuse_siblings(self, request: Conditional, timeout: float | None) -> float | None:
        """Raises if a write would replace siblings, and otherwise returns the rest of the timeout.

        A retried write must skip this: its first attempt has passed, and a failed read would hide its effect.
        """
        until = time.monotonic() + (self._link.options.timeout if timeout is None else timeout)
        for key, revision in replaced_versions(request):
            if self._link.single_values.contains(self._keyspace, key, revision):
                continue
            get = kv.GetRequest(keyspace=self._keyspace, key=key, consistency=sessionless(None))
            read: kv.GetResponse = await self._link.run(get, timeout)
            refuse_siblings(key, revision, read)
            timeout = max(until - time.monotonic(), 0.001)
            # Only a strong keyspace, which has no siblings, returns no context.
            if not read.receipt.context:
                break
        return timeout

    def _consistency(
        self, level: str | None, fence: bool = False, best_available: bool = False
    ) -> kv.Consistency:
        plain = sessionless(level)
        if not (self._token or fence or best_available):
            return plain
        return kv.Consistency(
            rungs=plain.rungs,
            session_token=self._token,
            no_session=not self._token,
            fence=fence,
            best_available=best_available,
        )

    async def _run(self, request: Any, timeout: float | None, request_id: RequestId | None = None) -> Any:
        return await self._link.run(request, timeout, request_id)


class Client(Operations):
    """A client for one keyspace of a cluster.

    Create it with `quorate.aio.connect`, and close it with `close` or `async with`. It is safe for concurrent
    use, and requests do not block each other. A forked child can keep using it, and gets its own connections
    and client ID.

    Keys and values are `bytes`, or `str`, which is encoded as UTF-8. Results contain bytes and have a `text`
    property. Requests accept these arguments:

    level: the consistency level or ladder, such as `stale` or `linearizable@200ms > eventual:one`. Defaults
        to the keyspace's level: `linearizable`, or `eventual:quorum` in eventual keyspaces. The result's
        `receipt` reports the level achieved.
    timeout: the timeout in seconds, including retries. Defaults to the client's timeout.

    Failed requests raise ClientError, whose `effect` reports whether a write was applied.
    """

    _owns_link = True

    async def __aenter__(self) -> Client:
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Closes the connections, which are shared with this client's sessions and keyspace clients."""
        if self._owns_link:
            await self._link.close()

    def keyspace(self, name: str) -> Client:
        """Returns a client for another keyspace that shares this one's connections. It need not be closed."""
        other = Client(self._link, check_keyspace(name))
        other._owns_link = False
        return other

    def session(self, token: bytes = NEW_SESSION_TOKEN) -> Session:
        """Starts a session, which guarantees read-your-writes and monotonic reads.

        token: the `token` of an earlier session to resume.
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
        per_range: bool = False,
    ) -> _io.Watching[Watch]:
        """Watches the keys that start with `prefix`, a single `key`, or the keys from `start` to `end`.

        Every write acknowledged after the watch has started is delivered.

        from_revision: also deliver past events from this revision on, within the keyspace's retained history.
        positions: resume from the positions of an earlier watch on the same keys.
        puts, deletes: set to False to filter out these events.
        previous: include the previous entry in each event.
        tentative: also deliver eventual writes when they become visible, before they are committed. Delivery
            is best effort: it omits writes from before the watch started or while it was disconnected, and
            may drop events under load. Eventual keyspaces commit nothing, so they have only tentative events.
        per_range: order events only within each range, so that no range waits for another. A transaction may
            then arrive in parts. Resume with `positions`, not with `from_revision`. `tentative` implies it.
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
            per_range=per_range,
        )
        return _io.watching(self._watch(request, positions))

    async def _watch(self, request: wire_watch.WatchRequest, positions: Iterable[WatchPosition]) -> Watch:
        watch = Watch(self._link, WatchState(self._link.shared, request, positions))
        try:
            await watch._begin(self._link.options.timeout)
        except BaseException:
            await watch.close()
            raise
        return watch

    async def outcome(self, handle: str, *, timeout: float | None = None) -> Outcome:
        """Looks up the outcome of a write whose response was lost, given the `handle` of its error.

        If the write was not applied, its request ID is closed so that it never will be.
        """
        return responses.outcome(await self._run(kv.OutcomeRequest(handle=handle), timeout))

    def lease(self, ttl: float) -> _io.Opening[Lease]:
        """Grants a lease, and keeps it alive until `revoke` or the end of its `async with` block.

        Attached keys are deleted immediately on revocation, or after `ttl` seconds if this process dies.
        """
        return _io.opening(self._lease(ttl))

    async def _lease(self, ttl: float) -> Lease:
        return await Lease._grant(self, ttl)

    def lock(
        self, name: Data, value: Data = b"", *, ttl: float = 10.0, wait: float | None = None
    ) -> _io.Opening[Lock]:
        """Acquires a lock, and holds it until `unlock` or the end of its `async with` block.

        The lock is stored in the key `name`. `value` identifies the holder to readers of that key.

        ttl: the time in seconds after which the lock is released if this process dies.
        wait: the maximum time to wait for the lock, in seconds. None waits indefinitely.

        The wait continues while the cluster is unavailable, and replaces its lease if that ends. If it times
        out, this raises LockTakenError, or the last error if the cluster is unavailable.
        """
        return _io.opening(self._lock(data(name, "name"), data(value), ttl, wait))

    async def _lock(self, name: bytes, value: bytes, ttl: float, wait: float | None) -> Lock:
        return await Lock._acquire(self, name, value, ttl, wait)

    def election(self, name: Data) -> Election:
        """Returns the election stored in the key `name`. Candidates of `quorate elect` take part too."""
        return Election(self, data(name, "name"))

    def live_config(
        self,
        prefix: Data,
        on_change: Callable[[ConfigValues], object] | None = None,
        *,
        layers: Sequence[str] = (),
        cache_dir: Path_ | None = None,
        cache_max_age: float = 86_400.0,
    ) -> _io.Opening[LiveConfig]:
        """Reads the configuration under `prefix`, at most 64 MiB, and keeps it current until it is closed.
        The process reports its version and health, and takes part in staged rollouts.

        on_change: called with the first version before this returns, and then with each new one. If it
            raises, the previous values stay, the instance is unhealthy, and the call is retried within 4 s.
        layers: sub-prefixes to merge, such as `["base", "env/prod"]`. Each name takes its value from the last
            layer that has it.
        cache_dir: the directory of the last-known-good copy, which is used at startup if the cluster has no
            values that work. Defaults to QUORATE_CACHE, then to no copy. It holds secrets in plaintext.
        cache_max_age: the maximum age of a usable copy, in seconds.

        Raises ClientError if there are no values to start with, or the exception of the first `on_change`.
        """
        if not cache_max_age > 0:
            raise InvalidError("cache_max_age", f"{cache_max_age} s; allowed: more than 0")
        name = normalize_prefix(data(prefix, "prefix"))
        cache_dir = cache_dir or os.environ.get("QUORATE_CACHE")
        endpoints = self._link.options.endpoints
        saved = ConfigCopy(cache_dir, cache_max_age, endpoints, self._keyspace, name) if cache_dir else None
        return _io.opening(LiveConfig(self, name, Layers(layers), on_change, saved)._open())


class Session(Operations):
    """A client whose requests see all of its earlier reads and writes, on any node. See `Client.session`.

    Reads default to the level `session`. The guarantee applies to sequential requests: concurrent requests
    may not see each other's effects.
    """

    _read_level = "session"

    def __init__(self, link: Link, keyspace: str, token: bytes) -> None:
        super().__init__(link, keyspace)
        self._token = token

    async def __aenter__(self) -> Session:
        return self

    async def __aexit__(self, *exception: object) -> None:
        pass

    @property
    def token(self) -> bytes:
        """The session token. Pass it to `Client.session` to resume the session, even in another process."""
        return self._token

    async def _run(self, request: Any, timeout: float | None, request_id: RequestId | None = None) -> Any:
        response = await super()._run(request, timeout, request_id)
        self._token = response.receipt.session_token or self._token
        return response


def _lease_id(lease: Lease | int | None) -> int:
    if isinstance(lease, Lease):
        return lease.id
    return lease or 0


__all__ = ["Client", "ClientError", "Scan", "Session", "connect"]
