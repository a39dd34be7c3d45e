"""The request mixes of YCSB's workloads A, B and C, with Zipfian keys, at each consistency level."""

from dataclasses import replace

from harness.load import Load
from report.settings import Settings
from report.table import Figures

# Each workload's share of reads. The other requests replace a whole value.
WORKLOADS = {"A": 0.5, "B": 0.95, "C": 1.0}
# At a level that applies only to reads, writes are linearizable.
LEVELS = ["linearizable", "bounded:10s", "session", "stale", "eventual:quorum", "eventual:one"]
CURVE_WORKLOAD = "B"
CURVE_DEPTHS = [4, 16, 64, 256]


def _load(workload: str, level: str) -> Load:
    return Load(workload=f"mixed:{WORKLOADS[workload]}", level=level, options=("--distribution", "zipfian"))


# Those with the fewest writes come first, because writes leave background work.
LOADS = {f"{name}, `{level}`": _load(name, level) for name in reversed(WORKLOADS) for level in LEVELS}


def curves(server: str, settings: Settings) -> Figures:
    """Measures `LEVEL DEPTH rate` per second, and `LEVEL DEPTH p50` and `p99` in milliseconds."""
    figures = {"errors": 0.0}
    with settings.cluster(server) as cluster:
        Load().fill(cluster)
        for depth in CURVE_DEPTHS:
            for level in LEVELS:
                load = replace(_load(CURVE_WORKLOAD, level), seconds=settings.seconds, depth=depth)
                result = load.with_options("--load", "never").run(cluster)
                figures[f"{level} {depth} rate"] = result.per_second
                figures[f"{level} {depth} p50"] = result.p50_us / 1e3
                figures[f"{level} {depth} p99"] = result.p99_us / 1e3
                figures["errors"] += result.errors
    return figures
