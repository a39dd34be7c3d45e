"""The write of a read-modify-write: its kind, and the lifetime that it keeps."""

from __future__ import annotations

from ._operations import expect, ttl_millis
from ._proto import kv_pb2 as kv


def merged_write(
    read: kv.GetResponse, consistency: kv.Consistency, ttl: float | None
) -> kv.PutRequest | kv.CompareAndSetRequest:
    """Returns the request that replaces the values of `read`, without its keyspace, key and value.

    The new value has their lease. It expires after `ttl` seconds, or else with the last of them.
    """
    request: kv.PutRequest | kv.CompareAndSetRequest
    # Only a strong keyspace returns no context.
    is_linearizable = not read.receipt.context or all(
        rung.level == kv.LEVEL_LINEARIZABLE for rung in consistency.rungs
    )
    if is_linearizable and read.receipt.level.level != kv.LEVEL_EVENTUAL:
        expected = expect(revision=read.entry.revision) if read.found else expect(absent=True)
        request = kv.CompareAndSetRequest(consistency=consistency, expect=expected)
    else:
        request = kv.PutRequest(consistency=consistency, context=read.receipt.context)
    request.lease, request.ttl_ms = read.lease, ttl_millis(ttl)
    if ttl is None and read.found:
        expiries_us = [item.expires_at for item in (read.entry, *read.siblings)]
        request.expires_at = max(expiries_us) if all(expiries_us) else 0
    return request
