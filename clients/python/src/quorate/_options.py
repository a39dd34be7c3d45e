"""Client configuration: arguments, environment variables and certificates."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from dataclasses import dataclass

import grpc

from ._attempts import MESSAGE_MAX_BYTES, check_timeout
from ._credentials import Certificates, Metadata, Reloaded, token_source
from ._credentials import Path_ as Path_
from ._errors import InvalidError
from ._levels import parse_duration
from ._saved_context import SavedContext, load_context

ENDPOINT_DEFAULT = "127.0.0.1:7450"
ENDPOINTS_MAX = 64
KEYSPACE_DEFAULT = "default"
TIMEOUT_SECONDS_DEFAULT = 5.0

# The time for TCP, TLS and the first HTTP/2 frame. A request does not wait that long before it also tries
# another endpoint.
CONNECT_MILLIS = 10_000
RECONNECT_MILLIS_MAX = 500
# A ping waits behind the data that was sent before it, so pings only clean up; health checks detect a frozen
# endpoint.
PING_INTERVAL_MILLIS = 10_000
PING_TIMEOUT_MILLIS = 60_000


CHANNEL_OPTIONS = (
    # Connect to nodes directly, ignoring `http_proxy`.
    ("grpc.enable_http_proxy", 0),
    # The global pool would give a forked process the connections of its parent.
    ("grpc.use_local_subchannel_pool", 1),
    # The client has its own retry policy, which knows what is safe to resend.
    ("grpc.enable_retries", 0),
    ("grpc.max_send_message_length", MESSAGE_MAX_BYTES),
    ("grpc.max_receive_message_length", MESSAGE_MAX_BYTES),
    # The minimum backoff is also the connect timeout.
    ("grpc.min_reconnect_backoff_ms", CONNECT_MILLIS),
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", RECONNECT_MILLIS_MAX),
    ("grpc.keepalive_time_ms", PING_INTERVAL_MILLIS),
    ("grpc.keepalive_timeout_ms", PING_TIMEOUT_MILLIS),
    # Newer versions of gRPC use this option instead.
    ("grpc.http2.ping_timeout_ms", PING_TIMEOUT_MILLIS),
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.max_pings_without_data", 0),
)


@dataclass(frozen=True)
class Options:
    """The validated arguments of `connect`."""

    endpoints: tuple[str, ...]
    """`HOST:PORT` addresses as given, with an optional scheme."""
    keyspace: str
    timeout: float
    certificates: Reloaded[grpc.ChannelCredentials | None]
    token: Reloaded[Metadata]

    @property
    def credentials(self) -> grpc.ChannelCredentials | None:
        """TLS credentials for all endpoints except `http://` ones, or None without TLS."""
        return self.certificates.get()

    @property
    def metadata(self) -> Metadata:
        """gRPC metadata sent with every call."""
        return self.token.get()

    def target(self, index: int) -> tuple[str, grpc.ChannelCredentials | None]:
        """Returns an endpoint's address and its TLS credentials, if any."""
        scheme, _, address = self.endpoints[index].rpartition("://")
        return address, None if scheme == "http" else self.credentials


def read_options(
    endpoints: str | Iterable[str] | None,
    *,
    keyspace: str | None,
    timeout: float | None,
    certs_dir: Path_ | None,
    user: str | None,
    ca: Path_ | None,
    cert: Path_ | None,
    key: Path_ | None,
    access_token: str | None,
    access_token_file: Path_ | None,
    context: str | None,
) -> Options:
    """Validates the arguments of `connect` and applies defaults."""
    if endpoints is None:
        endpoints = os.environ.get("QUORATE_ENDPOINTS") or None
    if timeout is None:
        text = os.environ.get("QUORATE_TIMEOUT")
        timeout = parse_duration(text, "timeout") if text else TIMEOUT_SECONDS_DEFAULT
    if certs_dir is None and ca is None:
        certs_dir = os.environ.get("QUORATE_CERTS_DIR") or None
    has_certs = certs_dir is not None or ca is not None
    context = context or os.environ.get("QUORATE_CONTEXT")
    saved = load_context(context) if context or (endpoints is None and not has_certs) else SavedContext()
    if endpoints is None:
        endpoints = saved.endpoints or ENDPOINT_DEFAULT
    addresses = [item.strip() for item in (endpoints.split(",") if isinstance(endpoints, str) else endpoints)]
    if access_token is None:
        # A login token is sent only to the nodes that it was saved for.
        secret = saved.secret if addresses == saved.endpoints else None
        access_token = os.environ.get("QUORATE_ACCESS_TOKEN") or secret
    user = user or os.environ.get("QUORATE_USER") or saved.user
    certificates = Reloaded(
        Certificates(certs_dir if has_certs else saved.certs_dir, user, ca, cert, key).load
    )
    return Options(
        endpoints=_check_endpoints(addresses, certificates.get() is not None),
        keyspace=check_keyspace(keyspace or os.environ.get("QUORATE_KEYSPACE") or KEYSPACE_DEFAULT),
        timeout=check_timeout(timeout),
        certificates=certificates,
        token=token_source(access_token, access_token_file),
    )


def check_keyspace(name: str) -> str:
    """Validates a keyspace name."""
    if not re.fullmatch(r"[a-z0-9_-][a-z0-9._-]{0,127}", name):
        raise InvalidError(
            "keyspace", f"`{name}`; allowed: 1 to 128 of a-z 0-9 . _ -, not starting with a dot"
        )
    return name


def _check_endpoints(endpoints: list[str], has_tls: bool) -> tuple[str, ...]:
    if not 1 <= len(endpoints) <= ENDPOINTS_MAX:
        raise InvalidError("endpoints", f"{len(endpoints)} given; allowed: 1 to {ENDPOINTS_MAX}")
    for endpoint in endpoints:
        match = re.fullmatch(r"(?:(https?)://)?(?:[^\s:/\[\]]+|\[[0-9A-Fa-f:.]+\]):([0-9]{1,5})", endpoint)
        if match is None or not 0 < int(match[2]) < 65536:
            raise InvalidError("endpoints", f"`{endpoint}` is not an address; allowed: HOST:PORT")
        if match[1] == "https" and not has_tls:
            raise InvalidError("endpoints", f"`{endpoint}` needs certificates: set certs_dir or ca")
    return tuple(endpoints)
