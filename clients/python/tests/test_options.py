"""Client configuration. The cases that all clients share are in clients/conformance/policies.txt."""

import grpc
import pytest

from quorate import InvalidError, connect


def options(*arguments, **named):
    return connect(*arguments, **named)._link.options


@pytest.mark.parametrize(
    ("named", "field"),
    [
        ({"endpoints": []}, "endpoints"),
        ({"endpoints": "localhost"}, "endpoints"),
        ({"endpoints": ["a:1"] * 65}, "endpoints"),
        ({"timeout": 0}, "timeout"),
        ({"timeout": float("nan")}, "timeout"),
        ({"cert": "a"}, "cert"),
        ({"cert": "a", "key": "b"}, "ca"),
    ],
)
def test_invalid_options_are_rejected(named, field):
    with pytest.raises(InvalidError) as rejected:
        connect(**named)
    assert rejected.value.field == field


def test_user_is_required_only_if_there_are_several_certificates(tmp_path):
    for name in ("ca.crt", "client.ada.crt", "client.ada.key"):
        (tmp_path / name).write_text("certificate")
        (tmp_path / name).chmod(0o600)
    assert options("a:1,http://b:2", certs_dir=tmp_path).target(0)[1] is not None
    assert options("a:1,http://b:2", certs_dir=tmp_path).target(1) == ("b:2", None)
    (tmp_path / "client.ada.key").chmod(0o644)
    with pytest.raises(InvalidError, match="chmod 600"):
        connect(certs_dir=tmp_path)
    (tmp_path / "client.ben.crt").write_text("certificate")
    with pytest.raises(InvalidError, match="ada, ben"):
        connect(certs_dir=tmp_path)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be"])
def test_cert_manager_files_are_read_in_any_encoding(tmp_path, monkeypatch, encoding):
    for name in ("ca.crt", "tls.crt", "tls.key"):
        (tmp_path / name).write_bytes(f"\ufeff{name}\r\n  end\r\n".encode(encoding))
        (tmp_path / name).chmod(0o600)
    read = {}
    monkeypatch.setattr(grpc, "ssl_channel_credentials", lambda **files: read.update(files))
    options(certs_dir=tmp_path)
    assert read == {
        "root_certificates": b"ca.crt\nend\n",
        "certificate_chain": b"tls.crt\nend\n",
        "private_key": b"tls.key\nend\n",
    }
