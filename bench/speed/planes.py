#!/usr/bin/env python3
"""Measures the cost of keeping a key in both stores: three nodes, 256-byte values, in one run.

    cargo build --profile dist
    python3 bench/speed/planes.py target/dist/quorate [--only overhead|fence|absorption]

overhead    strong puts in a keyspace of mode mixed, without eventual traffic, against mode strong
fence       linearizable gets with a fence against those without, with an empty overlay
absorption  eventual writes at a fixed rate, then none: the time until all are absorbed and the
            replicas converge, the absorption lag, and the slowdown of concurrent strong puts compared
            with the same eventual writes to a keyspace without a log

Workloads alternate; the medians of the rounds are compared.
"""

import re
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import replace

from harness.arguments import rounds_parser
from harness.cluster import Cluster, local_cluster
from harness.load import Load, Result, compare
from harness.processes import BenchmarkError, wait_until


def overhead(cluster: Cluster, seconds: float, rounds: int) -> None:
    """Compares strong puts in keyspaces of mode strong and mixed."""
    modes = ["strong", "mixed"]
    for mode in modes:
        cluster.create(mode, "--mode", mode)
    for name, clients, depth in [("put, 64 unary", 64, 1), ("put, 256 in flight", 4, 64)]:
        compare(
            name, rounds, {mode: Load(seconds, "put", clients, depth, mode).on(cluster) for mode in modes}
        )


def fence(cluster: Cluster, seconds: float, rounds: int) -> None:
    """Compares linearizable gets without and with a fence."""
    for name, clients, depth in [("1 client", 1, 1), ("64 unary", 64, 1), ("256 in flight", 4, 64)]:
        plain = Load(seconds, "get", clients, depth)
        fenced = replace(plain, options=("--fence",))
        compare(f"get, {name}", rounds, {"plain": plain.on(cluster), "fenced": fenced.on(cluster)})


def is_settled(cluster: Cluster) -> bool:
    """Whether, in each range of the default keyspace, the overlay is empty and all replicas are equal."""
    for one in cluster.ranges("default", hashes=True):
        replicas = one["replicas"]
        if any(not replica["hash"] or replica["eventual"]["overlay_rows"] for replica in replicas):
            return False
        if len({(replica["hash"], replica["eventual"]["hash"]) for replica in replicas}) > 1:
            return False
    return True


def overlay_rows(cluster: Cluster) -> float:
    """Returns the size of the largest overlay: the eventual writes that a replica holds outside its log."""
    sizes = (value for name, value in cluster.metrics() if name.startswith("quorate_overlay_rows"))
    return max(sizes, default=0)


def lag_p99(cluster: Cluster) -> float:
    """Returns an upper bound of the p99 time from a write to its absorption at the leader, in seconds."""
    counts: dict[float, float] = {}
    for name, value in cluster.metrics():
        bound = re.fullmatch(r'quorate_absorption_lag_seconds_bucket\{le="(.*)"\}', name)
        if bound:
            counts[float(bound[1])] = counts.get(float(bound[1]), 0) + value
    if not counts:
        raise BenchmarkError("no write was absorbed")
    return min(bound for bound, total in counts.items() if total >= 0.99 * counts[float("inf")])


def absorption(cluster: Cluster, load: Load) -> None:
    """Measures how far absorption lags behind a load of eventual puts."""
    rows = [0.0]
    with ThreadPoolExecutor() as pool:
        running = pool.submit(load.run, cluster)
        while wait([running], timeout=1).not_done:
            rows.append(overlay_rows(cluster))
    puts = running.result()
    settled = wait_until("the replicas to converge", lambda: is_settled(cluster))
    print(
        f"eventual puts {puts.per_second:.0f}/s for {load.seconds} s, errors {puts.errors}, "
        f"p99 {puts.p99_us / 1000:.1f} ms; absorption lag p99 at most {lag_p99(cluster)} s; "
        f"overlay rows at most {max(rows):.0f}; converged {settled:.2f} s after the last write",
        flush=True,
    )


def interference(cluster: Cluster, load: Load) -> None:
    """Measures strong puts during a load of eventual puts, with and without absorption."""
    cluster.create("other", "--mode", "strong")
    cluster.create("speed", "--mode", "eventual")
    strong = Load(load.seconds, clients=64, depth=1, keyspace="other").on(cluster)

    def during(keyspace: str) -> Result:
        with ThreadPoolExecutor() as pool:
            running = pool.submit(strong)
            puts = replace(load, keyspace=keyspace).run(cluster)
        print(f"eventual puts to {keyspace}: {puts.per_second:.0f}/s, errors {puts.errors}")
        return running.result()

    variants = {"alone": strong, "no log": lambda: during("speed"), "absorbed": lambda: during("default")}
    compare("strong puts", 1, variants)


def main() -> None:
    parser = rounds_parser(__doc__, seconds=5, rounds=3)
    parser.add_argument("--rate", type=int, default=10_000, help="eventual writes per second")
    parser.add_argument("--load-seconds", type=int, default=60, help="duration of the eventual writes")
    parser.add_argument("--only", choices=["overhead", "fence", "absorption"])
    options = parser.parse_args()
    with local_cluster(options.binary) as cluster:
        if options.only in (None, "overhead"):
            overhead(cluster, options.seconds, options.rounds)
        if options.only in (None, "fence"):
            fence(cluster, options.seconds, options.rounds)
        if options.only in (None, "absorption"):
            rate = ("--rate", str(options.rate))
            load = Load(options.load_seconds, clients=8, depth=64, level="eventual:one", options=rate)
            absorption(cluster, load)
            interference(cluster, replace(load, seconds=max(options.seconds, load.seconds / 6)))


if __name__ == "__main__":
    main()
