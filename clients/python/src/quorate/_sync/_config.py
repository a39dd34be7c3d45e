# Generated from aio/_config.py by `generate`. Do not edit.
"""Live configuration: delivers each version of a prefix to the program."""

from __future__ import annotations

import atexit
import logging
import time
from typing import TYPE_CHECKING, Callable

from .._config_copy import ConfigCopy
from .._config_layers import Layers
from .._config_state import CRASHED, REJECTED, WAITING, ConfigValues, RestorePendingError, Snapshot
from .._errors import ClientError, ServerError
from .._fork import Process, leak, this_process
from . import _io
from ._config_instance import Instance
from ._notify import RETRY_SECONDS, notify_changes

if TYPE_CHECKING:
    from ._client import Client

# The interval between reads while no watch reports a change.
REFRESH_SECONDS = 4.0
# The delay between an event and the next read, so that one read covers a burst of changes.
DEBOUNCE_SECONDS = 0.05
# The interval at which the warning about an unchanged problem is repeated.
WARNING_SECONDS = 60.0

logger = logging.getLogger("quorate")


class LiveConfig:
    """A configuration that a thread keeps current. Created by `Client.live_config`.

    It keeps its values while the cluster is unavailable or awaits a restore, and warns through the logger
    `quorate`. In a forked child it resumes, as a new instance, when `values` is first read.
    """

    is_cached = False
    """Whether the values are from the last-known-good copy, and the cluster has not confirmed them yet."""
    error: Exception | None = None
    """Why the last refresh failed to read, deliver or save the values, or None."""

    def __init__(
        self,
        client: Client,
        prefix: bytes,
        layers: Layers,
        on_change: Callable[[ConfigValues], object] | None,
        copy: ConfigCopy | None,
    ) -> None:
        self._client = client
        self._prefix = prefix
        self._layers = layers
        self._on_change = on_change
        self._copy = copy
        self._values = ConfigValues({})
        # None until a delivery succeeds. A failed one may have changed the program's state in part.
        self._delivered: dict[bytes, bytes] | None = None
        self._read_at = 0.0
        self._applied = Snapshot()
        self._warned_at = 0.0
        self._is_closed = False
        self._instances: dict[Process, Instance] = {}

    def __enter__(self) -> LiveConfig:
        return self

    def __exit__(self, *exception: object) -> None:
        if any(isinstance(item, Exception) for item in exception):
            self._set_failure(CRASHED)
        self.close()

    @property
    def values(self) -> ConfigValues:
        """The latest version that the program accepted. Keep it in a variable to read related names."""
        self._instance()
        return self._values

    @property
    def age(self) -> float:
        """The seconds since the values were last known to match the cluster."""
        return max(0.0, time.time() - self._read_at)

    @property
    def instance(self) -> str:
        """The name of this instance in `quorate config status`."""
        return self._instance().name

    def report_failure(self, detail: str) -> None:
        """Reports that the current values do not work, which rolls back a rollout that delivered them.

        It lasts until `report_healthy` or the next version. The first 200 characters of `detail` are stored
        and displayed, so it must not contain secrets.
        """
        self._set_failure(detail or "the program reported a failure")

    def report_healthy(self) -> None:
        """Withdraws `report_failure`. A rollout that has reached this instance still fails."""
        self._set_failure("")

    def close(self) -> None:
        """Stops following the prefix, and removes the instance's report. The values remain readable."""
        was_closed, self._is_closed = self._is_closed, True
        instance = self._instances.get(this_process())
        if was_closed or instance is None:
            return
        for task in (*self._watchers, self._reporter):
            task.cancel()
        self._wakeup.set()
        instance.health_changed.set()
        self._reporter.stop()
        instance.withdraw()
        if not self._client._link.is_closed:
            atexit.unregister(instance.announce_exit)
        self._refresher.stop()

    def _set_failure(self, detail: str) -> None:
        instance = self._instance()
        instance.health.set_failure(detail)
        instance.health_changed.set()

    def _instance(self) -> Instance:
        process = this_process()
        if process not in self._instances:
            new = Instance(self._client, self._prefix, self._layers)
            # No lock: a fork could copy it while it is held. `setdefault` is atomic.
            if self._instances.setdefault(process, new) is new and not self._is_closed:
                leak((self._watchers, self._reporter, self._refresher))
                self._start(new)
        return self._instances[process]

    def _open(self) -> LiveConfig:
        instance = self._instances[this_process()] = Instance(self._client, self._prefix, self._layers)
        copy, problem, merge = None, None, self._layers.merge
        if self._copy is not None:
            try:
                self._applied = _io.run_blocking(self._copy.load)
                self._copy.check_age(self._applied)
                copy = self._applied
            except (OSError, ValueError) as error:
                problem = error
        try:
            self._first_refresh(has_copy=copy is not None)
        except Exception as error:  # The callback can raise anything.
            if isinstance(error, ClientError):
                if problem is not None and error.is_retryable:
                    error.args = (f"{error}; no usable last-known-good copy: {problem}",)
                if copy is None or error.reason in ("PERMISSION_DENIED", "FIELD_INVALID"):
                    raise
            elif copy is None or merge(copy.values) in ({}, merge(self._applied.values)):
                raise
            self._deliver(copy.values, copy.read_at)
            self.is_cached = True
            self._record_outdated(error)
        if not self._values:
            self._warn("the prefix is empty; check the prefix, the keyspace and the endpoints")
        self._start(instance)
        return self

    def _first_refresh(self, has_copy: bool) -> None:
        """Without a copy, waits while a restore is in progress, or other instances wait for one."""
        is_waiting = False
        while True:
            try:
                return self._refresh()
            except ClientError as error:
                is_restoring = isinstance(error, ServerError) and "restoring" in error.metadata
                is_pending = is_waiting or is_restoring or isinstance(error, RestorePendingError)
                if has_copy or not (is_pending and error.is_retryable):
                    raise
            if not is_waiting:
                self._warn(WAITING)
            is_waiting = True
            _io.pause(RETRY_SECONDS)

    def _start(self, instance: Instance) -> None:
        atexit.register(instance.announce_exit)
        self._wakeup: _io.Wakeup = _io.Wakeup()
        self._watchers: list[_io.Background] = [
            notify_changes(self._client, self._wakeup, prefix=self._prefix),
            notify_changes(self._client, self._wakeup, key=instance.rollout_key),
        ]
        self._reporter: _io.Background = _io.Background(instance.keep_reporting)
        self._refresher: _io.Background = _io.Background(self._follow)

    def _follow(self, task: _io.Background) -> None:
        while True:
            self._wakeup.wait(REFRESH_SECONDS)
            if not task.pause(DEBOUNCE_SECONDS) or self._is_closed or self._client._link.is_closed:
                return
            try:
                self._refresh()
            except Exception as error:  # The callback can raise anything.
                if not self._is_closed and not self._client._link.is_closed:
                    self._record_outdated(error)

    def _refresh(self) -> None:
        """Reads, delivers, reports and saves a version. Raises ClientError or the callback's exception."""
        instance = self._instance()
        self._applied, values, version = instance.read(self._applied)
        try:
            self._deliver(values, self._applied.read_at)
        finally:
            # Closing cancels a callback, which is no rejection.
            if version is not None and not self._is_closed:
                instance.health.set_version(version, REJECTED if self._delivered is None else "")
                instance.health_changed.set()
        self.is_cached = False
        try:
            if self._copy is not None and not (version and version.rollout):
                _io.run_blocking(self._copy.save, self._applied)
            self.error = None
        except OSError as error:
            self._record(error, f"failed to save the last-known-good copy: {error}")

    def _record_outdated(self, error: Exception) -> None:
        # The callback's exception may quote a secret.
        cause = error if isinstance(error, ClientError) else f"{REJECTED} ({type(error).__name__})"
        self._record(error, f"no longer up to date; keeping the last values that worked: {cause}")

    def _record(self, error: Exception, warning: str) -> None:
        if type(error) is not type(self.error) or time.monotonic() - self._warned_at >= WARNING_SECONDS:
            self._warned_at = time.monotonic()
            self._warn(warning)
        self.error = error

    def _warn(self, warning: str) -> None:
        logger.warning("configuration `%s`: %s", self._prefix.decode(errors="replace"), warning)

    def _deliver(self, stored: dict[bytes, bytes], read_at: float) -> None:
        for layer in self._layers.newly_empty(stored):
            self._warn(f'the layer "{layer}" has no keys; check its name')
        values = self._layers.merge(stored)
        if values != self._delivered:
            self._delivered, new = None, ConfigValues(values)
            self._instance().health.set_failure("")
            if self._on_change is not None:
                _io.call_back(self._on_change, new)
            self._delivered, self._values = values, new
        self._read_at = read_at
