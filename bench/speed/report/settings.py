"""The programs and sizes of a run."""

from contextlib import AbstractContextManager
from dataclasses import dataclass

from harness.cluster import Cluster, local_cluster


@dataclass(frozen=True)
class Settings:
    """The options of `goals.py` that measurements use; its help describes them."""

    binary: str
    etcd_benchmark: str
    seconds: float
    write_seconds: float
    write_growth: int
    import_rows: int
    idle_ranges: int
    join_megabytes: int

    def cluster(self, server: str) -> AbstractContextManager[Cluster]:
        """Starts a cluster of `server`. All servers get their load from the same generator."""
        return local_cluster(server, client=self.binary)
