#!/usr/bin/env python3
"""Compares the Python, Go and Node.js clients, HTTP and the command line with their counterparts for etcd.

    pip install ./clients/python aetcd
    npm install --prefix tests/bench/clients/node --no-package-lock
    python3 tests/bench/speed/clients.py target/release/quorate --etcd PROGRAM --etcdctl PROGRAM

Each client calls its own store, at `linearizable`. A load takes the arguments STORE ENDPOINTS CALLERS BYTES
SECONDS, and prints its puts per second and then its gets. Exits with 1 if a client is slower than etcd's.
"""

import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import product
from pathlib import Path

from harness.arguments import count, duration, executable, script_parser
from harness.cluster import local_cluster
from harness.etcd import local_etcd
from harness.processes import output_of

HERE = Path(__file__).parent
LOADS = HERE.parent / "clients"
INTERFACES = ["python", "go", "node", "http", "cli"]
CALLERS = [1, 64]
VALUE_BYTES = [256, 100_000]

# Takes the callers, the size of a value and the seconds. Returns the rates of puts and of gets.
Load = Callable[[int, int, float], list[float]]


def program_load(command: Sequence[str], callers: int, size: int, seconds: float) -> list[float]:
    """Runs a load in one process."""
    return [float(line) for line in output_of([*command, str(callers), str(size), str(seconds)]).split()]


def command_load(command: Sequence[str], callers: int, size: int, seconds: float) -> list[float]:
    """Runs a process for each request."""

    def call(began: float, verb: str, value: list[str], caller: int) -> int:
        done = 0
        while not done or time.monotonic() - began < seconds:
            output_of([*command, verb, f"key-{caller}", *value])
            done += 1
        return done

    rates = []
    for verb, value in ("put", ["v" * size]), ("get", []):
        began = time.monotonic()
        with ThreadPoolExecutor(callers) as pool:
            done = sum(pool.map(partial(call, began, verb, value), range(callers)))
        rates.append(done / (time.monotonic() - began))
    return rates


def loads(interface: str, store: str, endpoints: Sequence[str], go_load: str, cli: str) -> Load:
    """Returns the load of one store through an interface."""
    joined = ",".join(endpoints)
    if interface == "cli":
        return partial(command_load, [cli, "--endpoints", joined])
    programs = {
        "python": [sys.executable, str(HERE / "client_load.py"), store],
        "go": [go_load, store],
        "node": ["node", str(LOADS / "node/load.js"), store],
        "http": [go_load, f"{store}-http"],
    }
    return partial(program_load, [*programs[interface], joined])


def main() -> int:
    """Prints one line for each interface, number of callers and size."""
    parser = script_parser(__doc__)
    parser.add_argument("--etcd", type=executable, default="etcd")
    parser.add_argument("--etcdctl", type=executable, default="etcdctl")
    parser.add_argument("--interface", choices=INTERFACES, action="append")
    parser.add_argument("--seconds", type=duration, default=2)
    parser.add_argument("--rounds", type=count, default=3, help="turns of each store; ratios are medians")
    options = parser.parse_args()
    print(f"{'interface':10}{'callers':>8}{'bytes':>8}{'puts/s':>9}{'ratio':>7}{'gets/s':>9}{'ratio':>7}")
    misses = 0
    with tempfile.TemporaryDirectory(prefix="quorate-speed-") as directory:
        go_load = f"{directory}/load"
        output_of(["go", "build", "-C", str(LOADS / "go"), "-o", go_load])
        for interface in options.interface or INTERFACES:
            with local_cluster(options.binary) as cluster, local_etcd(options.etcd) as etcd:
                # As with etcd, the leader is first.
                leader = cluster.nodes[cluster.ranges("default")[0]["leader"] - 1]
                nodes = sorted(cluster.nodes, key=lambda node: node != leader)
                endpoints = [node.http if interface == "http" else node.endpoint for node in nodes]
                ours = loads(interface, "quorate", endpoints, go_load, options.binary)
                theirs = loads(interface, "etcd", etcd.endpoints, go_load, options.etcdctl)
                for size, callers in product(VALUE_BYTES, CALLERS):
                    run = (callers, size, options.seconds)
                    turns = [(ours(*run), theirs(*run)) for _ in range(options.rounds)]
                    line = f"{interface:10}{callers:8}{size:8}"
                    for at in range(2):
                        ratio = statistics.median(one[at] / other[at] for one, other in turns)
                        line += f"{statistics.median(one[at] for one, _ in turns):9.0f}{ratio:7.2f}"
                        misses += ratio < 1
                    print(line, flush=True)
    return 1 if misses else 0


if __name__ == "__main__":
    sys.exit(main())
