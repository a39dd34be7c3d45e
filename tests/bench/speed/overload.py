#!/usr/bin/env python3
"""Offers puts at fixed rates to three nodes with a CPU limit, and measures how many are served. Needs Go.

cargo build --release
python3 tests/bench/speed/overload.py target/release/quorate [--etcd PROGRAM] [--plot FILE]

Exits with 1 if Quorate serves less than 0.6 of its capacity at 1.5 times that load, or loses a lock.
"""

import json
import math
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from harness.arguments import count, executable, script_parser
from harness.cluster import Cluster, local_cluster
from harness.cpu_limit import cpu_limit
from harness.etcd import local_etcd
from harness.processes import background, output_of, wait_until
from report.plot import render_overload

APIS = ["pipeline", "grpc", "http", "etcd"]
CORES = 0.2
DEPTH = 512
CAPACITY_SECONDS = 4
# Enough for the timeout of a request, so that none waits for an earlier one.
IN_FLIGHT_SECONDS = 5.5
GOAL_LOAD, GOAL_SERVED = 1.5, 0.6

# Offers puts for some seconds, at a rate or, if that is 0, as fast as possible. Returns the served rate.
Load = Callable[[float, int], float]


def pipeline_load(cluster: Cluster) -> Load:
    def run(rate: float, seconds: int) -> float:
        options = ["--workload", "put", "--keys", "1000", "--depth", str(DEPTH), "--warmup", "0s"]
        if rate:
            options += [
                "--rate",
                f"{rate:.0f}",
                "--clients",
                str(math.ceil(rate * IN_FLIGHT_SECONDS / DEPTH)),
            ]
        command = cluster.command("bench", *options, "--duration", f"{seconds}s")
        report = subprocess.run(command, capture_output=True, check=False).stdout
        # There is no report if nothing succeeds.
        return int(json.loads(report).get("ops", 0)) / seconds if report else 0.0

    return run


def unary_load(generator: str, api: str, endpoints: Sequence[str]) -> Load:
    command = [generator, "-api", api, "-endpoints", ",".join(endpoints)]
    return lambda rate, seconds: float(output_of([*command, "-rate", str(rate), "-duration", f"{seconds}s"]))


def measure(name: str, load: Load, pids: Sequence[int], loads: Sequence[float], seconds: int) -> list[float]:
    """Returns the served share of the capacity at each load."""
    shares = []
    with cpu_limit(pids, CORES):
        capacity = statistics.median(load(0, CAPACITY_SECONDS) for _ in range(3))
    for factor in loads:
        with cpu_limit(pids, CORES):
            shares.append(load(capacity * factor, seconds) / capacity)
        print(f"{name}: capacity {capacity:.0f}/s, offered {factor:g}, served {shares[-1]:.2f}", flush=True)
        # Lets the cluster finish its backlog.
        time.sleep(2)
    return shares


def measure_quorate(
    binary: str, generator: str, api: str, loads: Sequence[float], seconds: int
) -> tuple[list[float], bool]:
    """Returns the served shares, and whether a lock was held throughout."""
    with local_cluster(binary, ["--etcd-port", "0"]) as cluster:
        endpoints = {
            "grpc": [node.endpoint for node in cluster.nodes],
            "http": [node.http for node in cluster.nodes],
            "etcd": cluster.etcd_endpoints,
        }
        load = pipeline_load(cluster) if api == "pipeline" else unary_load(generator, api, endpoints[api])
        held = cluster.dir / "held"
        command = ["sh", "-c", 'touch "$0" && exec sleep infinity', str(held)]
        with background(cluster.command("lock", "overload", "--ttl", "5s", "--", *command)) as lock:
            wait_until("the lock", held.exists)
            before = leader_changes(cluster)
            shares = measure(api, load, cluster.pids, loads, seconds)
            is_held = lock.poll() is None
        changes = leader_changes(cluster) - before
        print(f"{api}: lock {'held' if is_held else 'LOST'}, {changes:g} leader changes")
        return shares, is_held


def leader_changes(cluster: Cluster) -> float:
    return sum(value for name, value in cluster.metrics() if name.startswith("quorate_leader_changes_total"))


def main() -> None:
    parser = script_parser(__doc__)
    parser.add_argument("--apis", nargs="+", choices=APIS, default=APIS)
    parser.add_argument("--loads", nargs="+", type=float, default=[0.5, 1, GOAL_LOAD, 2])
    parser.add_argument("--seconds", type=count, default=20)
    parser.add_argument("--etcd", type=executable, help="also measure this etcd server")
    parser.add_argument("--plot", type=Path, help="write an SVG file")
    options = parser.parse_args()
    curves, is_met = {}, True
    with tempfile.TemporaryDirectory(prefix="quorate-speed-") as directory:
        generator, source = f"{directory}/open-loop", Path(__file__).parents[1] / "open-loop"
        output_of(["go", "build", "-C", str(source), "-buildvcs=false", "-o", generator, "."])
        for api in options.apis:
            shares, is_held = measure_quorate(options.binary, generator, api, options.loads, options.seconds)
            curve = curves[f"Quorate, {api}"] = dict(zip(options.loads, shares, strict=True))
            is_met &= is_held and curve.get(GOAL_LOAD, GOAL_SERVED) >= GOAL_SERVED
        if options.etcd:
            with local_etcd(options.etcd) as etcd:
                load = unary_load(generator, "etcd", etcd.endpoints)
                shares = measure("etcd itself", load, etcd.pids, options.loads, options.seconds)
                curves["etcd"] = dict(zip(options.loads, shares, strict=True))
    if options.plot:
        options.plot.write_text(render_overload(curves))
    sys.exit(not is_met)


if __name__ == "__main__":
    main()
