"""Lists, and further loads of etcd's benchmark. The stores stay up and take turns."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace

from harness import etcd
from harness.processes import BenchmarkError, background, cpu_seconds, output_of
from report.settings import Settings
from report.table import ETCD, Figures, Row

LIST_VALUE = "--val-size=4096"
# More clients would exceed the timeout of a store that scans all keys for every request.
LIST_CLIENTS = 8
CONCURRENT_PUTS_PER_SECOND = 200
WATCHES = 100


@dataclass(frozen=True)
class Load:
    """Arguments of etcd's benchmark. `{}` stands for the number of requests."""

    title: str
    arguments: str
    clients: int = etcd.CLIENTS
    # The units that the tool counts for each request.
    units: int = 1
    has_writer: bool = False


_LISTS = [
    Load(title, f"range --prefix {option} --total={{}}", LIST_CLIENTS)
    for title, option in [
        ("limit 500", "--limit=500"),
        ("limit 1", "--limit=1"),
        ("count only", "--count-only"),
    ]
]
LISTS = _LISTS + [replace(load, title=f"{load.title}, with writes", has_writer=True) for load in _LISTS]
OTHERS = [
    Load("`lease-keepalive`", "lease-keepalive --total={}"),
    Load(
        "watch events",
        f"watch --streams=10 --watch-per-stream={WATCHES // 10} --put-total={{}}",
        units=WATCHES,
    ),
    Load("`txn-put` of 16", "txn-put --txn-ops=16 --key-space-size=10000 --val-size=256 --total={}"),
    Load("puts of 100 KB", "put --key-space-size=1000 --val-size=100000 --total={}"),
]


@dataclass(frozen=True)
class Suite:
    """Loads that run on one cluster, which starts with `keys` values of 4 KB."""

    title: str
    loads: Sequence[Load]
    keys: int = 0

    def rows(self) -> Iterator[Row]:
        for load in self.loads:
            yield Row(f"{self.title}, {load.title}, per s", load.title)
            yield Row("… relative to etcd", load.title, per_store=ETCD, at_least=1.5)
            yield Row("… CPU time of the servers, µs each", f"{load.title}, CPU")

    @contextmanager
    def on_quorate(self, server: str, settings: Settings) -> Iterator[Callable[[], Figures]]:
        with settings.cluster(server) as cluster:
            servers = etcd.Servers(cluster.etcd_endpoints, [node.pid for node in cluster.nodes])
            yield _Runner(self, servers, settings).turn

    @contextmanager
    def on_etcd(self, server: str, settings: Settings) -> Iterator[Callable[[], Figures]]:
        with etcd.local_etcd(server) as servers:
            yield _Runner(self, servers, settings).turn


class _Runner:
    """Runs a suite on one store. Rates differ a thousandfold, so each run is sized by the previous one."""

    def __init__(self, suite: Suite, servers: etcd.Servers, settings: Settings) -> None:
        self.suite, self.servers, self.settings = suite, servers, settings
        self.rates: dict[str, float] = {}
        etcd.prepare(servers.endpoints)
        if suite.keys:
            fill = ["put", LIST_VALUE, "--sequential-keys", f"--key-space-size={suite.keys}"]
            etcd.benchmark(settings.etcd_benchmark, servers.endpoints, fill, suite.keys)

    def turn(self) -> Figures:
        figures: Figures = {}
        for load in self.suite.loads:
            if load.arguments not in self.rates:
                # Warms the caches, and then finds the rate.
                for _ in range(2):
                    self._run(load, self.settings.seconds / 8)
            with ExitStack() as stack:
                writer = stack.enter_context(background(self._writer())) if load.has_writer else None
                figures |= self._run(load, self.settings.seconds / 2)
                if writer and writer.poll() is not None:
                    raise BenchmarkError(f"the concurrent puts ended with exit code {writer.returncode}")
        return figures

    def _writer(self) -> list[str]:
        """Returns a command that replaces listed keys. About one put in ten creates one."""
        puts = ["put", LIST_VALUE, f"--key-space-size={self.suite.keys * 11 // 10}"]
        puts += [f"--rate={CONCURRENT_PUTS_PER_SECOND}", "--total=1000000"]
        return etcd.tool_command(self.settings.etcd_benchmark, self.servers.endpoints, puts)

    def _run(self, load: Load, seconds: float) -> Figures:
        requests = max(load.clients, round(self.rates.get(load.arguments, 0) * seconds))
        arguments = load.arguments.format(requests).split()
        command = etcd.tool_command(
            self.settings.etcd_benchmark, self.servers.endpoints, arguments, load.clients
        )
        before = sum(map(cpu_seconds, self.servers.pids))
        rate = etcd.parse_rate(output_of(command))
        used = sum(map(cpu_seconds, self.servers.pids)) - before
        self.rates[load.arguments] = rate / load.units
        return {load.title: rate, f"{load.title}, CPU": used * 1e6 / requests / load.units}
