"""Tests the order of turns, and the arithmetic of the table and the plot, without clusters."""

from contextlib import nullcontext
from dataclasses import fields
from itertools import pairwise
from xml.etree import ElementTree

import pytest

from harness.cassandra import configuration
from harness.etcd import parse_rate
from harness.processes import BenchmarkError
from report import plot, ycsb
from report.groups import GROUPS, SETS, select
from report.measurements import lag_p99
from report.rounds import Group, Run, schedule
from report.settings import Settings
from report.table import (
    BASELINE,
    CASSANDRA,
    CURRENT,
    ETCD,
    Figures,
    Round,
    Row,
    headline,
    lines,
    median_interval,
)

SETTINGS = Settings(**{field.name: field.type() for field in fields(Settings) if callable(field.type)})
ROUNDS: list[Round] = [
    {CURRENT: {"a": 10, "b": 5}, BASELINE: {"a": 1, "b": 1, "errors": 7}},
    {CURRENT: {"a": 20, "b": 5}, BASELINE: {"a": 10, "b": 10}},
    {CURRENT: {"a": 90, "b": 5}},
]


def test_ratios_use_only_figures_of_the_same_round() -> None:
    rows = [Row("stores", "a", per_store=BASELINE, at_least=5), Row("figures", "a", per="b", at_most=3)]
    assert list(lines(rows, ROUNDS, [CURRENT, BASELINE])) == [
        "| stores | 6.00x (2.00 to 10.0) |  |  | at least 5x: met |",
        "| figures | 4.00x (2.00 to 18.0) | 1.00x |  | at most 3x: **missed** |",
        "| failed requests in these loads |  | 7 |  | |",
    ]


@pytest.mark.parametrize(("count", "ranks"), [(1, (1, 1)), (8, (1, 8)), (9, (2, 8)), (100, (40, 61))])
def test_the_interval_of_a_median_narrows_with_more_values(count: int, ranks: tuple[int, int]) -> None:
    assert median_interval(range(count, 0, -1)) == ranks


def test_a_row_without_figures_has_no_verdict() -> None:
    row = Row("row", "a", per_store=ETCD, at_most=3)
    assert (row.cell(ROUNDS, CURRENT), row.goal(ROUNDS)) == ("not measured", "at most 3x")


def test_a_rate_with_failed_requests_is_rejected() -> None:
    assert parse_rate("  Requests/sec:\t12.5\n") == 12.5
    lagging = "[2]\tetcdserver: mvcc: required revision is a future revision\n"
    assert parse_rate(f"  Requests/sec:\t12.5\n\nError distribution:\n  {lagging}") == 12.5
    with pytest.raises(BenchmarkError):
        parse_rate("  Requests/sec:\t12.5\n\nError distribution:\n  [3]\ttimeout\n")


def test_higher_figures_are_plotted_higher_and_further_right() -> None:
    scales = {"rate": 300, "p50": 0.01, "p99": 0.3}
    figures = {
        f"{level} {depth} {name}": depth * scale
        for level in ycsb.LEVELS
        for depth in ycsb.CURVE_DEPTHS
        for name, scale in scales.items()
    }
    circles = ElementTree.fromstring(plot.render([figures])).findall("{*}circle")
    xs, ys = ([float(circle.attrib[name]) for circle in circles] for name in ("cx", "cy"))
    assert len(circles) == 2 * len(ycsb.LEVELS) * len(ycsb.CURVE_DEPTHS)
    assert 0 < xs[0] < xs[1] <= max(xs) < plot.WIDTH
    assert plot.PANEL_TOP <= min(ys) <= ys[1] < ys[0] <= max(ys) <= plot.PANEL_BOTTOM


def test_a_headline_row_must_keep_most_of_the_baseline() -> None:
    _, kept = headline("row", "a")
    goals = [kept.goal([{CURRENT: {"a": rate}, BASELINE: {"a": 100}}]) for rate in (95, 94)]
    assert goals == ["at least 0.95x: met", "at least 0.95x: **missed**"]


def test_a_ratio_is_omitted_if_its_divisor_was_not_measured() -> None:
    turns: list[Round] = [{CURRENT: {"a": 6}, CASSANDRA: {"b": 1}}, {CURRENT: {"a": 6}, CASSANDRA: {"a": 3}}]
    rows = [Row("rate", "a"), Row("ratio", "a", per_store=CASSANDRA)]
    assert list(lines(rows, turns, [CURRENT, CASSANDRA])) == [
        "| rate | 6.00 |  | 3.00 |  |",
        "| ratio | 2.00x |  |  |  |",
    ]


def test_stores_run_each_step_together_and_in_alternating_order() -> None:
    prepared = {store: dict.fromkeys("12", Figures) for store in "ab"}
    orders = [" ".join(map("".join, schedule(prepared, turn))) for turn in (0, 1)]
    assert orders == ["1a 1b 2b 2a", "1b 1a 2a 2b"]


def test_a_failed_step_keeps_the_other_figures_of_its_turn() -> None:
    def fail() -> Figures:
        raise BenchmarkError("planted")

    steps = {"a": lambda: {"a": 1.0, "errors": 2.0}, "b": fail, "c": lambda: {"c": 3.0, "errors": 4.0}}
    run = Run("test", Group(lambda *_: nullcontext(steps), [], turns=2), {CURRENT: ""}, SETTINGS)
    run.round()
    assert (run.turns, run.failures) == ([{CURRENT: {"a": 1, "c": 3, "errors": 6}}] * 2, 2)


def test_a_set_selects_each_of_its_groups_once() -> None:
    selected = select(["ycsb", "headline", "tls"])
    assert selected == ["ycsb", "linearizable", "puts", "etcd", "transfer", "tls"]
    assert len(select(SETS)) == sum(map(len, SETS.values()))
    assert not SETS.keys() & GROUPS.keys()


def test_rows_name_only_existing_settings_and_measured_stores() -> None:
    for group in GROUPS.values():
        for row in group.rows:
            assert row.title.format_map(vars(SETTINGS))
            assert row.per_store in (None, *group.stores)


def test_the_lag_is_the_bucket_that_holds_the_p99_of_all_nodes() -> None:
    nodes = [{"0.1": 90, "0.5": 90, "+Inf": 90}, {"0.1": 8, "0.5": 9, "+Inf": 10}]
    name = 'quorate_absorption_lag_seconds_bucket{{le="{}"}}'
    assert lag_p99((name.format(bound), total) for node in nodes for bound, total in node.items()) == 0.5


def test_cassandra_nodes_share_the_ring_evenly() -> None:
    tokens = [int(str(configuration(node, 7, 9, True)["initial_token"])) for node in range(3)]
    assert tokens[0] == -(2**63)
    assert {after - before for before, after in pairwise(tokens)} == {2**64 // 3}
