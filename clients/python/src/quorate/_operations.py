"""Transaction conditions and operations, and the encoding of keys, values and TTLs."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Union

from ._errors import InvalidError
from ._proto import kv_pb2 as kv

__all__ = ["Compare", "Delete", "Get", "Put"]

Data = Union[str, bytes]
"""A key or value. Strings are encoded as UTF-8."""


@dataclass(frozen=True)
class Compare:
    """A transaction condition on one key. Set exactly one of `value`, `revision`, `absent` and `present`."""

    key: Data
    value: Data | None = None
    revision: int | None = None
    absent: bool = False
    present: bool = False


@dataclass(frozen=True)
class Put:
    """Writes a key, as part of a transaction."""

    key: Data
    value: Data
    ttl: float | None = None
    """The time to live in seconds, or None for the keyspace's default."""
    lease: int | None = None
    """The ID of a lease to attach the key to."""


@dataclass(frozen=True)
class Delete:
    """Removes a key, as part of a transaction."""

    key: Data


@dataclass(frozen=True)
class Get:
    """Reads a key, as part of a transaction."""

    key: Data


def data(value: Data, field: str = "value") -> bytes:
    """Encodes a key or value as bytes."""
    if isinstance(value, str):
        return value.encode()
    if isinstance(value, (bytes, bytearray, memoryview)):
        return bytes(value)
    raise InvalidError(field, f"{type(value).__name__}; allowed: str, bytes")


def ttl_millis(ttl: float | None) -> int:
    """Converts a TTL to milliseconds. In the protocol, 0 selects the keyspace's default."""
    if ttl is None:
        return 0
    if not 0.001 <= ttl < float("inf"):
        raise InvalidError("ttl", f"{ttl} s; allowed: 0.001 or more")
    return int(ttl * 1000)


def expect(
    *,
    value: Data | None = None,
    revision: int | None = None,
    absent: bool = False,
    present: bool = False,
) -> kv.Expect:
    """Builds the expected state of a key. Exactly one argument must be set."""
    named = [value is not None, revision is not None, absent, present]
    if sum(named) != 1:
        raise InvalidError("expect", "set exactly one expected state: a value, a revision, absent or present")
    if value is not None:
        return kv.Expect(value=data(value))
    if revision is not None:
        return kv.Expect(revision=revision)
    return kv.Expect(absent=True) if absent else kv.Expect(present=True)


def compare(condition: Compare) -> kv.Compare:
    state = expect(
        value=condition.value,
        revision=condition.revision,
        absent=condition.absent,
        present=condition.present,
    )
    return kv.Compare(key=data(condition.key, "key"), expect=state)


def operation(step: Put | Delete | Get) -> kv.Operation:
    key = data(step.key, "key")
    if isinstance(step, Put):
        return kv.Operation(
            put=kv.Operation.Put(
                key=key, value=data(step.value), ttl_ms=ttl_millis(step.ttl), lease=step.lease
            )
        )
    if isinstance(step, Delete):
        return kv.Operation(delete=kv.Operation.Delete(key=key))
    return kv.Operation(get=kv.Operation.Get(key=key))
