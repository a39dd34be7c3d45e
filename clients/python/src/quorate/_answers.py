"""What requests are answered with, and how it is read off the wire."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from datetime import datetime, timedelta, timezone
from typing import Union

from ._levels import level_text
from ._proto import kv_pb2 as kv
from ._proto import watch_pb2 as wire_watch

__all__ = [
    "Deleted",
    "Entry",
    "FieldValue",
    "Got",
    "History",
    "Outcome",
    "Receipt",
    "ScanPage",
    "TransactionResult",
    "Updated",
    "Version",
    "WatchEvent",
    "WatchPosition",
    "Written",
]


@dataclass(frozen=True)
class Receipt:
    """What was really delivered."""

    level: str | None
    """The level that was met, as `linearizable`; none if this version does not know it."""
    rung: int
    """Its place in the ladder, from 0."""
    node: int
    """The node that served."""
    role: str
    """As what it served: `leader`, `follower`, `primary`, `stand_in`."""
    range: int
    """The range of keys that served."""
    replicas: tuple[int, ...]
    """Nodes known to have taken part."""
    stand_ins: tuple[int, ...]
    """Nodes that took part in the place of others."""
    revision: int
    """Of the write, or of the state that was read."""
    staleness_ms: int | None
    """The greatest age of what was read; none: no bound is known."""
    tentative: bool
    """Values exist that the log has not committed yet."""
    siblings: int
    """Concurrent values beside the first."""
    replaced_unseen: int
    """Committed values that a put has replaced and its client had not seen."""
    replayed: bool
    """The answer is that of an earlier attempt of the same request."""
    failed: tuple[str, ...]
    """Of a ladder: why the levels above the one that was met were not."""
    session_missing: str
    """With `best_available`: what the session had seen and the answer may not show; empty: nothing."""
    total_us: int
    """How long it took, as the serving node saw it, microseconds."""
    context: bytes = field(repr=False)
    """What has been seen of the key: a write that is given it replaces that and nothing else."""
    session_token: bytes = field(repr=False)
    """Empty: none was given. A session remembers it by itself."""
    region: str = ""
    """Of the node that served; empty: it has none."""
    distance_us: int = 0
    """The round trip to that region from the node that was asked, microseconds; 0: it is the same one."""
    by_lease: bool = False
    """A linearizable read was served by the leader's lease: it rests on the clocks."""


@dataclass(frozen=True)
class Entry:
    """A key and its value."""

    key: bytes
    value: bytes
    """Empty if only keys were asked for."""
    revision: int
    """Of the write that made it so: microseconds since the epoch."""
    expires_at: datetime | None = None
    """After which the key may be gone; none: it stays."""
    dot: str = ""
    """The name of an eventual write; empty: a committed value."""
    siblings: int = 0
    """Of a row of a scan at an eventual level: values beside this one, which a get shows."""

    @property
    def text(self) -> str:
        """The value as text. Raises UnicodeDecodeError if it is not UTF-8."""
        return self.value.decode()

    @property
    def key_text(self) -> str:
        """The key as text. Raises UnicodeDecodeError if it is not UTF-8."""
        return self.key.decode()


@dataclass(frozen=True)
class FieldValue:
    """What a field of a map holds: of each kind that was written to it, all of that kind together."""

    values: tuple[bytes, ...] = ()
    """Several: concurrent ones."""
    counter: int | None = None
    elements: frozenset[bytes] = frozenset()
    fields: Mapping[bytes, FieldValue] = field(default_factory=dict)


Typed = Union[int, "frozenset[bytes]", Mapping[bytes, FieldValue], None]
"""A counter's sum, a set's elements, a map's fields; none: the key is none of them."""


@dataclass(frozen=True)
class Got:
    """The answer to a get. It is true if there is such a key."""

    key: bytes
    value: bytes | None
    """None: there is no such key."""
    revision: int
    """Of the write that made it so; 0: there is no such key, or the value is not committed yet."""
    receipt: Receipt
    expires_at: datetime | None = None
    """After which the key may be gone; none: it stays."""
    siblings: tuple[Entry, ...] = ()
    """Values that were written concurrently, beside this one."""
    typed: Typed = None
    """Of a counter, set or map: what it has come to. The value is empty then."""
    partial: bool = False
    """No replica of the key was among the nodes that were asked: there may be more than is shown."""

    def __bool__(self) -> bool:
        return self.value is not None

    @property
    def text(self) -> str | None:
        """The value as text; none: there is no such key. Raises UnicodeDecodeError if it is not UTF-8."""
        return None if self.value is None else self.value.decode()


@dataclass(frozen=True)
class Written:
    """The answer to a put."""

    revision: int
    """The key's new revision; 0 at eventual levels."""
    dot: str
    """The name of an eventual write; empty: it is committed."""
    receipt: Receipt


@dataclass(frozen=True)
class Deleted:
    """The answer to a delete. It is true if there was something to delete."""

    deleted: int
    """Keys that existed and are gone."""
    revision: int
    """Of the delete; 0 at eventual levels."""
    receipt: Receipt

    def __bool__(self) -> bool:
        return self.deleted > 0


@dataclass(frozen=True)
class Swapped:
    """The answer to a compare-and-set. It is true if the key was as expected, and is written."""

    succeeded: bool
    revision: int
    """The key's new revision; 0: it was not written."""
    current: Entry | None
    """What is there instead of what was expected; none: no such key, or the answer is `replayed`."""
    receipt: Receipt

    def __bool__(self) -> bool:
        return self.succeeded


@dataclass(frozen=True)
class Updated:
    """The answer to a change of a counter, set or map."""

    typed: Typed
    """What the key has come to, at the node that took the change."""
    receipt: Receipt


@dataclass(frozen=True)
class TransactionResult:
    """The answer to a transaction. It is true if all conditions held, so that `then` ran."""

    succeeded: bool
    revision: int
    entries: tuple[Entry | None, ...]
    """One for each operation that ran: what a get found; none of all others."""
    receipt: Receipt

    def __bool__(self) -> bool:
        return self.succeeded


@dataclass(frozen=True)
class ScanPage:
    """One page of a scan."""

    entries: tuple[Entry, ...]
    revision: int
    """The moment that all pages show."""
    receipt: Receipt


@dataclass(frozen=True)
class Version:
    """One version of a key."""

    entry: Entry
    """Without a value if it was deleted."""
    deleted: bool


@dataclass(frozen=True)
class History:
    """The versions of a key."""

    versions: tuple[Version, ...]
    """The newest first."""
    receipt: Receipt


@dataclass(frozen=True)
class Outcome:
    """What became of a write whose answer was lost."""

    applied: bool | None
    """False: it was not, and never will be. None: it is too long ago for the servers to know."""
    revision: int
    succeeded: bool
    """Of compare-and-set and transactions: whether the conditions held."""


@dataclass(frozen=True)
class WatchPosition:
    """How far a watch has come in one range."""

    range: int
    revision: int
    key: bytes | None = None


@dataclass(frozen=True)
class WatchEvent:
    """One put or delete."""

    kind: str
    """`put` or `delete`."""
    entry: Entry
    """The key as the event left it; of a delete the key and the revision alone."""
    previous: Entry | None = None
    """What was there before, if it was asked for and is not collected yet."""
    siblings: tuple[Entry, ...] = ()
    """Values that were written concurrently, beside this one."""
    typed: Typed = None
    """Of a counter, set or map: what it has come to."""
    tentative: bool = False
    """It is visible in the eventual store, and not committed yet."""
    dots: tuple[str, ...] = ()
    """Where tentative events were asked for: the names of the writes that this one tells of."""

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
        """The new value as text; none: the key was deleted. Raises UnicodeDecodeError if it is not UTF-8."""
        return self.entry.text if self.kind == "put" else None


_EPOCH = datetime(1970, 1, 1, tzinfo=timezone.utc)


def receipt(wire: kv.Receipt) -> Receipt:
    return Receipt(
        level=level_text(wire.level),
        rung=wire.rung,
        node=wire.node,
        role=kv.Role.Name(wire.role)[len("ROLE_") :].lower()
        if wire.role in kv.Role.values()
        else "unspecified",
        range=wire.range,
        replicas=tuple(wire.replicas),
        stand_ins=tuple(wire.stand_ins),
        revision=wire.revision,
        staleness_ms=wire.staleness_ms if wire.HasField("staleness_ms") else None,
        tentative=wire.tentative,
        siblings=wire.siblings,
        replaced_unseen=wire.replaced_unseen,
        replayed=wire.replayed,
        failed=tuple(wire.failed),
        session_missing=wire.session_missing,
        total_us=wire.micros.total,
        context=wire.context,
        session_token=wire.session_token,
        region=wire.region,
        distance_us=wire.distance_us,
        by_lease=wire.by_lease,
    )


def entry(wire: kv.KeyValue) -> Entry:
    return Entry(
        key=wire.key,
        value=wire.value,
        revision=wire.revision,
        expires_at=_time(wire.expires_at),
        dot=wire.dot,
        siblings=wire.siblings,
    )


def got(key: bytes, wire: kv.GetResponse) -> Got:
    return Got(
        key=key,
        value=wire.entry.value if wire.found else None,
        revision=wire.entry.revision,
        receipt=receipt(wire.receipt),
        expires_at=_time(wire.entry.expires_at),
        siblings=tuple(map(entry, wire.siblings)),
        typed=typed(wire.typed),
        partial=wire.partial,
    )


def transaction_result(wire: kv.TxnResponse) -> TransactionResult:
    entries = (entry(it.entry) if it.HasField("entry") else None for it in wire.results)
    return TransactionResult(wire.succeeded, wire.revision, tuple(entries), receipt(wire.receipt))


def history(wire: kv.HistoryResponse) -> History:
    versions = (Version(entry(it.version), it.deleted) for it in wire.entries)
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
    return WatchEvent(
        kind="delete" if wire.kind == wire_watch.WatchEvent.KIND_DELETE else "put",
        entry=entry(wire.entry),
        previous=entry(wire.previous) if wire.HasField("previous") else None,
        siblings=tuple(map(entry, wire.siblings)),
        typed=typed(wire.typed),
        tentative=wire.state == wire_watch.WatchEvent.STATE_TENTATIVE,
        dots=tuple(wire.dots),
    )


def _fields(wire: Iterable[kv.TypedValue.Field]) -> dict[bytes, FieldValue]:
    return {
        it.name: FieldValue(
            values=tuple(it.values),
            counter=it.counter if it.HasField("counter") else None,
            elements=frozenset(it.elements),
            fields=_fields(it.fields),
        )
        for it in wire
    }


def _time(micros: int) -> datetime | None:
    return _EPOCH + timedelta(microseconds=micros) if micros else None
