"""Draws latency against throughput, and served against offered load, as SVG."""

import math
import statistics
from collections.abc import Iterable, Iterator, Mapping, Sequence

from report.table import Figures
from report.ycsb import CURVE_DEPTHS, CURVE_WORKLOAD, LEVELS, WORKLOADS

WIDTH, HEIGHT = 920, 470
PANEL_WIDTH, PANEL_TOP, PANEL_BOTTOM = 380, 100, 370
# The Okabe-Ito palette, which readers with color blindness can distinguish.
COLORS = ["#000000", "#0072b2", "#56b4e9", "#009e73", "#e69f00", "#d55e00"]
GRID_COLOR = "#dddddd"
ROUND_NUMBERS = [digit * 10.0**power for power in range(-3, 8) for digit in (1, 2, 5)]
RATE_TICKS_MAX = 7
OVERLOAD_WIDTH = 840
SERVED_TICKS = [0, 0.4, 0.8, 1.2, 1.6]


def render(rounds: Sequence[Figures]) -> str:
    """Plots the medians of one or more results of `ycsb.curves`."""
    medians = {name: statistics.median(one[name] for one in rounds) for name in rounds[0]}
    title = "Latency against throughput, by consistency level"
    setup = (
        f"YCSB {CURVE_WORKLOAD} ({WORKLOADS[CURVE_WORKLOAD]:.0%} reads), Zipfian keys, three nodes. "
        f"Points: {', '.join(map(str, CURVE_DEPTHS))} requests in flight. Lower and further right is better."
    )
    parts = [*_header(title, setup), *_panel(medians, "p50", 60), *_panel(medians, "p99", 515)]
    return "\n".join([*parts, *_legend(LEVELS), "</svg>\n"])


def render_overload(curves: Mapping[str, Mapping[float, float]]) -> str:
    """Plots served against offered load, both relative to each curve's own capacity."""
    loads = sorted({load for curve in curves.values() for load in curve})

    def position(offered: float, served: float) -> tuple[float, float]:
        height = served / SERVED_TICKS[-1] * (PANEL_BOTTOM - PANEL_TOP)
        return 60 + OVERLOAD_WIDTH * offered / loads[-1], PANEL_BOTTOM - height

    setup = "Puts at a fixed rate. Three nodes share a CPU limit. 1 is the capacity with 512 puts in flight."
    parts = [*_header("Served against offered load", setup), _text(60, PANEL_TOP - 12, "served")]
    parts.append(_text(60 + OVERLOAD_WIDTH / 2, PANEL_BOTTOM + 40, "offered", "middle"))
    for load in [0, *loads]:
        x, y = position(load, 0)
        parts += [_line([(x, y), (x, PANEL_TOP)], GRID_COLOR, 1), _text(x, y + 20, f"{load:g}", "middle")]
    for tick in SERVED_TICKS:
        x, y = position(0, tick)
        parts.append(_line([(x, y), (x + OVERLOAD_WIDTH, y)], GRID_COLOR, 1))
        parts.append(_text(x - 8, y + 4, f"{tick:g}", "end"))
    for curve, color in zip(curves.values(), COLORS, strict=False):
        parts += _curve([position(*point) for point in curve.items()], color)
    return "\n".join([*parts, *_legend(curves), "</svg>\n"])


def _header(title: str, setup: str) -> list[str]:
    return [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {HEIGHT}" role="img" '
        f'width="{WIDTH}" height="{HEIGHT}" font-family="sans-serif"><title>{title}</title>',
        f'<rect width="{WIDTH}" height="{HEIGHT}" fill="white"/>',
        _text(20, 30, title, size=18),
        _text(20, 52, setup),
    ]


def _legend(names: Iterable[str]) -> Iterator[str]:
    for index, (name, color) in enumerate(zip(names, COLORS, strict=False)):
        x, y = 30 + index * 148, HEIGHT - 24
        yield from (_line([(x, y), (x + 20, y)], color, 3), _text(x + 26, y + 4, name))


def _curve(points: Sequence[tuple[float, float]], color: str) -> Iterator[str]:
    yield _line(points, color, 2)
    yield from (f'<circle cx="{x:.1f}" cy="{y:.1f}" r="3.5" fill="{color}"/>' for x, y in points)


def _panel(figures: Figures, percentile: str, left: int) -> Iterator[str]:
    rate_max = max(value for name, value in figures.items() if name.endswith("rate"))
    step = next(step for step in ROUND_NUMBERS if step * RATE_TICKS_MAX >= rate_max)
    steps = math.ceil(rate_max / step)
    latencies = [value for name, value in figures.items() if name.endswith(percentile)]
    low = max(tick for tick in ROUND_NUMBERS if tick <= min(latencies))
    high = min(tick for tick in ROUND_NUMBERS if tick > max(latencies))

    def position(rate: float, latency: float) -> tuple[float, float]:
        height = math.log(latency / low, high / low) * (PANEL_BOTTOM - PANEL_TOP)
        return left + PANEL_WIDTH * rate / (steps * step), PANEL_BOTTOM - height

    yield _text(left, PANEL_TOP - 12, f"{percentile} latency in milliseconds (log scale)")
    yield _text(left + PANEL_WIDTH / 2, PANEL_BOTTOM + 40, "thousand requests a second", "middle")
    for index in range(steps + 1):
        x, y = position(index * step, low)
        yield _line([(x, y), (x, PANEL_TOP)], GRID_COLOR, 1)
        yield _text(x, y + 20, f"{index * step / 1e3:g}", "middle")
    for tick in ROUND_NUMBERS:
        if low <= tick <= high:
            x, y = position(0, tick)
            yield _line([(x, y), (x + PANEL_WIDTH, y)], GRID_COLOR, 1)
            yield _text(x - 8, y + 4, f"{tick:g}", "end")
    for level, color in zip(LEVELS, COLORS, strict=True):
        names = [f"{level} {depth}" for depth in CURVE_DEPTHS]
        points = [position(figures[f"{name} rate"], figures[f"{name} {percentile}"]) for name in names]
        yield from _curve(points, color)


def _line(points: Sequence[tuple[float, float]], color: str, width: int) -> str:
    path = " ".join(f"{x:.1f},{y:.1f}" for x, y in points)
    return f'<polyline points="{path}" fill="none" stroke="{color}" stroke-width="{width}"/>'


def _text(x: float, y: float, text: str, anchor: str = "start", size: int = 13) -> str:
    return f'<text x="{x:.1f}" y="{y:.1f}" text-anchor="{anchor}" font-size="{size}">{text}</text>'
