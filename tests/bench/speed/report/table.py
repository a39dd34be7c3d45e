"""Formats the rounds of measurements as a Markdown table. Ratios are computed within each round."""

import math
import statistics
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

# The numbers of one measurement, by name. `errors` counts failed requests.
Figures = dict[str, float]
# The figures of each store that was measured in one round.
Round = dict[str, Figures]

CURRENT, BASELINE, ETCD, CASSANDRA = "this build", "baseline", "etcd", "Cassandra"
NOT_MEASURED = "not measured"
HEADER = [
    f"| measurement | {CURRENT} | {BASELINE} | {ETCD} or {CASSANDRA} | goal |",
    "| --- | --- | --- | --- | --- |",
]
# The share of the baseline's throughput that a headline row must keep.
BASELINE_SHARE_MIN = 0.95


@dataclass(frozen=True)
class Row:
    """A figure, or its ratio to another figure (`per`) or to that of another store (`per_store`)."""

    title: str
    figure: str
    per: str | None = None
    per_store: str | None = None
    at_least: float | None = None
    at_most: float | None = None

    @property
    def unit(self) -> str:
        return "x" if self.per or self.per_store else ""

    def values(self, rounds: Sequence[Round], store: str) -> list[float]:
        """Returns the row's value in each round that has all the figures it needs."""
        divisor, per = self.per_store or store, self.per or self.figure
        return [
            one[store][self.figure] / (one[divisor][per] if self.unit else 1)
            for one in rounds
            if self.figure in one.get(store, {}) and (not self.unit or one.get(divisor, {}).get(per))
        ]

    def cell(self, rounds: Sequence[Round], store: str) -> str:
        """Formats the median, with `median_interval` unless that is a single value."""
        values = self.values(rounds, store)
        if not values:
            return NOT_MEASURED
        low, high = map(_number, median_interval(values))
        return _number(statistics.median(values)) + self.unit + (f" ({low} to {high})" if low != high else "")

    def goal(self, rounds: Sequence[Round]) -> str:
        """Formats the goal, and whether the median of the current build meets it."""
        values = self.values(rounds, CURRENT)
        median = statistics.median(values or [0])
        if self.at_least is not None:
            goal, is_met = f"at least {self.at_least:,g}", median >= self.at_least
        elif self.at_most is not None:
            goal, is_met = f"at most {self.at_most:,g}", median <= self.at_most
        else:
            return ""
        verdict = ": met" if is_met else ": **missed**"
        return goal + self.unit + (verdict if values else "")


def headline(title: str, figure: str) -> list[Row]:
    """Returns the rows of a throughput that must not fall below the baseline's."""
    kept = Row("… relative to the baseline", figure, per_store=BASELINE, at_least=BASELINE_SHARE_MIN)
    return [Row(title, figure), kept]


def lines(rows: Sequence[Row], rounds: Sequence[Round], stores: Sequence[str]) -> Iterator[str]:
    """Yields the rows for `stores`, and one more row if requests failed."""
    columns = (CURRENT, BASELINE, CASSANDRA if CASSANDRA in stores else ETCD)
    for row in rows:
        shown = [CURRENT] if row.per_store == BASELINE else set(stores) - {row.per_store}
        cells = [row.cell(rounds, store) if store in shown else "" for store in columns]
        yield f"| {row.title} | {' | '.join(cells)} | {row.goal(rounds)} |"
    errors = [sum(one.get(store, {}).get("errors", 0) for one in rounds) for store in columns]
    if any(errors):
        cells = [f"{total:,.0f}" if total else "" for total in errors]
        yield f"| failed requests in these loads | {' | '.join(cells)} | |"


def median_interval(values: Sequence[float]) -> tuple[float, float]:
    """Returns a 95 % confidence interval of the median, or the range of fewer than nine values."""
    ordered, count = sorted(values), len(values)
    dropped = 0
    # The number of values below the true median is binomially distributed.
    while sum(math.comb(count, below) for below in range(dropped + 2)) / 2**count <= 0.025:
        dropped += 1
    return ordered[dropped], ordered[-1 - dropped]


def _number(value: float) -> str:
    """Rounds to three significant digits, and at most two decimal places."""
    if value >= 100:
        return f"{float(f'{value:.3g}'):,.0f}"
    return f"{value:.1f}" if value >= 10 else f"{value:.2f}"
