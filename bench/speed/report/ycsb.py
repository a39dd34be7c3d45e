"""The request mixes of YCSB's workloads A, B and C, with Zipfian keys, at each consistency level."""

from dataclasses import replace

from harness.cluster import Cluster
from harness.load import Load
from report.settings import Settings
from report.table import Figures

# Each workload's share of reads. The other requests replace a whole value.
WORKLOADS = {"A": 0.5, "B": 0.95, "C": 1.0}
# At a level that applies only to reads, writes are linearizable.
LEVELS = ["linearizable", "bounded:10s", "session", "stale", "eventual:quorum", "eventual:one"]
CURVE_WORKLOAD = "B"
CURVE_DEPTHS = [4, 16, 64, 256]


def preload(cluster: Cluster) -> None:
    """Writes the keys that the workloads read."""
    Load(0.2, "get", warmup=False).run(cluster)


def _load(workload: str, level: str, seconds: float) -> Load:
    options = ("--distribution", "zipfian", "--load", "never")
    return Load(seconds, f"mixed:{WORKLOADS[workload]}", level=level, options=options)


def loads(seconds: float) -> dict[str, Load]:
    """Returns the loads, named `WORKLOAD LEVEL`. Those with the fewest writes come first, because writes
    leave background work."""
    pairs = [(workload, level) for workload in reversed(WORKLOADS) for level in LEVELS]
    return {f"{workload} {level}": _load(workload, level, seconds) for workload, level in pairs}


def throughput(server: str, settings: Settings) -> Figures:
    """Measures requests per second, named `WORKLOAD LEVEL`."""
    figures = {"errors": 0.0}
    with settings.cluster(server) as cluster:
        preload(cluster)
        for name, load in loads(settings.seconds).items():
            result = load.run(cluster)
            figures[name] = result.per_second
            figures["errors"] += result.errors
    return figures


def curves(server: str, settings: Settings) -> Figures:
    """Measures `LEVEL DEPTH rate` per second, and `LEVEL DEPTH p50` and `p99` in milliseconds."""
    figures = {"errors": 0.0}
    with settings.cluster(server) as cluster:
        preload(cluster)
        for depth in CURVE_DEPTHS:
            for level in LEVELS:
                result = replace(_load(CURVE_WORKLOAD, level, settings.seconds), depth=depth).run(cluster)
                figures[f"{level} {depth} rate"] = result.per_second
                figures[f"{level} {depth} p50"] = result.p50_us / 1e3
                figures[f"{level} {depth} p99"] = result.p99_us / 1e3
                figures["errors"] += result.errors
    return figures
