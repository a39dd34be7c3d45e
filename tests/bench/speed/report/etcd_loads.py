"""The loads of etcd's benchmark, including lists. The stores stay up and take turns."""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import partial

from harness import etcd
from harness.processes import BenchmarkError, background, cpu_seconds, output_of
from report.rounds import Steps
from report.settings import Settings
from report.table import ETCD, Figures, Row, headline

LIST_VALUE = "--val-size=4096"
# More clients would exceed the timeout of a store that scans all keys for every request.
LIST_CLIENTS = 8
CONCURRENT_PUTS_PER_SECOND = 200
WATCHES = 100
WARMUP_RUNS_MAX = 4


@dataclass(frozen=True)
class Load:
    """Arguments of etcd's benchmark. `{}` stands for the number of requests."""

    title: str
    arguments: str
    clients: int = etcd.CLIENTS
    # The units that the tool counts for each request.
    units: int = 1
    has_writer: bool = False
    # The goal, relative to etcd.
    at_least: float | None = 1.5


HEADLINE = [
    Load("linearizable reads", f"range {etcd.READ_KEY} --consistency=l --total={{}}", at_least=1.8),
    Load("puts", "put --key-size=16 --val-size=256 --key-space-size=10000 --total={}", at_least=None),
]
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
    # First, so that the other loads meet a store that holds large values.
    Load("puts of 100 KB", "put --key-space-size=1000 --val-size=100000 --total={}"),
    Load("`lease-keepalive`", "lease-keepalive --total={}"),
    Load(
        "watch events",
        f"watch --streams=10 --watch-per-stream={WATCHES // 10} --put-total={{}}",
        units=WATCHES,
    ),
    Load("`txn-put` of 16", "txn-put --txn-ops=16 --key-space-size=10000 --val-size=256 --total={}"),
    Load("`stm`, serializable", "stm --isolation=s --keys=10000 --total={}"),
    Load("`stm` of 4 keys", "stm --isolation=s --keys=10000 --keys-per-txn=4 --total={}", at_least=None),
]


def rows(title: str, loads: Sequence[Load]) -> Iterator[Row]:
    """Yields each load's throughput, its ratios to the other stores, and its CPU time."""
    for load in loads:
        rate, kept = headline(f"{title}, {load.title}, per s", load.title)
        yield from (rate, kept) if load in HEADLINE else (rate,)
        yield Row("… relative to etcd", load.title, per_store=ETCD, at_least=load.at_least)
        yield Row("… CPU time of the servers, µs each", f"{load.title}, CPU")


@contextmanager
def steps(loads: Sequence[Load], keys: int, store: str, server: str, settings: Settings) -> Iterator[Steps]:
    """Starts a cluster with `keys` values of 4 KB."""
    with etcd.local_etcd(server) if store == ETCD else settings.etcd_api(server) as servers:
        fill = ["put", LIST_VALUE, "--sequential-keys", f"--key-space-size={keys}", f"--total={keys}"]
        etcd.parse_rate(output_of(etcd.tool_command(settings.etcd_benchmark, servers.endpoints, fill)))
        runner = _Runner(servers, keys, settings)
        yield {load.title: partial(runner.measure, load) for load in loads}


class _Runner:
    """Runs loads on one store. Rates differ a thousandfold, so each run is sized by the previous one."""

    def __init__(self, servers: etcd.Servers, keys: int, settings: Settings) -> None:
        self.servers, self.keys, self.settings = servers, keys, settings
        self.rates: dict[str, float] = {}

    def measure(self, load: Load) -> Figures:
        # Idle pages may have left the cache during the other stores' turns. A run that is too small
        # underestimates the rate, so the warm-up continues until the rate stops rising.
        for _ in range(WARMUP_RUNS_MAX):
            before = self.rates.get(load.arguments, 0)
            self._run(load, self.settings.seconds / 8)
            if self.rates[load.arguments] < 1.5 * before:
                break
        with ExitStack() as stack:
            writer = stack.enter_context(background(self._writer())) if load.has_writer else None
            figures = self._run(load, self.settings.seconds)
            if writer and writer.poll() is not None:
                raise BenchmarkError(f"the concurrent puts ended with exit code {writer.returncode}")
        return figures

    def _writer(self) -> list[str]:
        """Returns a command that replaces listed keys. About one put in ten creates one."""
        puts = ["put", LIST_VALUE, f"--key-space-size={self.keys * 11 // 10}"]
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
