"""Generated code, README examples and TLS."""

import os
import re
import runpy
import socket
import subprocess
import sys
from pathlib import Path

import pytest

import quorate
from quorate._proto import error_details_pb2, kv_pb2, topology_pb2, watch_pb2

PYTHON_DIR = Path(__file__).resolve().parents[1]
ROOT = PYTHON_DIR.parents[1]
README = (PYTHON_DIR / "README.md").read_text(encoding="utf-8")


def test_generated_code_matches_the_proto_files(tmp_path):
    protoc = pytest.importorskip("grpc_tools.protoc", reason="grpcio-tools is not installed")
    from google.protobuf.descriptor_pb2 import FileDescriptorProto, FileDescriptorSet

    for directory, name, module in [
        (ROOT / "proto" / "proto", "quorate/v1/kv.proto", kv_pb2),
        (ROOT / "proto" / "proto", "quorate/v1/watch.proto", watch_pb2),
        (PYTHON_DIR, "error_details.proto", error_details_pb2),
        (PYTHON_DIR.parent, "topology.proto", topology_pb2),
    ]:
        out = tmp_path / "descriptors"
        assert protoc.main(["protoc", f"-I{directory}", f"--descriptor_set_out={out}", name]) == 0
        expected = FileDescriptorSet.FromString(out.read_bytes()).file[0]
        committed = FileDescriptorProto.FromString(module.DESCRIPTOR.serialized_pb)
        names = re.compile(r' *json_name: ".*"\n')
        assert names.sub("", str(committed)) == names.sub("", str(expected)), "run clients/python/generate"


@pytest.mark.parametrize("implementation", ["upb", "python"])
def test_stubs_from_the_guide_work_beside_the_client(cluster, tmp_path, implementation):
    guide = (ROOT / "docs" / "guide" / "grpc.md").read_text(encoding="utf-8")
    command, program = re.findall(r"```(?:shell|python)\n(.*?)```", guide, re.DOTALL)
    (tmp_path / "proto").symlink_to(ROOT / "proto")
    subprocess.run(command.replace("python", sys.executable, 1), shell=True, cwd=tmp_path, check=True)
    program = program.replace("127.0.0.1:7450", cluster.endpoints[0])
    environment = {**os.environ, "PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION": implementation}
    done = subprocess.run(
        [sys.executable, "-c", program], cwd=tmp_path, env=environment, capture_output=True, text=True
    )
    assert (done.returncode, done.stdout) == (0, "b'one'\n"), done.stderr


def test_generated_sync_code_is_up_to_date():
    for path, text in runpy.run_path(str(PYTHON_DIR / "generate"))["sync_files"]().items():
        assert path.read_text(encoding="utf-8") == text, "run clients/python/generate"


EXAMPLES = re.findall(r"```python\n(.*?)```", README, re.DOTALL)


@pytest.mark.parametrize("number", range(len(EXAMPLES)))
def test_readme_examples_print_the_expected_output(cluster, number):
    """Runs each example separately, and compares its output with its comments."""
    example = EXAMPLES[number]
    environment = {**os.environ, "QUORATE_ENDPOINTS": ",".join(cluster.endpoints)}
    done = subprocess.run([sys.executable, "-c", example], env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    printed = re.findall(r"print\(.*\)  # (.*)", example)
    assert done.stdout.splitlines() == printed


def test_secure_cluster_requires_certificates(start_cluster, monkeypatch):
    cluster = start_cluster("--secure", "--nodes", "1")
    certs_dir = Path(cluster.ready["certs"])
    with quorate.connect(cluster.endpoints, certs_dir=certs_dir) as client:
        client.put("k", "v")
        assert client.get("k").text == "v"
    port = cluster.endpoints[0].rpartition(":")[2]
    with quorate.connect(f"localhost:{port}", certs_dir=certs_dir) as client:
        assert client.get("k")
    # The certificate is valid for the address, but not for this name.
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: [(0, 0, 0, "", ("127.0.0.1", port))])
    with (
        quorate.connect(f"other.localhost:{port}", certs_dir=certs_dir, timeout=0.5) as misnamed,
        pytest.raises(quorate.LostError),
    ):
        misnamed.get("k")
    with quorate.connect(cluster.endpoints, ca=certs_dir / "ca.crt") as nobody:
        with pytest.raises(quorate.ServerError) as rejection:
            nobody.get("k")
        assert rejection.value.reason == "UNAUTHENTICATED"
    with (
        quorate.connect(cluster.endpoints, timeout=0.5) as plain,
        pytest.raises(quorate.ClientError, match=r"TLS|GOAWAY"),
    ):
        plain.get("k")
