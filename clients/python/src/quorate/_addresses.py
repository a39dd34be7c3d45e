"""Resolves an endpoint's name for a new connection.

gRPC's own resolver always prefers the same address. Here, each connection starts at the next one, so that a
name with several addresses fails over like a list of endpoints.
"""

from __future__ import annotations

import contextlib
import ipaddress
import socket
import threading
from concurrent.futures import Future

LOOKUP_SECONDS_MAX = 0.25


def lookup_seconds(timeout: float | None) -> float:
    """How long a call with this timeout waits for a lookup. A later result is used by the next connection."""
    return LOOKUP_SECONDS_MAX if timeout is None else min(timeout / 4, LOOKUP_SECONDS_MAX)


class Name:
    """The `HOST:PORT` of one endpoint. Safe to use from several threads: a race repeats a lookup."""

    def __init__(self, authority: str) -> None:
        self.authority = authority
        self._host, _, self._port = authority.rpartition(":")
        # The sorted result of the last lookup that succeeded.
        self._addresses: list[str] = []
        self._lookup: Future[None] | None = None

    def look_up(self) -> Future[None] | None:
        """Starts a lookup, unless one is running. Returns its future, or None if the host is an address."""
        with contextlib.suppress(ValueError):
            ipaddress.ip_address(self._host.strip("[]"))
            return None
        if self._lookup is None or self._lookup.done():
            lookup: Future[None] = Future()
            lookup.set_running_or_notify_cancel()
            thread = threading.Thread(target=self._resolve, args=[lookup], name="quorate-lookup", daemon=True)
            try:
                thread.start()
            except RuntimeError:  # The interpreter is exiting.
                return None
            self._lookup = lookup
        return self._lookup

    def target(self, turn: int) -> str:
        """Returns the gRPC target that tries all known addresses, starting at the one with this index.

        Without known addresses, gRPC gets the name, and reports why it cannot be resolved.
        """
        addresses = self._addresses
        if not addresses:
            return self.authority
        first = turn % len(addresses)
        rotated = addresses[first:] + addresses[:first]
        if not any(":" in item for item in rotated):
            return "ipv4:" + ",".join(f"{item}:{self._port}" for item in rotated)
        # A target has one family. gRPC connects to IPv4-mapped addresses even on a host without IPv6.
        mapped = (item if ":" in item else f"::ffff:{item}" for item in rotated)
        return "ipv6:" + ",".join(f"[{item}]:{self._port}" for item in mapped)

    def _resolve(self, lookup: Future[None]) -> None:
        try:
            with contextlib.suppress(OSError, UnicodeError):
                found = socket.getaddrinfo(self._host, self._port, type=socket.SOCK_STREAM)
                # An address with a scope, such as a link-local one, is left to gRPC.
                usable = {str(address[0]) for *_, address in found if not any(address[3:])}
                self._addresses = sorted(usable, key=lambda item: (":" in item, ipaddress.ip_address(item)))
        finally:
            lookup.set_result(None)
