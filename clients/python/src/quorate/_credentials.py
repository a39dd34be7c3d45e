"""Access tokens and certificates. Their files are reread, so that they can be rotated."""

from __future__ import annotations

import codecs
import contextlib
import os
import re
import ssl
import stat
import time
from pathlib import Path
from typing import Callable, Generic, TypeVar, Union

import grpc

from ._errors import InvalidError

T = TypeVar("T")
Path_ = Union[str, "os.PathLike[str]"]
Metadata = tuple[tuple[str, str], ...]

REREAD_SECONDS = 1.0
# Enough for a JWT of 8 KiB in UTF-16.
TOKEN_FILE_MAX_BYTES = 17 << 10


class Reloaded(Generic[T]):
    """A value from files. It stays the same while they are invalid, as during their replacement."""

    def __init__(self, load: Callable[[], T]) -> None:
        self._load = load
        self._value = load()
        self._loaded_at = time.monotonic()

    def get(self) -> T:
        if time.monotonic() - self._loaded_at >= REREAD_SECONDS:
            self._loaded_at = time.monotonic()
            with contextlib.suppress(InvalidError, OSError):
                self._value = self._load()
        return self._value


def token_source(token: str | None, file: Path_ | None) -> Reloaded[Metadata]:
    if file is not None:
        path = Path(file).absolute()
        if path.is_file():
            return Reloaded(lambda: _bearer(_read_token(path)))
        # A pipe cannot be read again.
        token = _read_token(path)
    return Reloaded(lambda: _bearer(token))


def _read_token(path: Path) -> str:
    try:
        with path.open("rb") as file:
            content = file.read(TOKEN_FILE_MAX_BYTES + 1)
    except OSError as error:
        raise InvalidError("access_token_file", f"{path}: {error.strerror}") from error
    if len(content) > TOKEN_FILE_MAX_BYTES:
        raise InvalidError("access_token_file", f"{path} is larger than {TOKEN_FILE_MAX_BYTES} bytes")
    return _decode(content)


def _bearer(access_token: str | None) -> Metadata:
    if access_token is None:
        return ()
    token = access_token.lstrip("\ufeff").strip()
    if not re.fullmatch(r"[!-~]+", token):
        # Do not include the token in the error.
        raise InvalidError("access_token", "must be one line, as printed by `quorate token create`")
    return (("authorization", f"Bearer {token}"),)


class Certificates:
    """The TLS files of a client."""

    def __init__(
        self,
        directory: Path_ | None,
        user: str | None,
        ca: Path_ | None,
        cert: Path_ | None,
        key: Path_ | None,
    ) -> None:
        if (cert is None) != (key is None):
            raise InvalidError("cert", "cert and key must be set together")
        self._paths = [None if path is None else Path(path).absolute() for path in (directory, ca, cert, key)]
        self._user = user
        self._contents: list[bytes] = []
        self._credentials: grpc.ChannelCredentials | None = None

    def load(self) -> grpc.ChannelCredentials | None:
        """Returns the same object while the files are unchanged, or None without TLS."""
        directory, ca, cert, key = self._paths
        if directory is not None:
            ca = ca or directory / "ca.crt"
            if cert is None:
                cert, key = _user_files(directory, self._user)
        if ca is None:
            if cert is not None:
                raise InvalidError("ca", "a client certificate also requires the cluster's CA certificate")
            return None
        contents = [_read(ca), *([_read(key, is_secret=True), _read(cert)] if cert and key else [])]
        is_complete = len(contents) >= len(self._contents) and all(b"-----END " in pem for pem in contents)
        if not self._contents or (contents != self._contents and is_complete and not _is_mismatch(cert, key)):
            named = dict(zip(("root_certificates", "private_key", "certificate_chain"), contents))
            self._contents, self._credentials = contents, grpc.ssl_channel_credentials(**named)
        return self._credentials


def _is_mismatch(cert: Path | None, key: Path | None) -> bool:
    """Whether only one of the two files has been replaced so far. gRPC would not check that."""
    try:
        if cert is not None:
            ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_cert_chain(cert, key, password="")
    except ssl.SSLError as error:
        return error.reason in ("KEY_VALUES_MISMATCH", "KEY_TYPE_MISMATCH", "NO_CERTIFICATE_ASSIGNED")
    return False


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
    # Concatenated files may have a byte-order mark, or no line break, before a block.
    text = _decode(content).replace("----------BEGIN ", "-----\n-----BEGIN ")
    lines = (line.strip() for line in re.split("[\r\n\ufeff]", text))
    return "".join(f"{line}\n" for line in lines if line).encode()


def _decode(content: bytes) -> str:
    is_utf16 = content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    return content.decode("utf-16" if is_utf16 else "utf-8", errors="replace")
