"""Client configuration: arguments, environment variables and certificates."""

from __future__ import annotations

import codecs
import os
import re
import stat
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Union

import grpc

from ._attempts import MESSAGE_MAX_BYTES, check_timeout
from ._errors import InvalidError
from ._levels import parse_duration
from ._saved_context import SavedContext, load_context

ENDPOINT_DEFAULT = "127.0.0.1:7450"
ENDPOINTS_MAX = 64
KEYSPACE_DEFAULT = "default"
TIMEOUT_SECONDS_DEFAULT = 5.0

CONNECT_MILLIS = 500
KEEP_ALIVE_MILLIS = 1000

Path_ = Union[str, "os.PathLike[str]"]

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
    ("grpc.max_reconnect_backoff_ms", CONNECT_MILLIS),
    # A frozen or partitioned server is detected after the sum of these two.
    ("grpc.keepalive_time_ms", KEEP_ALIVE_MILLIS),
    ("grpc.keepalive_timeout_ms", KEEP_ALIVE_MILLIS),
    # Newer versions of gRPC use this option instead.
    ("grpc.http2.ping_timeout_ms", KEEP_ALIVE_MILLIS),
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
    credentials: grpc.ChannelCredentials | None
    """TLS credentials for all endpoints except `http://` ones, or None without TLS."""
    metadata: tuple[tuple[str, str], ...]
    """gRPC metadata sent with every call."""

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
    credentials = _credentials(certs_dir if has_certs else saved.certs_dir, user, ca, cert, key)
    return Options(
        endpoints=_check_endpoints(addresses, credentials is not None),
        keyspace=check_keyspace(keyspace or os.environ.get("QUORATE_KEYSPACE") or KEYSPACE_DEFAULT),
        timeout=check_timeout(timeout),
        credentials=credentials,
        metadata=_bearer(access_token),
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


def _bearer(access_token: str | None) -> tuple[tuple[str, str], ...]:
    if access_token is None:
        return ()
    token = access_token.lstrip("\ufeff").strip()
    if not re.fullmatch(r"[!-~]+", token):
        # Do not include the token in the error.
        raise InvalidError("access_token", "must be one line, as printed by `quorate token create`")
    return (("authorization", f"Bearer {token}"),)


def _credentials(
    certs_dir: Path_ | None,
    user: str | None,
    ca: Path_ | None,
    cert: Path_ | None,
    key: Path_ | None,
) -> grpc.ChannelCredentials | None:
    if (cert is None) != (key is None):
        raise InvalidError("cert", "cert and key must be set together")
    if certs_dir is not None:
        directory = Path(certs_dir)
        ca = ca or directory / "ca.crt"
        if cert is None:
            cert, key = _user_files(directory, user)
    if ca is None:
        if cert is not None:
            raise InvalidError("ca", "a client certificate also requires the cluster's CA certificate")
        return None
    return grpc.ssl_channel_credentials(
        root_certificates=_read(Path(ca)),
        private_key=None if key is None else _read(Path(key), is_secret=True),
        certificate_chain=None if cert is None else _read(Path(cert)),
    )


def _user_files(directory: Path, user: str | None) -> tuple[Path | None, Path | None]:
    """Returns the certificate and key of `user`, or else of the only user, or else `tls.crt`."""
    if user is None:
        users = sorted(item.name[len("client.") : -len(".crt")] for item in directory.glob("client.?*.crt"))
        if len(users) > 1:
            raise InvalidError(
                "user", f"{directory} has certificates for several users: {', '.join(users)}; set user"
            )
        if not users:
            # The names that cert-manager uses.
            cert, key = directory / "tls.crt", directory / "tls.key"
            return (cert, key) if cert.exists() else (None, None)
        user = users[0]
    return directory / f"client.{user}.crt", directory / f"client.{user}.key"


def _read(path: Path, *, is_secret: bool = False) -> bytes:
    try:
        with path.open("rb") as file:
            found = os.fstat(file.fileno())
            # A key owned by root may be group-readable, because Kubernetes mounts secrets that way.
            too_open = 0o037 if found.st_uid == 0 else 0o077
            if is_secret and os.name == "posix" and stat.S_IMODE(found.st_mode) & too_open:
                raise InvalidError("key", f"{path} is readable by other users; run chmod 600 {path}")
            return _normalize_pem(file.read())
    except OSError as error:
        raise InvalidError("certs_dir", f"{path}: {error.strerror}") from error


def _normalize_pem(content: bytes) -> bytes:
    """Converts PEM to UTF-8 without byte-order marks, indentation or carriage returns."""
    is_utf16 = content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    text = content.decode("utf-16" if is_utf16 else "utf-8", errors="replace")
    # Concatenated files may have a byte-order mark, or no line break, before a block.
    text = text.replace("----------BEGIN ", "-----\n-----BEGIN ")
    lines = (line.strip() for line in re.split("[\r\n\ufeff]", text))
    return "".join(f"{line}\n" for line in lines if line).encode()
