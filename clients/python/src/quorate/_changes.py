"""Updates of counters, sets and maps (CRDTs)."""

from __future__ import annotations

from collections.abc import Mapping

from ._errors import InvalidError
from ._operations import Data, data
from ._proto import kv_pb2 as kv


class Change:
    """An update of a counter, set or map, for `Client.update`. Create it with one of the class methods."""

    def __init__(self, wire: kv.Change) -> None:
        self._wire = wire

    @classmethod
    def increment(cls, amount: int = 1) -> Change:
        """Adds a signed 64-bit amount to a counter."""
        if not -(2**63) <= amount < 2**63:
            raise InvalidError("amount", f"{amount}; allowed: a signed 64-bit integer")
        return cls(kv.Change(increment=amount))

    @classmethod
    def add(cls, *elements: Data) -> Change:
        """Adds elements to a set."""
        return cls(kv.Change(add=kv.Change.Elements(elements=map(data, elements))))

    @classmethod
    def remove(cls, *elements: Data) -> Change:
        """Removes elements from a set. Concurrent additions are kept."""
        return cls(kv.Change(remove=kv.Change.Elements(elements=map(data, elements))))

    @classmethod
    def fields(cls, changes: Mapping[str, Change] | Mapping[bytes, Change]) -> Change:
        """Changes fields of a map. A field can hold a value, a counter, a set or another map."""
        fields = (
            kv.Change.Field(name=data(name, "field"), change=change._wire) for name, change in changes.items()
        )
        return cls(kv.Change(fields=kv.Change.Fields(fields=fields)))

    @classmethod
    def put(cls, value: Data) -> Change:
        """Sets a map field. Concurrent values are all kept."""
        return cls(kv.Change(put=data(value)))

    @classmethod
    def put_latest(cls, value: Data) -> Change:
        """Sets a map field. Reads list the latest of concurrent values first."""
        return cls(kv.Change(put_latest=data(value)))

    @classmethod
    def delete(cls) -> Change:
        """Removes a map field. Concurrent changes are kept."""
        return cls(kv.Change(delete=True))
