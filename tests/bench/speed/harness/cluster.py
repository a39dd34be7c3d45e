"""A temporary Quorate cluster on free loopback ports."""

import json
import subprocess
import tempfile
import urllib.request
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from ports import free_ports

from harness.processes import BenchmarkError, background, cpu_seconds, output_of, wait_until

# Requests to local nodes must not go through a proxy that the environment names.
LOCAL_HTTP = urllib.request.build_opener(urllib.request.ProxyHandler({}))


@dataclass(frozen=True)
class Node:
    """A server process, with its gRPC and HTTP addresses."""

    pid: int
    endpoint: str
    http: str


@dataclass(frozen=True)
class Cluster:
    """A running cluster. Its nodes run `binary`, and commands run `client`."""

    binary: str
    client: str
    dir: Path
    nodes: list[Node]
    etcd_endpoints: list[str]
    certs_dir: str | None

    @property
    def pids(self) -> list[int]:
        return [node.pid for node in self.nodes]

    def command(self, *arguments: str, keyspace: str = "default", output: str = "json") -> list[str]:
        """Returns the command line that runs `arguments` against this cluster."""
        endpoints = ",".join(node.endpoint for node in self.nodes)
        options = ["--endpoints", endpoints, "--keyspace", keyspace, "--output", output]
        certs = ["--certs-dir", self.certs_dir] if self.certs_dir else []
        return [self.client, *options, *certs, *arguments]

    def run(self, *arguments: str, keyspace: str = "default") -> str:
        """Runs a command and returns its JSON output as text."""
        return output_of(self.command(*arguments, keyspace=keyspace))

    def bench(self, arguments: Sequence[str], keyspace: str) -> str:
        """Runs `quorate bench`."""
        return self.run("bench", *arguments, keyspace=keyspace)

    def start(self, *arguments: str, keyspace: str = "default") -> subprocess.Popen[bytes]:
        """Starts a command whose JSON output goes to a pipe."""
        return subprocess.Popen(self.command(*arguments, keyspace=keyspace), stdout=subprocess.PIPE)

    def create(self, keyspace: str, *options: str) -> None:
        """Creates a keyspace, and waits until all its ranges have a leader."""
        self.run("keyspace", "create", keyspace, *options, "--timeout", "60s")
        if "eventual" not in options:
            wait_until("leaders", lambda: all(one["leader"] for one in self.ranges(keyspace)), 120)

    def ranges(self, keyspace: str, *, hashes: bool = False) -> list[dict[str, Any]]:
        """Returns the ranges of a keyspace as `quorate ranges` describes them."""
        text = self.run("ranges", "--of", keyspace, "--hash" if hashes else "--no-hash", "--timeout", "60s")
        return list(json.loads(text)["ranges"])

    def join(self, node: int) -> AbstractContextManager[object]:
        """Runs an additional node with this ID. Commands still connect to the first three."""
        port, http = free_ports(2)
        command = [self.binary, "server", "--id", str(node), "--dir", str(self.dir / f"node-{node}")]
        command += ["--listen", f"127.0.0.1:{port}", "--http-listen", f"127.0.0.1:{http}"]
        command += ["--cluster", "dev", "--join", "--peer", f"1={self.nodes[0].endpoint}"]
        return background(command)

    def cpu_seconds(self) -> float:
        """Returns the total CPU time of the nodes."""
        return sum(map(cpu_seconds, self.pids))

    def metrics(self) -> Iterator[tuple[str, float]]:
        """Yields the metric samples of all nodes: name with labels, and value."""
        for node in self.nodes:
            with LOCAL_HTTP.open(f"http://{node.http}/metrics", timeout=5) as response:
                lines = response.read().decode().splitlines()
            for line in lines:
                if line and not line.startswith("#"):
                    name, _, value = line.rpartition(" ")
                    yield name, float(value)

    def overlay_rows(self) -> float:
        """Returns the size of the largest overlay: the eventual writes that a replica has outside its log."""
        sizes = (value for name, value in self.metrics() if name.startswith("quorate_overlay_rows"))
        return max(sizes, default=0)

    def wait_for_absorption(self) -> float:
        """Returns the seconds until the logs have all eventual writes."""
        return wait_until("absorption", lambda: self.overlay_rows() == 0, 300)


@contextmanager
def local_cluster(
    binary: str, options: Sequence[str] = (), *, client: str | None = None
) -> Iterator[Cluster]:
    """Runs `quorate dev` with these options in a directory under `$TMPDIR`, which is deleted on exit."""
    with tempfile.TemporaryDirectory(prefix="quorate-speed-") as directory:
        ready = Path(directory, "ready")
        dev = [binary, "dev", "--port", "0", "--dir", f"{directory}/data", "--ready-file", str(ready)]
        with background([*dev, *options]) as process:
            wait_until("the cluster to start", lambda: ready.exists() or process.poll() is not None)
            if not ready.exists():
                raise BenchmarkError(f"failed to start `{binary} dev`: exit code {process.returncode}")
            described = json.loads(ready.read_text())
            yield Cluster(
                binary=binary,
                client=client or binary,
                dir=Path(directory),
                nodes=[Node(node["pid"], node["endpoint"], node["http"]) for node in described["nodes"]],
                etcd_endpoints=described.get("etcd", []),
                certs_dir=described.get("certs"),
            )
