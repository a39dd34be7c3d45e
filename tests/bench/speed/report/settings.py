"""The programs and sizes of a run."""

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass

from harness import etcd
from harness.cluster import Cluster, local_cluster


@dataclass(frozen=True)
class Settings:
    """The options of `goals.py` that measurements use; its help describes them."""

    binary: str
    etcd_benchmark: str
    side_by_side: str
    seconds: float
    list_keys: int
    large_list_keys: int
    cluster_keys: int
    many_keys: int
    memory_keys: int
    write_seconds: float
    write_puts: int
    import_rows: int
    idle_ranges: int
    join_megabytes: int
    heap_mib: int

    def cluster(self, server: str, *options: str) -> AbstractContextManager[Cluster]:
        """Starts a cluster of `server`. All servers get their load from the same generator."""
        return local_cluster(server, options, client=self.binary)

    @contextmanager
    def etcd_api(self, server: str) -> Iterator[etcd.Servers]:
        """Starts a cluster of `server`, to be called through etcd's API."""
        with self.cluster(server) as cluster:
            yield etcd.prepare(etcd.Servers(cluster.etcd_endpoints, cluster.pids))
