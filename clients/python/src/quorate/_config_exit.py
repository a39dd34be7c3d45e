"""Announces the shutdown of instances that are still open when the interpreter exits.

Servers such as gunicorn end their workers with `sys.exit`, which must not fail a rollout.
"""

from __future__ import annotations

import contextlib
import sys

from ._config_state import CRASHED, STOPPED_TTL_SECONDS, Health
from ._errors import ClientError
from ._fork import Process, this_process
from ._options import Options
from ._proto import kv_pb2 as kv
from ._sync._link import Link


def announce_exit(process: Process, options: Options, keyspace: str, key: bytes, health: Health) -> None:
    """Uses its own blocking connection, because the client or its event loop may be closed."""
    if process != this_process():
        return
    if isinstance(getattr(sys, "last_value", None), Exception):
        health.set_failure(CRASHED)
    report = health.stop()
    if report is not None:
        # An earlier report must not overwrite this one.
        health.is_idle.wait(options.timeout)
        request = kv.PutRequest(keyspace=keyspace, key=key, value=report, ttl_ms=STOPPED_TTL_SECONDS * 1000)
        # Some versions of Python cannot start threads at this point.
        with contextlib.suppress(ClientError, RuntimeError), contextlib.closing(Link(options)) as link:
            link.shared.endpoints.note_response(0)  # Saves the thread that would monitor a single endpoint.
            link.run(request, None)
