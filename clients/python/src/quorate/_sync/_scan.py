# Generated from aio/_scan.py by `generate`. Do not edit.
"""Pagination of scans, listings and index queries."""

from __future__ import annotations

import copy
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from .. import _responses as responses
from .._errors import InvalidError
from .._proto import kv_pb2 as kv
from .._responses import Entry, Listed, ScanPage

if TYPE_CHECKING:
    from ._client import Operations


class Scan:
    """An iterable over the entries of a scan or an index query. Use `pages` to also get the receipts."""

    def __init__(
        self,
        operations: Operations,
        request: kv.ScanRequest | kv.QueryRequest,
        limit: int | None,
        level: str | None,
        timeout: float | None,
    ) -> None:
        if limit is not None and limit < 0:
            raise InvalidError("limit", f"{limit}; allowed: 0 or more")
        # 0 requests a full page. A page reaches its size limit long before 2^32 entries.
        request.limit = min(limit or 0, 2**32 - 1)
        operations._consistency(level)  # Validate the level now instead of on the first page.
        self._operations = operations
        self._request = request
        self._limit = limit
        self._level = level
        self._timeout = timeout

    def __iter__(self) -> Iterator[Entry]:
        for page in self.pages():
            for entry in page.entries:
                yield entry

    def pages(self) -> Iterator[ScanPage]:
        """Iterates over the pages, fetching each on demand."""
        left = self._limit
        if left == 0:
            return
        for response in self._responses():
            entries = tuple(map(responses.entry, response.entries))[:left]
            yield ScanPage(entries, response.at_revision, responses.receipt(response.receipt))
            left = None if left is None else left - len(entries)
            if left == 0:
                return

    def _listed(self) -> Iterator[Listed]:
        """Iterates over the keys and sub-prefixes of a scan with a delimiter."""
        for response in self._responses():
            for item in responses.listed(response):
                yield item

    def _responses(self) -> Iterator[Any]:
        page_token = b""
        while True:
            request = copy.deepcopy(self._request)
            request.page_token = page_token
            consistency = self._operations._consistency(self._level)
            if consistency is not None:
                request.consistency.CopyFrom(consistency)
            response = self._operations._run(request, self._timeout)
            yield response
            page_token = response.next_page_token
            if not page_token:
                return
