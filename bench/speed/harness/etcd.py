"""A temporary three-node etcd cluster, and etcd's `benchmark` tool."""

import base64
import json
import re
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass

from ports import free_ports

from harness.cluster import LOCAL_HTTP
from harness.processes import BenchmarkError, background, output_of, wait_until

NODES = 3
CLIENTS = 64
CONNECTIONS = 8
VALUE_BYTES = 256
# The tool takes a number of requests, not a duration. This is the rate that converts one to the other.
REQUESTS_PER_SECOND = 10_000
READ_KEY = "read"
PUTS = ["put", "--key-size=16", f"--val-size={VALUE_BYTES}", "--key-space-size=10000"]
READS = ["range", READ_KEY, "--consistency=l"]


@dataclass(frozen=True)
class Servers:
    """The client endpoints and process IDs of a cluster that serves etcd's API."""

    endpoints: list[str]
    pids: list[int]


@contextmanager
def local_etcd(binary: str) -> Iterator[Servers]:
    """Starts etcd on free loopback ports, with default settings other than its quota."""
    pids = []
    endpoints = [f"127.0.0.1:{port}" for port in free_ports(NODES)]
    peers = [f"http://127.0.0.1:{port}" for port in free_ports(NODES)]
    members = ",".join(f"node-{node}={peer}" for node, peer in enumerate(peers))
    with tempfile.TemporaryDirectory(prefix="quorate-speed-") as directory, ExitStack() as stack:
        for node, peer in enumerate(peers):
            client = f"http://{endpoints[node]}"
            command = [binary, "--name", f"node-{node}", "--data-dir", f"{directory}/{node}"]
            command += ["--listen-client-urls", client, "--advertise-client-urls", client]
            command += ["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer]
            command += ["--initial-cluster", members, "--log-level", "error"]
            command += ["--quota-backend-bytes", str(8 << 30)]
            process = stack.enter_context(background(command))
            pids.append(process.pid)
            # A graceful stop would wait for seconds to hand over leadership.
            stack.callback(process.kill)
        yield Servers(endpoints, pids)


def prepare(endpoints: Sequence[str]) -> None:
    """Waits until every endpoint has accepted a put of the key that `READS` reads."""
    fields = {"key": READ_KEY.encode(), "value": bytes(VALUE_BYTES)}
    body = json.dumps({name: base64.b64encode(data).decode() for name, data in fields.items()})

    def put(endpoint: str) -> bool:
        try:
            LOCAL_HTTP.open(f"http://{endpoint}/v3/kv/put", body.encode(), timeout=5).close()
        except OSError:
            return False
        return True

    wait_until("etcd's API to accept a put", lambda: all(map(put, endpoints)), 30)


def requests_for(seconds: float) -> int:
    """Returns a number of requests that takes roughly this long."""
    return round(seconds * REQUESTS_PER_SECOND)


def benchmark(tool: str, endpoints: Sequence[str], workload: Sequence[str], requests: int) -> float:
    """Runs one of the workloads above, and returns the requests per second."""
    return parse_rate(output_of(tool_command(tool, endpoints, [*workload, f"--total={requests}"])))


def tool_command(
    tool: str, endpoints: Sequence[str], workload: Sequence[str], clients: int = CLIENTS
) -> list[str]:
    """Returns the command line that runs a workload."""
    return [
        tool,
        f"--endpoints={','.join(endpoints)}",
        f"--conns={CONNECTIONS}",
        f"--clients={clients}",
        *workload,
    ]


def parse_rate(report: str) -> float:
    """Reads the tool's report. Raises `BenchmarkError` for failed requests, which its exit code omits."""
    # A report on watches begins with the rate of their creation.
    rates = re.findall(r"Requests/sec:\s*([\d.]+)", report)
    if not rates or "Error distribution" in report:
        raise BenchmarkError(f"etcd's benchmark failed: {report[-500:].strip()}")
    return float(rates[-1])
