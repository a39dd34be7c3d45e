"""Tests the arithmetic of the table and the plot, without clusters."""

from xml.etree import ElementTree

import pytest

from harness.etcd import parse_rate
from harness.load import paired_ratio
from harness.processes import BenchmarkError
from report import plot, ycsb
from report.table import BASELINE, CURRENT, ETCD, Round, Row, lines, median_interval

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


def test_a_paired_ratio_cancels_drift() -> None:
    assert paired_ratio([2, 200], [1, 100]) == "2.00x ±0.00"
    assert paired_ratio([1, 4], [2, 2]) == "1.00x ±0.69"
    assert paired_ratio([3], [2]) == "1.50x"
