"""Runs the measurements of a group on each store, in alternating turns."""

import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass, field

from harness.processes import BenchmarkError
from report.settings import Settings
from report.table import BASELINE, CURRENT, Figures, Round, Row

# The measurements of one turn on one store, by name.
Steps = Mapping[str, Callable[[], Figures]]


@dataclass(frozen=True)
class Group:
    """Measurements that share their clusters, and the rows that show their figures."""

    # Takes a store and its program, and prepares it for one round.
    prepare: Callable[[str, str, Settings], AbstractContextManager[Steps]]
    rows: Sequence[Row]
    stores: Sequence[str] = (CURRENT, BASELINE)
    turns: int = 1
    # The option that names the load generator, unless that is `quorate bench`.
    tool: str | None = None
    # False if one round takes too long to repeat it.
    is_repeated: bool = True


def progress(text: str) -> None:
    """Reports a step on standard error, with the time of day."""
    print(f"{time.strftime('%H:%M:%S')} {text}", file=sys.stderr)


def schedule(prepared: Mapping[str, Steps], turn: int) -> Iterator[tuple[str, str]]:
    """Yields the steps and stores of a turn. All stores run a step before the next begins, and their order
    alternates, so that a drift in the machine's speed favors none."""
    names = dict.fromkeys(name for steps in prepared.values() for name in steps)
    for index, name in enumerate(names):
        stores = [store for store, steps in prepared.items() if name in steps]
        for store in reversed(stores) if (turn + index) % 2 else stores:
            yield name, store


@dataclass
class Run:
    """The turns of a group so far. A failed measurement is counted, and its figures are omitted."""

    name: str
    group: Group
    servers: Mapping[str, str]
    settings: Settings
    turns: list[Round] = field(default_factory=list)
    failures: int = 0

    def round(self) -> None:
        """Prepares each store, runs the group's turns, and stops the stores."""
        with ExitStack() as stack:
            prepared = {}
            for store, server in self.servers.items():
                with self._step(f"{store}: preparing"):
                    prepared[store] = stack.enter_context(self.group.prepare(store, server, self.settings))
            for _ in range(self.group.turns):
                self.turns.append(self._turn(prepared))

    def _turn(self, prepared: Mapping[str, Steps]) -> Round:
        turn: Round = {}
        for name, store in schedule(prepared, len(self.turns)):
            with self._step(f"turn {len(self.turns) + 1}, {store}: {name}"):
                figures = prepared[store][name]()
                own = turn.setdefault(store, {})
                own |= figures | {"errors": own.get("errors", 0) + figures.get("errors", 0)}
        return turn

    @contextmanager
    def _step(self, subject: str) -> Iterator[None]:
        progress(f"{self.name}: {subject}")
        try:
            yield
        except (BenchmarkError, OSError, subprocess.CalledProcessError) as error:
            self.failures += 1
            progress(f"error: {error}")
