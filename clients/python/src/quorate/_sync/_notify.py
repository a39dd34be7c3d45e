# Generated from aio/_notify.py by `generate`. Do not edit.
"""Wakes a task when keys may have changed. The task must also poll, because a watch can lag or fail."""

from __future__ import annotations

from typing import TYPE_CHECKING

from .._backoff import jittered
from .._config_state import RESERVED_PREFIX
from .._errors import ClientError
from . import _io

if TYPE_CHECKING:
    from ._client import Client

# The delays before background work is retried after a transient and a permanent error.
RETRY_SECONDS = 1.0
PERMANENT_RETRY_SECONDS = 60.0
# The delay after an error that a restore or a new token ends.
RECOVERY_RETRY_SECONDS = 4.0
# The interval at which an idle watcher checks whether it was cancelled.
CANCEL_CHECK_SECONDS = 1.0


def is_transient(error: ClientError) -> bool:
    """Whether the work may succeed later, if necessary with a new lease or a new watch."""
    return error.is_retryable or error.reason in ("LEASE_NOT_FOUND", "REVISION_COLLECTED")


def retry_delay(error: ClientError) -> float:
    if is_transient(error):
        return jittered(RETRY_SECONDS)
    if error.reason in ("KEYSPACE_NOT_FOUND", "UNAUTHENTICATED"):
        return RECOVERY_RETRY_SECONDS
    return PERMANENT_RETRY_SECONDS


def notify_changes(
    client: Client, wakeup: _io.Wakeup, *, prefix: bytes = b"", key: bytes = b""
) -> _io.Background:
    """Watches a prefix or a key until the returned task is cancelled or the client is closed."""

    def follow(task: _io.Background) -> None:
        delay = 0.0
        while not client._link.is_closed and task.pause(delay):
            try:
                with client.watch(prefix, key=key, per_range=True) as watch:
                    wakeup.set()  # For changes from before the watch started.
                    while task.pause(0):
                        event = watch.next(CANCEL_CHECK_SECONDS)
                        if event is not None and (key or not event.key.startswith(RESERVED_PREFIX)):
                            wakeup.set()
            except ClientError as error:
                delay = retry_delay(error)

    return _io.Background(follow)
