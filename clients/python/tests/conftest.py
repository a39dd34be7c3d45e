"""Fixtures: a local cluster, a mock node with scripted failures, and support for `async def` tests."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import itertools
import json
import os
import signal
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from concurrent import futures
from pathlib import Path
from typing import Any

import grpc
import pytest

from quorate._calls import CALLS
from quorate._proto import error_details_pb2 as details

ROOT = Path(__file__).resolve().parents[3]
READY_SECONDS_MAX = 60
STOP_SECONDS_MAX = 20


def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    """Runs tests that are `async def`."""
    if not inspect.iscoroutinefunction(pyfuncitem.obj):
        return None
    names = pyfuncitem._fixtureinfo.argnames
    asyncio.run(pyfuncitem.obj(**{name: pyfuncitem.funcargs[name] for name in names}))
    return True


@pytest.fixture(autouse=True)
def _no_variables(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))  # Hides the saved contexts.
    for name in list(os.environ):
        if name.startswith("QUORATE_"):
            monkeypatch.delenv(name)


def find_program() -> Path | None:
    """Returns the server binary: $QUORATE, or else the one built by cargo."""
    if os.environ.get("QUORATE"):
        return Path(os.environ["QUORATE"]).resolve()
    built = (ROOT / "target" / profile / "quorate" for profile in ("release", "debug"))
    return next((item for item in built if item.exists()), None)


class Cluster:
    """A `quorate dev` cluster in its own directory, on free ports."""

    def __init__(self, program: Path, directory: Path, *arguments: str) -> None:
        self.program = program
        ready_file, log_file = directory / "ready.json", directory / "log"
        command = [
            program,
            "dev",
            "--port",
            "0",
            "--dir",
            directory / "data",
            "--ready-file",
            ready_file,
            *arguments,
        ]
        with log_file.open("wb") as log:
            self._process = subprocess.Popen(command, stdout=log, stderr=log, stdin=subprocess.DEVNULL)
        deadline = time.monotonic() + READY_SECONDS_MAX
        while not ready_file.exists():
            if self._process.poll() is not None or time.monotonic() > deadline:
                self.stop()
                pytest.fail(f"the cluster did not become ready: {log_file.read_text(errors='replace')}")
            time.sleep(0.02)
        self.ready: dict[str, Any] = json.loads(ready_file.read_text())
        self.endpoints: list[str] = self.ready["endpoints"]

    def kill_node(self, node: int) -> None:
        """Kills a node with SIGKILL."""
        os.kill(next(item["pid"] for item in self.ready["nodes"] if item["id"] == node), signal.SIGKILL)

    @contextlib.contextmanager
    def frozen(self, endpoint: str) -> Iterator[None]:
        """Stops a node's process for a while: its port accepts connections, and nothing responds."""
        pid = next(item["pid"] for item in self.ready["nodes"] if item["endpoint"] == endpoint)
        os.kill(pid, signal.SIGSTOP)
        try:
            yield
        finally:
            os.kill(pid, signal.SIGCONT)

    def run(self, *arguments: str) -> str:
        """Runs a `quorate` command against the cluster."""
        command = [self.program, *arguments, "--endpoints", ",".join(self.endpoints)]
        return subprocess.run(command, check=True, capture_output=True, text=True).stdout

    def stop(self, *, at_once: bool = False) -> None:
        """Stops all nodes. With `at_once`, they do not wait for nodes that were killed."""
        if self._process.poll() is None:
            self._process.send_signal(signal.SIGINT)
            if at_once:
                time.sleep(0.1)
                self._process.send_signal(signal.SIGINT)
            try:
                self._process.wait(STOP_SECONDS_MAX)
            except subprocess.TimeoutExpired:
                self._process.kill()
                self._process.wait()


@pytest.fixture(scope="session")
def program() -> Path:
    found = find_program()
    if found is None:
        pytest.skip("no server binary: set QUORATE or run `cargo build`")
    return found


@pytest.fixture(scope="session")
def cluster(program: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A cluster shared by tests, with separate keyspaces for the asyncio and blocking tests."""
    cluster = Cluster(program, tmp_path_factory.mktemp("cluster"))
    try:
        for kind in ("counter", "set", "map"):
            cluster.run("keyspace", "create", f"{kind}s", "--mode", "eventual", "--conflict", kind)
        for directory in ("aio", "sync"):
            for mode in ("mixed", "strong", "eventual"):
                cluster.run("keyspace", "create", f"{directory}-{mode}", "--mode", mode)
        yield cluster
    finally:
        cluster.stop()


def _connect_arguments(mode: str) -> Any:
    def arguments(cluster: Cluster, request: pytest.FixtureRequest) -> dict[str, Any]:
        return {"endpoints": cluster.endpoints, "keyspace": f"{request.path.parent.name}-{mode}"}

    return pytest.fixture(arguments, name=mode)


# The arguments of `connect` for a keyspace of each mode.
mixed, strong, eventual = map(_connect_arguments, ("mixed", "strong", "eventual"))


@pytest.fixture
def start_cluster(program: Path, tmp_path: Path) -> Iterator[Callable[..., Cluster]]:
    """Starts a private cluster, whose nodes the test may kill. Extra arguments go to `quorate dev`."""
    clusters: list[Cluster] = []

    def start(*arguments: str) -> Cluster:
        clusters.append(Cluster(program, tmp_path, *arguments))
        return clusters[-1]

    yield start
    for item in clusters:
        item.stop(at_once=True)


@pytest.fixture(scope="module")
def five_nodes(program: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A cluster in which each range is on three of five nodes, with the keyspaces `hashed` and `split`."""
    cluster = Cluster(program, tmp_path_factory.mktemp("five"), "--nodes", "5")
    try:
        cluster.run("keyspace", "create", "hashed", "--replication", "3", "--partitioning", "hash(6)")
        cluster.run("keyspace", "create", "split", "--replication", "3", "--split", "by-hand")
        cluster.run("range", "split", "routed/2", "--keyspace", "split")
        yield cluster
    finally:
        cluster.stop(at_once=True)


@pytest.fixture
def relay() -> Iterator[Callable[..., str]]:
    """Starts TCP load balancers, which call `on_request` for each request with a key under `routed/`.

    Its attribute `connections` has the connections that clients have not closed yet.
    """
    listeners: list[socket.socket] = []
    connections: set[socket.socket] = set()

    def copy(source: socket.socket, sink: socket.socket, on_request: Callable[[], None]) -> None:
        with contextlib.suppress(OSError), source:
            sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := source.recv(1 << 16):
                if b"routed/" in data:
                    on_request()
                sink.sendall(data)
            sink.shutdown(socket.SHUT_WR)
        connections.discard(source)

    def accept(listener: socket.socket, targets: list[str], on_request: Callable[[], None]) -> None:
        with contextlib.suppress(OSError):
            for host, port in itertools.cycle(target.split(":") for target in targets):
                inbound, outbound = listener.accept()[0], socket.create_connection((host, int(port)))
                connections.add(inbound)
                for arguments in [(inbound, outbound, on_request), (outbound, inbound, lambda: None)]:
                    threading.Thread(target=copy, args=arguments, daemon=True).start()

    def start(targets: list[str], on_request: Callable[[], None] = lambda: None) -> str:
        listeners.append(socket.create_server(("127.0.0.1", 0)))
        threading.Thread(target=accept, args=(listeners[-1], targets, on_request), daemon=True).start()
        return f"127.0.0.1:{listeners[-1].getsockname()[1]}"

    start.connections = connections
    yield start
    for listener in listeners:
        listener.shutdown(socket.SHUT_RDWR)
        listener.close()


class MockNode:
    """A mock node that records requests and responds or fails as scripted."""

    def __init__(self, handler: Callable[[Any, grpc.ServicerContext], Any], address: str) -> None:
        self.requests: list[Any] = []
        by_path = {path: (request, response) for request, (path, response) in CALLS.items()}

        def handle(request: Any, context: grpc.ServicerContext) -> Any:
            self.requests.append(request)
            return handler(request, context)

        class Handler(grpc.GenericRpcHandler):
            def service(self, call: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler | None:
                if call.method not in by_path:
                    return None
                request, response = by_path[call.method]
                return grpc.unary_unary_rpc_method_handler(
                    handle, request.FromString, response.SerializeToString
                )

        self._server = grpc.server(futures.ThreadPoolExecutor(4), handlers=[Handler()])
        self.endpoint = f"{address.rpartition(':')[0]}:{self._server.add_insecure_port(address)}"
        self._server.start()

    def stop(self) -> None:
        self._server.stop(None).wait()


@pytest.fixture
def node() -> Iterator[Callable[..., MockNode]]:
    """Starts mock nodes, and stops them after the test."""
    nodes: list[MockNode] = []

    def start(handler: Callable[[Any, grpc.ServicerContext], Any], address: str = "127.0.0.1:0") -> MockNode:
        nodes.append(MockNode(handler, address))
        return nodes[-1]

    yield start
    for item in nodes:
        item.stop()


def fail_with(context: grpc.ServicerContext, code: grpc.StatusCode, reason: str, **metadata: str) -> None:
    """Fails a call with an error in the server's format."""
    info = details.ErrorInfo(reason=reason, domain="quorate", metadata=metadata)
    detail = details.Detail(
        type_url="type.googleapis.com/google.rpc.ErrorInfo", value=info.SerializeToString()
    )
    status = details.Status(code=code.value[0], message=reason, details=[detail])
    context.set_trailing_metadata((("grpc-status-details-bin", status.SerializeToString()),))
    context.abort(code, reason)


@pytest.fixture(name="fail_with")
def _fail_with() -> Callable[..., None]:
    return fail_with
