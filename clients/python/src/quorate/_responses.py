"""Response types, and their conversion from protobuf messages."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta, timezone
from typing import Union

from ._errors import ClientError, Effect, Fate
from ._levels import level_text
from ._proto import kv_pb2 as kv
from ._proto import watch_pb2 as wire_watch

__all__ = [
    "Deleted",
    "Entry",
    "FieldValue",
    "Got",
    "History",
    "Listed",
    "Outcome",
    "Receipt",
    "ScanPage",
    "Touched",
    "TransactionResult",
    "Updated",
    "Version",
    "WatchEvent",
    "WatchPosition",
    "Written",
]


@dataclass(frozen=True)
class Receipt:
    """Describes how a request was served, including the consistency level achieved."""

    level: str | None
    """The level achieved, such as `linearizable`, or None if this client version does not recognize it."""
    rung: int
    """The zero-based index of that level in the ladder."""
    node: int
    """The ID of the node that served the request."""
    role: str
    """The role of that node for this request, such as `leader`, or `stand_in` for a fallback node."""
    range: int
    """The ID of the range that served the request."""
    replicas: tuple[int, ...]
    """The nodes known to have participated."""
    stand_ins: tuple[int, ...]
    """Fallback nodes that participated in place of replicas."""
    revision: int
    """The revision of the write, or of the state that was read."""
    staleness_ms: int | None
    """An upper bound on the age of the data in milliseconds, or None if no bound is known."""
    tentative: bool
    """Whether there are values that have not been committed to the log yet."""
    siblings: int
    """The number of concurrent values in addition to the first."""
    replaced_unseen: int
    """For a put in a session and without a context, the number of committed values that it replaced although
    the session had not seen them. Otherwise 0.
    """
    replayed: bool
    """Whether this is the stored result of an earlier attempt of the same request."""
    failed: tuple[str, ...]
    """The reason why each earlier level of the ladder failed."""
    session_missing: str
    """With `best_available`, describes what the session has seen that the response may lack. Empty if nothing
    is missing.
    """
    total_us: int
    """The latency measured by the serving node, in microseconds."""
    context: bytes = field(repr=False)
    """The key's causal context, in mixed and eventual keyspaces. A write that passes it replaces exactly the
    values that were seen. After a put or delete, it covers that write and its context, but no sibling.
    """
    session_token: bytes = field(repr=False)
    """The session token, or empty if the request had none. Sessions track it automatically."""
    region: str = ""
    """The region of the serving node, or empty if it has none."""
    distance_us: int = 0
    """The round-trip time from the contacted node to that region in microseconds, or 0 within one region."""
    by_lease: bool = False
    """Whether a linearizable read was served under the leader's lease, which relies on clocks."""
    fallback: str = ""
    """Why an eventual request may not behave as on one copy: `primaries`, `leader` or `retry`."""


@dataclass(frozen=True)
class Entry:
    """A key and its value."""

    key: bytes
    value: bytes
    """Empty if only keys were requested, and for a set or map."""
    revision: int
    """The revision of the write that set this value, in microseconds since the Unix epoch."""
    expires_at: datetime | None = None
    """The time after which the key may be deleted, or None if it does not expire."""
    dot: str = ""
    """The dot (unique ID) of an eventual write, or empty for a committed value."""
    siblings: int = 0
    """The number of other concurrent values. Use a get to read them. 0 in a watch event, which lists them."""
    typed: Typed = field(default=None, hash=False)
    """The state of a counter, set or map. None if only keys were requested."""

    @property
    def text(self) -> str:
        """The value as text. Raises UnicodeDecodeError if it is not UTF-8."""
        return self.value.decode()

    @property
    def key_text(self) -> str:
        """The key as text. Raises UnicodeDecodeError if it is not UTF-8."""
        return self.key.decode()


@dataclass(frozen=True)
class Listed(Entry):
    """A key or a sub-prefix in a listing."""

    is_prefix: bool = False
    """Whether `key` is a sub-prefix, which ends with the delimiter. The other fields are then empty."""


@dataclass(frozen=True)
class FieldValue:
    """The contents of a map field: one merged value for each type that was written to it."""

    values: tuple[bytes, ...] = ()
    """More than one if there were concurrent writes."""
    counter: int | None = None
    elements: frozenset[bytes] = frozenset()
    fields: Mapping[bytes, FieldValue] = field(default_factory=dict)


Typed = Union[int, "frozenset[bytes]", Mapping[bytes, FieldValue], None]
"""A counter's sum, a set's elements or a map's fields, or None for a plain value."""


@dataclass(frozen=True)
class Got:
    """The result of a get. Truthy if the key exists."""

    key: bytes
    value: bytes | None
    """The value, or None if the key does not exist."""
    revision: int
    """The revision of the write that set this value, or 0 if the key does not exist or the value is not
    committed yet.
    """
    receipt: Receipt
    expires_at: datetime | None = None
    """The time after which the key may be deleted, or None if it does not expire."""
    siblings: tuple[Entry, ...] = ()
    """Other values that were written concurrently with this one."""
    typed: Typed = None
    """The current state of a counter, set or map. In that case `value` is empty."""
    partial: bool = False
    """Whether none of the queried nodes was a replica of the key, so the result may be incomplete."""

    def __bool__(self) -> bool:
        return self.value is not None

    @property
    def values(self) -> tuple[bytes, ...]:
        """The value and those of its siblings. Empty if the key does not exist."""
        return () if self.value is None else (self.value, *(item.value for item in self.siblings))

    @property
    def text(self) -> str | None:
        """The value as text, or None for a missing key. Raises UnicodeDecodeError if it is not UTF-8."""
        return None if self.value is None else self.value.decode()


@dataclass(frozen=True)
class Written:
    """The result of a put."""

    revision: int
    """The key's new revision, or 0 at eventual levels."""
    dot: str
    """The dot (unique ID) of an eventual write, or empty for a committed write."""
    receipt: Receipt


@dataclass(frozen=True)
class Deleted:
    """The result of a delete. Truthy if a key was deleted."""

    deleted: int
    """The number of keys deleted."""
    revision: int
    """The revision of the delete, or 0 at eventual levels."""
    receipt: Receipt

    def __bool__(self) -> bool:
        return self.deleted > 0


@dataclass(frozen=True)
class Swapped:
    """The result of a compare-and-set. Truthy if the comparison succeeded and the key was written."""

    succeeded: bool
    revision: int
    """The key's new revision, or 0 if it was not written."""
    current: Entry | None
    """The current entry if the comparison failed; None if the key does not exist or the result is `replayed`.
    """
    receipt: Receipt

    def __bool__(self) -> bool:
        return self.succeeded


@dataclass(frozen=True)
class Touched:
    """The result of a touch. Truthy if the key exists."""

    found: bool
    revision: int
    """The key's new revision, or 0 if it does not exist."""
    receipt: Receipt

    def __bool__(self) -> bool:
        return self.found


@dataclass(frozen=True)
class Updated:
    """The result of updating a counter, set or map."""

    typed: Typed
    """The resulting state on the node that accepted the update."""
    receipt: Receipt


@dataclass(frozen=True)
class TransactionResult:
    """The result of a transaction. Truthy if all conditions held and `then` was executed."""

    succeeded: bool
    revision: int
    entries: tuple[Entry | None, ...]
    """One item per executed operation: the entry that a get found, otherwise None."""
    receipt: Receipt

    def __bool__(self) -> bool:
        return self.succeeded


@dataclass(frozen=True)
class ScanPage:
    """One page of a scan."""

    entries: tuple[Entry, ...]
    revision: int
    """The revision of the snapshot that all pages are read from."""
    receipt: Receipt


@dataclass(frozen=True)
class Version:
    """One version of a key."""

    entry: Entry
    """Has no value if this version is a deletion."""
    deleted: bool


@dataclass(frozen=True)
class History:
    """The versions of a key."""

    versions: tuple[Version, ...]
    """Ordered from newest to oldest."""
    receipt: Receipt


@dataclass(frozen=True)
class Outcome:
    """The outcome of a write whose response was lost."""

    applied: bool | None
    """False if the write was not applied and never will be. None if it is too old for the servers to know."""
    revision: int
    succeeded: bool
    """For compare-and-set and transactions, whether the conditions held."""


@dataclass(frozen=True)
class WatchPosition:
    """A watch's position in one range."""

    range: int
    revision: int
    key: bytes | None = None


@dataclass(frozen=True)
class WatchEvent:
    """One put or delete."""

    kind: str
    """`put` or `delete`."""
    entry: Entry
    """The entry after the event. For a delete, only the key and revision are set."""
    previous: Entry | None = None
    """The previous entry, if it was requested and has not been garbage-collected."""
    siblings: tuple[Entry, ...] = ()
    """Other values that were written concurrently with this one."""
    typed: Typed = None
    """The current state of a counter, set or map."""
    tentative: bool = False
    """Whether the change is visible in the eventual store but not committed yet."""
    dots: tuple[str, ...] = ()
    """If tentative events were requested, the dots of the writes that this event reports."""

    @property
    def key(self) -> bytes:
        """The key that was written or deleted."""
        return self.entry.key

    @property
    def key_text(self) -> str:
        """The key as text. Raises UnicodeDecodeError if it is not UTF-8."""
        return self.entry.key_text

    @property
    def text(self) -> str | None:
        """The new value as text, or None for a delete. Raises UnicodeDecodeError if it is not UTF-8."""
        return self.entry.text if self.kind == "put" else None


_EPOCH = datetime(1970, 1, 1, tzinfo=timezone.utc)
_ROLES = {number: name[len("ROLE_") :].lower() for name, number in kv.Role.items()}


def receipt(wire: kv.Receipt) -> Receipt:
    # Every response has one, and the constructor of a frozen dataclass makes a slow call for each field.
    # Slicing a repeated field is faster than iterating over it.
    result = object.__new__(Receipt)
    vars(result).update(
        level=level_text(wire.level),
        rung=wire.rung,
        node=wire.node,
        role=_ROLES.get(wire.role, "unspecified"),
        range=wire.range,
        replicas=tuple(wire.replicas[:]),
        stand_ins=tuple(wire.stand_ins[:]),
        revision=wire.revision,
        staleness_ms=wire.staleness_ms if wire.HasField("staleness_ms") else None,
        tentative=wire.tentative,
        siblings=wire.siblings,
        replaced_unseen=wire.replaced_unseen,
        replayed=wire.replayed,
        failed=tuple(wire.failed[:]),
        session_missing=wire.session_missing,
        total_us=wire.micros.total,
        context=wire.context,
        session_token=wire.session_token,
        region=wire.region,
        distance_us=wire.distance_us,
        by_lease=wire.by_lease,
        fallback=wire.fallback,
    )
    return result


def entry(wire: kv.KeyValue) -> Entry:
    return Entry(
        key=wire.key,
        value=wire.value,
        revision=wire.revision,
        expires_at=_time(wire.expires_at),
        dot=wire.dot,
        siblings=wire.siblings,
        typed=typed(wire.typed) if wire.HasField("typed") else None,
    )


def listed(wire: kv.ScanResponse) -> list[Listed]:
    """Merges the keys and sub-prefixes of a page in key order."""
    items = [Listed(**vars(entry(item))) for item in wire.entries]
    items += [Listed(prefix, b"", 0, is_prefix=True) for prefix in wire.prefixes]
    return sorted(items, key=lambda item: item.key)


def got(key: bytes, wire: kv.GetResponse) -> Got:
    first = wire.entry
    return Got(
        key=key,
        value=first.value if wire.found else None,
        revision=first.revision,
        receipt=receipt(wire.receipt),
        expires_at=_time(first.expires_at),
        siblings=tuple(map(entry, wire.siblings[:])),
        typed=typed(wire.typed),
        partial=wire.partial,
    )


def transaction_result(request: kv.TxnRequest, wire: kv.TxnResponse) -> TransactionResult:
    for item in wire.results:
        # A replayed get whose result is no longer retained must not look like a missing key.
        if item.HasField("error"):
            branch = "then" if wire.succeeded else "otherwise"
            error = ClientError(f"the transaction ran `{branch}`, but a result is lost: {item.error.message}")
            is_read_only = all(operation.HasField("get") for operation in getattr(request, branch))
            error.reason, error.fate = (
                item.error.reason,
                Fate(Effect.NONE if is_read_only else Effect.APPLIED),
            )
            raise error
    entries = (entry(item.entry) if item.HasField("entry") else None for item in wire.results)
    return TransactionResult(wire.succeeded, wire.revision, tuple(entries), receipt(wire.receipt))


def history(wire: kv.HistoryResponse) -> History:
    versions = (Version(entry(item.version), item.deleted) for item in wire.entries)
    return History(tuple(versions), receipt(wire.receipt))


def outcome(wire: kv.OutcomeResponse) -> Outcome:
    states = {kv.OutcomeResponse.STATE_APPLIED: True, kv.OutcomeResponse.STATE_NOT_APPLIED: False}
    return Outcome(states.get(wire.state), wire.revision, wire.succeeded)


def typed(wire: kv.TypedValue) -> Typed:
    kind = wire.WhichOneof("value")
    if kind == "counter":
        return wire.counter
    if kind == "set":
        return frozenset(wire.set.elements)
    return _fields(wire.map.fields) if kind == "map" else None


def watch_event(wire: wire_watch.WatchEvent) -> WatchEvent:
    state, changed = typed(wire.typed), entry(wire.entry)
    return WatchEvent(
        kind="delete" if wire.kind == wire_watch.WatchEvent.KIND_DELETE else "put",
        entry=changed if state is None else replace(changed, typed=state),
        previous=entry(wire.previous) if wire.HasField("previous") else None,
        siblings=tuple(map(entry, wire.siblings)),
        typed=state,
        tentative=wire.state == wire_watch.WatchEvent.STATE_TENTATIVE,
        dots=tuple(wire.dots),
    )


def _fields(wire: Iterable[kv.TypedValue.Field]) -> dict[bytes, FieldValue]:
    return {
        item.name: FieldValue(
            values=tuple(item.values),
            counter=item.counter if item.HasField("counter") else None,
            elements=frozenset(item.elements),
            fields=_fields(item.fields),
        )
        for item in wire
    }


def _time(micros: int) -> datetime | None:
    return _EPOCH + timedelta(microseconds=micros) if micros else None
