"""The lifecycle of a client's connections: which one an endpoint uses, and when it is replaced and closed.

Behind a load balancer or a name with several addresses, a new connection is the only way to reach another
node. Each connection is a gRPC channel with a subchannel pool of its own. The I/O is in `_io`.
"""

from __future__ import annotations

import math
import secrets
import threading
import time
from typing import Any, Callable

import grpc

from ._addresses import Name
from ._calls import CALLS, HEALTH_CHECK
from ._errors import ClientError
from ._options import CHANNEL_OPTIONS, Options
from ._proto import watch_pb2 as watch

# The minimum interval between replacements of an endpoint's connection after failures.
REPLACEMENT_SECONDS_MIN = 0.5


class HealthCheck:
    """A health check that concurrent attempts share. The last one to leave cancels it. Thread-safe."""

    def __init__(self, future: Any, until: float) -> None:
        self.future = future
        self._until = until
        self._users = 1
        self._lock = threading.Lock()

    def join(self, until: float) -> bool:
        """Returns False if it has ended, or times out before the monotonic time `until`."""
        with self._lock:
            is_usable = self._users > 0 and self._until >= until and not self.future.done()
            self._users += is_usable
            return is_usable

    def leave(self) -> None:
        """Ends the use that began with the constructor or `join`."""
        with self._lock:
            self._users -= 1
            if not self._users:
                self.future.cancel()


class Connection:
    """One connection to an endpoint. Its channel is opened by the first call."""

    def __init__(self, index: int, turn: int, credentials: grpc.ChannelCredentials | None) -> None:
        self.index = index
        # Selects the first of the name's addresses to try.
        self.turn = turn
        self.credentials = credentials
        self.channel: Any = None
        # The channel's callables by request type. Creating one takes about a tenth of a call's CPU time.
        self.methods: dict[type[Any], Any] = {}
        # The calls in flight, and the callers that hold it as a candidate.
        self.users = 0
        # The health check of the latest candidate that was to replace it after a failure.
        self.replacement: Any = None
        # A retired connection is closed when it has no users.
        self.is_retired = False
        # The candidate that all frozen-endpoint checks of this connection share.
        self.spare: Connection | None = None
        self.health_check: HealthCheck | None = None


class Connections:
    """The connections of one process. Thread-safe.

    api: `grpc` or `grpc.aio`.
    close_channel: closes a channel that has no calls, without blocking.
    """

    def __init__(self, options: Options, api: Any, close_channel: Callable[[Any], None]) -> None:
        self._options = options
        self._api = api
        self._close_channel = close_channel
        # Reentrant, because the garbage collector can end a call at any allocation.
        self._lock = threading.RLock()
        targets = [options.target(index) for index in range(len(options.endpoints))]
        self.names = [Name(authority) for authority, _ in targets]
        # A random start spreads clients over the addresses of a name.
        self._turns = [secrets.randbits(16) for _ in targets]
        self._current = [Connection(index, turn, targets[index][1]) for index, turn in enumerate(self._turns)]
        self._replaced_at = [-math.inf] * len(targets)
        self._open: set[Connection] = set()
        self._is_closed = False

    def current(self, index: int) -> Connection:
        """Returns the endpoint's connection: a new one if the certificates changed."""
        connection = self._current[index]
        credentials = connection.credentials and self._options.credentials
        if credentials is connection.credentials:
            return connection
        self.adopt(Connection(index, connection.turn, credentials), instead_of=connection)
        return self._current[index]

    def candidate(self, index: int) -> Connection:
        """Returns an additional connection to the endpoint. `release` closes it, unless it was adopted."""
        with self._lock:
            self._turns[index] += 1
            connection = Connection(index, self._turns[index], self._options.target(index)[1])
            connection.users, connection.is_retired = 1, True
            return connection

    def replacement(self, failed: Connection) -> Connection | None:
        """Like `candidate`, but returns None if a replacement is done, in flight or recent."""
        with self._lock:
            index, now = failed.index, time.monotonic()
            is_idle = failed.replacement is None or failed.replacement.done()
            is_due = now - self._replaced_at[index] >= REPLACEMENT_SECONDS_MIN
            if failed is not self._current[index] or not is_idle or not is_due:
                return None
            self._replaced_at[index] = now
            return self.candidate(index)

    def spare(self, connection: Connection) -> Connection:
        """Like `candidate`, but concurrent callers get the same one, or the connection's successor."""
        with self._lock:
            current = self._current[connection.index]
            spare = connection.spare if current is connection else current
            if spare is not None and (spare.users or spare is current):
                spare.users += 1
            else:
                spare = connection.spare = self.candidate(connection.index)
            return spare

    def adopt(self, connection: Connection, instead_of: Connection | None = None) -> None:
        """Makes this the connection of its endpoint, unless `instead_of` has been replaced already. Calls in
        flight on the old one finish.
        """
        with self._lock:
            index = connection.index
            if instead_of not in (None, self._current[index]):
                return
            old, self._current[index] = self._current[index], connection
            self._turns[index] = connection.turn
            self._replaced_at[index] = time.monotonic()
            old.is_retired, old.spare = True, None
            connection.is_retired = False
            self._close_if_idle(old)

    def begin_call(self, connection: Connection, kind: type[Any]) -> Any:
        """Returns the callable for a request type; `bytes` is a health check. `release` must follow.

        Raises ClientError if the client is closed.
        """
        with self._lock:
            if self._is_closed:
                raise ClientError("the client is closed")
            method = connection.methods.get(kind)
            if method is None:
                # This also reopens a connection that another thread has just retired, for this call.
                if connection.channel is None:
                    connection.channel = self._open_channel(connection)
                    self._open.add(connection)
                method = connection.methods[kind] = _method(connection.channel, kind)
            connection.users += 1
            return method

    def release(self, connection: Connection) -> None:
        """Records the end of a call, or that the caller is done with a candidate."""
        with self._lock:
            connection.users -= 1
            self._close_if_idle(connection)

    def close(self) -> list[Any]:
        """Rejects further calls, and returns the channels that the caller must close."""
        with self._lock:
            self._is_closed = True
            connections, self._open = self._open, set()
            return [connection.channel for connection in connections]

    def _open_channel(self, connection: Connection) -> Any:
        name = self.names[connection.index]
        target = name.target(connection.turn)
        # TLS verifies the authority, which therefore stays the name.
        options: tuple[Any, ...] = (*CHANNEL_OPTIONS, ("grpc.default_authority", name.authority))
        if target == name.authority:  # gRPC resolves the name, and would always prefer the same address.
            shuffle = '{"loadBalancingConfig":[{"pick_first":{"shuffleAddressList":true}}]}'
            options += (("grpc.service_config", shuffle),)
        if connection.credentials is None:
            return self._api.insecure_channel(target, options=options)
        return self._api.secure_channel(target, connection.credentials, options=options)

    def _close_if_idle(self, connection: Connection) -> None:
        if connection.is_retired and not connection.users and connection in self._open:
            self._open.remove(connection)
            channel, connection.channel, connection.methods = connection.channel, None, {}
            self._close_channel(channel)


def _method(channel: Any, kind: type[Any]) -> Any:
    if kind is bytes:
        return channel.unary_unary(HEALTH_CHECK)
    path, response = CALLS[kind]
    create = channel.unary_stream if kind is watch.WatchRequest else channel.unary_unary
    return create(path, request_serializer=kind.SerializeToString, response_deserializer=response.FromString)
