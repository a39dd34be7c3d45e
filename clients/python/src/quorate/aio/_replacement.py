"""Replaces a connection after a failure that may be specific to its node.

The connection stays in use until the new one has answered a health check, because a node without a majority
still serves the weak levels.
"""

from __future__ import annotations

import contextlib
from typing import Any

from .._calls import HEALTH_REQUEST
from .._connections import Connection
from .._endpoints import Endpoints
from .._errors import ClientError
from . import _io
from ._liveness import has_response, probe_delay

# The time that a replacement has to connect and answer.
REPLACEMENT_TIMEOUT_SECONDS = 3.0


def replace(transport: _io.Transport, endpoints: Endpoints, failed: Connection) -> None:
    """Starts a replacement in the background, unless one is in flight or recent."""
    connections = transport.connections
    candidate = connections.replacement(failed)
    if candidate is None:
        return

    def finish(check: Any) -> None:
        if has_response(check):
            connections.adopt(candidate, instead_of=failed)
            endpoints.silent.discard(failed.index)
        connections.release(candidate)

    # The client may have been closed meanwhile, which gRPC reports as a ValueError. No thread
    # starts while the interpreter exits.
    with contextlib.suppress(ClientError, ValueError, RuntimeError):
        failed.replacement = transport.start_detached(candidate, HEALTH_REQUEST, REPLACEMENT_TIMEOUT_SECONDS)
        failed.replacement.add_done_callback(finish)


async def wait_for_replacement(transport: _io.Transport, failed: Connection, left: float) -> None:
    """Briefly delays a retry that has `left` seconds, if it would return to the node that failed."""
    if failed.replacement is not None and len(transport.connections.names) == 1:
        await _io.wait_any([failed.replacement], probe_delay(left))
