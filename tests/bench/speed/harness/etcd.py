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
from harness.processes import BenchmarkError, background, wait_until

NODES = 3
CLIENTS = 64
CONNECTIONS = 8
VALUE_BYTES = 256
READ_KEY = "read"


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
        yield prepare(Servers(endpoints, pids))


def prepare(servers: Servers) -> Servers:
    """Waits until every endpoint has accepted a put of `READ_KEY`, and returns them with the leader first.

    A single client then calls the fastest node of each store.
    """
    fields = {"key": READ_KEY.encode(), "value": bytes(VALUE_BYTES)}
    body = json.dumps({name: base64.b64encode(data).decode() for name, data in fields.items()})

    def put(endpoint: str) -> bool:
        try:
            LOCAL_HTTP.open(f"http://{endpoint}/v3/kv/put", body.encode(), timeout=5).close()
        except OSError:
            return False
        return True

    def is_follower(endpoint: str) -> bool:
        with LOCAL_HTTP.open(f"http://{endpoint}/v3/maintenance/status", b"{}", timeout=5) as response:
            status = json.load(response)
        return bool(status.get("leader") != status["header"]["member_id"])

    wait_until("etcd's API to accept a put", lambda: all(map(put, servers.endpoints)), 30)
    return Servers(sorted(servers.endpoints, key=is_follower), servers.pids)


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
    errors = report.partition("Error distribution:")[2]
    # etcd fails an STM transaction whose second read reaches a lagging member. The rate omits those.
    errors = re.sub(r".*required revision is a future revision", "", errors).strip()
    if errors or not rates:
        raise BenchmarkError(f"etcd's benchmark failed: {(errors or report)[-500:].strip()}")
    return float(rates[-1])
