"""Keeps a write on the condition of a revision from replacing siblings that its caller may not have seen.

One revision covers all values of a key, so the servers accept such a write. The client therefore reads the
key first. That is not a race: a new sibling changes the revision.
"""

from __future__ import annotations

from typing import Union

from ._errors import ServerError
from ._proto import kv_pb2 as kv

# The number of keys for which a client remembers that a get found no siblings.
SINGLE_VALUES_MAX = 1024

Conditional = Union[kv.CompareAndSetRequest, kv.DeleteRequest, kv.TxnRequest]


class SingleValues:
    """The versions that recent gets found without siblings, so that a write after a get needs no second read.

    A direct-mapped cache. It needs no lock, because each access is one operation on a list.
    """

    def __init__(self) -> None:
        self._slots: list[tuple[str, bytes, int] | None] = [None] * SINGLE_VALUES_MAX

    def record(self, keyspace: str, key: bytes, read: kv.GetResponse) -> None:
        """Records the result of a get. Only the revisions of the log identify a version."""
        if read.found and not read.siblings and read.receipt.level.level != kv.LEVEL_EVENTUAL:
            self._slots[hash((keyspace, key)) % SINGLE_VALUES_MAX] = (keyspace, key, read.entry.revision)

    def contains(self, keyspace: str, key: bytes, revision: int) -> bool:
        return self._slots[hash((keyspace, key)) % SINGLE_VALUES_MAX] == (keyspace, key, revision)


def replaced_versions(request: Conditional) -> list[tuple[bytes, int]]:
    """Returns the keys that a request writes if they have the expected revisions, with these revisions."""
    if isinstance(request, kv.CompareAndSetRequest):
        versions = [(request.key, request.expect.revision)]
    elif isinstance(request, kv.DeleteRequest):
        versions = [(request.key, request.if_revision)]
    else:
        written = {step.put.key or step.delete.key for step in request.then if not step.HasField("get")}
        versions = [(item.key, item.expect.revision) for item in request.compare if item.key in written]
    return [(key, revision) for key, revision in versions if revision]


def refuse_siblings(key: bytes, revision: int, read: kv.GetResponse) -> None:
    """Raises ServerError with the reason `TOO_MANY_SIBLINGS` if `read` found siblings at this revision."""
    if read.siblings and read.entry.revision == revision:
        message = (
            f"failed to write {key!r}: revision {revision} has {len(read.siblings) + 1} concurrent values; "
            "nothing was written. Merge them, and pass replace_siblings=True"
        )
        raise ServerError(message, code="FAILED_PRECONDITION", reason="TOO_MANY_SIBLINGS")
