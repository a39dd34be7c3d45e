#!/usr/bin/env python3
"""Measures the impact on clients while a cluster grows and shrinks.

    cargo build --release
    python3 tests/bench/speed/grow.py target/release/quorate [--megabytes 1000] [--ranges 100] [--rate 250]

Three nodes get data on both paths, in one range that splits by itself. Then clients write at a steady rate:
with no moves, while two nodes join and receive replicas, and while the first node is drained.
Latencies are compared with the baseline. Finally, all keys are checked against the loaded data.
"""

import hashlib
import json
import os
import statistics
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from functools import partial

from harness.arguments import count, script_parser
from harness.cluster import Cluster, local_cluster
from harness.load import Load, Result
from harness.processes import BenchmarkError

KEYSPACE = "grows"
LEVELS = ["linearizable", "eventual:quorum"]
VALUE_BYTES = 4000
ROUND_SECONDS = 10
PHASE_MAX_SECONDS = 900
PUTS_PER_SECOND = 250


def value_of(key: str) -> str:
    """Returns the value that is loaded for a key."""
    return hashlib.shake_128(key.encode()).hexdigest(VALUE_BYTES // 2)


def shares(counts: Counter[int]) -> dict[int, float]:
    """Returns each node's key count as a multiple of an equal share."""
    return {node: round(keys * len(counts) / counts.total(), 2) for node, keys in sorted(counts.items())}


@dataclass
class Scenario:
    """A keyspace of `keys` loaded keys, which gets `rate` puts a second. `errors` counts failed puts."""

    cluster: Cluster
    keys: int
    rate: int = PUTS_PER_SECOND
    round_seconds: float = ROUND_SECONDS
    log: Callable[[str], None] = print
    errors: float = 0

    def load(self) -> None:
        """Loads keys interleaved with those of `bench`, so that it writes to all ranges."""

        def load_through(level: str) -> None:
            first = LEVELS.index(level)
            path = self.cluster.dir / f"{first}.jsonl"
            with path.open("w", encoding="utf-8") as file:
                for number in range(first, self.keys, len(LEVELS)):
                    key = f"bench/{number:012}/loaded"
                    print(json.dumps({"key": key, "value": value_of(key)}), file=file)
            self.cluster.run("import", str(path), "--level", level, "--timeout", "60s", keyspace=KEYSPACE)
            path.unlink()

        began = time.monotonic()
        with ThreadPoolExecutor() as pool:
            list(pool.map(load_through, LEVELS))
        self.log(f"loaded     {self.keys * VALUE_BYTES / 1e6:.0f} MB in {time.monotonic() - began:.0f} s")

    def check(self) -> None:
        """Raises `BenchmarkError` unless all loaded keys have their values."""
        with self.cluster.start("scan", "--timeout", "60s", keyspace=KEYSPACE) as scan:
            rows = map(json.loads, scan.stdout or [])
            right = sum(
                row["key"].endswith("/loaded") and row["value"] == value_of(row["key"]) for row in rows
            )
        self.log(f"read back  {right} of {self.keys} keys")
        if right != self.keys:
            raise BenchmarkError("keys were lost")

    def held(self) -> Counter[int]:
        """Returns the number of loaded keys per node."""
        counts: Counter[int] = Counter()
        for one in self.cluster.ranges(KEYSPACE):
            first = int(one["start"].split("/")[1]) if one.get("start") else 0
            end = int(one["end"].split("/")[1]) if one.get("end") else self.keys
            voters = [replica["node"] for replica in one["replicas"] if replica["role"] != "learner"]
            counts.update(dict.fromkeys(voters, end - first))
        return counts

    def has_settled(self, nodes: set[int]) -> Callable[[], bool]:
        """Returns a check that each node holds its share within 15 %, unchanged since the last check."""
        seen: list[Counter[int]] = [Counter()]

        def is_over() -> bool:
            seen.append(counts := self.held())
            is_even = all(abs(share - 1) <= 0.15 for share in shares(counts).values())
            return set(counts) == nodes and seen[-2] == counts and is_even

        return is_over

    def phase(self, name: str, is_over: Callable[[], bool] = lambda: True, rounds_min: int = 3) -> float:
        """Runs rounds of puts on both paths until the phase ends. Returns their median p99 in ms."""
        rate = ("--rate", str(self.rate / len(LEVELS)))
        load = Load(self.round_seconds, clients=16, depth=1, keyspace=KEYSPACE, keys=self.keys, options=rate)
        began = time.monotonic()
        results: list[Result] = []
        while not is_over() or len(results) < rounds_min * len(LEVELS):
            if time.monotonic() - began > PHASE_MAX_SECONDS:
                raise BenchmarkError(f"{name} timed out: {shares(self.held())}")
            with ThreadPoolExecutor() as pool:
                results += pool.map(lambda level: replace(load, level=level).run(self.cluster), LEVELS)
        each = [result.p99_us / 1e3 for result in results]
        errors = sum(result.errors for result in results)
        self.errors += errors
        self.log(
            f"{name:10} {time.monotonic() - began:.0f} s, {sum(one.requests for one in results)} puts, "
            f"{errors} failed, p99 {statistics.median(each):.0f} ms (worst round {max(each):.0f} ms), "
            f"longest {max(one.max_us for one in results) / 1e3:.0f} ms; "
            f"{len(self.cluster.ranges(KEYSPACE))} ranges, shares {shares(self.held())}"
        )
        return statistics.median(each)


def main() -> None:
    parser = script_parser(__doc__)
    parser.add_argument("--megabytes", type=count, default=1000)
    parser.add_argument("--ranges", type=count, default=100, help="minimum number of ranges")
    parser.add_argument("--rate", type=count, default=PUTS_PER_SECOND, help="puts per second")
    options = parser.parse_args()
    size_bytes = options.megabytes * 10**6
    os.environ["QUORATE_RANGE_MAX_BYTES"] = str(size_bytes // options.ranges)
    with local_cluster(options.binary) as cluster:
        cluster.create(KEYSPACE, "--split", "auto")
        scenario = Scenario(cluster, size_bytes // VALUE_BYTES, options.rate, log=partial(print, flush=True))
        scenario.load()
        counts = [0]

        def is_split() -> bool:
            counts.append(len(cluster.ranges(KEYSPACE)))
            return counts[-2] == counts[-1] >= int(options.ranges)

        scenario.phase("splitting", is_split)
        calm = scenario.phase("calm")
        with cluster.join(4), cluster.join(5):
            growing = scenario.phase("growing", scenario.has_settled({1, 2, 3, 4, 5}))
            cluster.run("node", "drain", "1", "--no-wait")
            draining = scenario.phase("draining", scenario.has_settled({2, 3, 4, 5}))
            scenario.check()
        print(f"p99 relative to calm: growing {growing / calm:.1f}x, draining {draining / calm:.1f}x")


if __name__ == "__main__":
    main()
