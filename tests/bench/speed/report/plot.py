"""Draws latency against throughput as SVG: one panel per percentile, and one line per level."""

import math
import statistics
from collections.abc import Iterator, Sequence

from report.table import Figures
from report.ycsb import CURVE_DEPTHS, CURVE_WORKLOAD, LEVELS, WORKLOADS

WIDTH, HEIGHT = 920, 470
PANEL_WIDTH, PANEL_TOP, PANEL_BOTTOM = 380, 100, 370
# The Okabe-Ito palette, which readers with color blindness can distinguish.
COLORS = ["#000000", "#0072b2", "#56b4e9", "#009e73", "#e69f00", "#d55e00"]
GRID_COLOR = "#dddddd"
ROUND_NUMBERS = [digit * 10.0**power for power in range(-3, 8) for digit in (1, 2, 5)]
RATE_TICKS_MAX = 7


def render(rounds: Sequence[Figures]) -> str:
    """Plots the medians of one or more results of `ycsb.curves`."""
    medians = {name: statistics.median(one[name] for one in rounds) for name in rounds[0]}
    title = "Latency against throughput, by consistency level"
    setup = (
        f"YCSB {CURVE_WORKLOAD} ({WORKLOADS[CURVE_WORKLOAD]:.0%} reads), Zipfian keys, three nodes. "
        f"Points: {', '.join(map(str, CURVE_DEPTHS))} requests in flight. Lower and further right is better."
    )
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {HEIGHT}" role="img" '
        f'width="{WIDTH}" height="{HEIGHT}" font-family="sans-serif"><title>{title}</title>',
        f'<rect width="{WIDTH}" height="{HEIGHT}" fill="white"/>',
        _text(20, 30, title, size=18),
        _text(20, 52, setup),
        *_panel(medians, "p50", 60),
        *_panel(medians, "p99", 515),
    ]
    for index, (level, color) in enumerate(zip(LEVELS, COLORS, strict=True)):
        x, y = 30 + index * 148, HEIGHT - 24
        parts += [_line([(x, y), (x + 20, y)], color, 3), _text(x + 26, y + 4, level)]
    return "\n".join([*parts, "</svg>\n"])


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
        yield _line(points, color, 2)
        yield from (f'<circle cx="{x:.1f}" cy="{y:.1f}" r="3.5" fill="{color}"/>' for x, y in points)


def _line(points: Sequence[tuple[float, float]], color: str, width: int) -> str:
    path = " ".join(f"{x:.1f},{y:.1f}" for x, y in points)
    return f'<polyline points="{path}" fill="none" stroke="{color}" stroke-width="{width}"/>'


def _text(x: float, y: float, text: str, anchor: str = "start", size: int = 13) -> str:
    return f'<text x="{x:.1f}" y="{y:.1f}" text-anchor="{anchor}" font-size="{size}">{text}</text>'
