#!/usr/bin/env python3
"""Measures a build against the performance goals, an earlier release and etcd, in alternating rounds.

    cargo build --release
    bench/speed/goals.py target/release/quorate --baseline OLD --etcd ETCD --etcd-benchmark TOOL [--short]

Prints a Markdown table of medians, and plots latency against throughput. Parentheses hold the range of the
values, or a 95 % confidence interval if there are nine or more. Progress goes to standard error. Only one
cluster is under load at a time. A cell whose program is missing reads "not measured". The exit code is 1 if a
measurement failed, but not for a missed goal.
"""

import argparse
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import fields
from pathlib import Path

from harness.arguments import count, duration, script_parser
from harness.processes import BenchmarkError
from report import plot, table
from report.groups import GROUPS
from report.settings import Settings
from report.table import BASELINE, CURRENT, ETCD, Round

# Option, type, default, default with --short, help.
SIZES = [
    ("rounds", count, 3, 1, "repetitions of each measurement"),
    ("seconds", duration, 4, 2, "duration of each load"),
    ("write-seconds", duration, 100, 10, "duration of the random puts"),
    ("write-growth", count, 1, 1, "repeat the random puts until there are this many times as many"),
    ("import-rows", count, 500_000, 100_000, "rows to import and export"),
    ("idle-ranges", count, 1000, 200, "idle ranges to create"),
    ("join-megabytes", count, 1000, 20, "size of the data before a node joins"),
]


def parse_options() -> argparse.Namespace:
    """Parses the command line. Explicit sizes take precedence over `--short`."""
    parser = script_parser(__doc__)
    parser.add_argument("--baseline", default="", help="the binary of an earlier release")
    parser.add_argument("--etcd", default="", help="etcd's server binary")
    parser.add_argument("--etcd-benchmark", default="", help="a build of go.etcd.io/etcd/v3/tools/benchmark")
    parser.add_argument(
        "--rows",
        nargs="+",
        choices=GROUPS,
        default=list(GROUPS),
        metavar="GROUP",
        help=f"any of {', '.join(GROUPS)} (default: all)",
    )
    parser.add_argument(
        "--plot", type=Path, default="target/latency.svg", help="the SVG file to write (default: %(default)s)"
    )
    parser.add_argument("--short", action="store_true", help="use small sizes: about 6 minutes a round")
    for name, kind, full, short, text in SIZES:
        parser.add_argument(
            f"--{name}",
            type=kind,
            default=full,
            metavar="N",
            help=f"{text} (default: {full}; short: {short})",
        )
    if parser.parse_args().short:
        parser.set_defaults(**{name.replace("-", "_"): short for name, _, _, short, _ in SIZES})
    return parser.parse_args()


def progress(text: str) -> None:
    """Reports a step on standard error, with the time of day."""
    print(f"{time.strftime('%H:%M:%S')} {text}", file=sys.stderr)


def available_servers(name: str, options: argparse.Namespace) -> dict[str, str]:
    """Returns the binary of each store for which the group can be measured, and reports the others."""
    if ETCD in GROUPS[name].stores and not shutil.which(options.etcd_benchmark):
        progress(f"{name}: not measured, because --etcd-benchmark does not name a program")
        return {}
    binaries = {CURRENT: options.binary, BASELINE: options.baseline, ETCD: options.etcd}
    servers = {}
    for store in GROUPS[name].stores:
        if shutil.which(binaries[store]):
            servers[store] = binaries[store]
        else:
            progress(f"{name}: {store} is not measured, because --{store} does not name a program")
    return servers


@contextmanager
def reported(store: str) -> Iterator[None]:
    """Reports and suppresses the failure of a measurement."""
    try:
        yield
    except (BenchmarkError, OSError, subprocess.CalledProcessError) as error:
        progress(f"error: {store}: {error}")


def measure(name: str, servers: Mapping[str, str], settings: Settings, repetitions: int) -> list[Round]:
    """Runs a group's rounds, and returns the figures of each turn. A failed measurement is omitted."""
    group, order = GROUPS[name], list(servers)
    turns: list[Round] = []
    for number in range(1, repetitions + 1):
        progress(f"{name}: round {number} of {repetitions}")
        with ExitStack() as stack:
            prepared = {}
            for store in order:
                with reported(store):
                    prepared[store] = stack.enter_context(group.stores[store](servers[store], settings))
            for _ in range(group.turns):
                turns.append({})
                for store in filter(prepared.__contains__, order):
                    with reported(store):
                        turns[-1][store] = prepared[store]()
                # A drift in the machine's speed must not favor one store.
                order.reverse()
    return turns


def main() -> int:
    options = parse_options()
    settings = Settings(**{field.name: getattr(options, field.name) for field in fields(Settings)})
    # Stop the clusters on SIGTERM too.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    lines, failures = list(table.HEADER), 0
    try:
        for name in options.rows:
            servers = available_servers(name, options)
            rounds = measure(name, servers, settings, options.rounds)
            failures += sum(len(servers) - len(one) for one in rounds)
            lines += table.lines(GROUPS[name].rows, rounds, list(GROUPS[name].stores))
            if name == "plot" and any(rounds):
                options.plot.parent.mkdir(parents=True, exist_ok=True)
                options.plot.write_text(plot.render([one[CURRENT] for one in rounds if one]))
                progress(f"wrote {options.plot}")
    except KeyboardInterrupt:
        progress("interrupted; the table has only the completed rows")
        return 130
    finally:
        print("\n".join(lines))
    if failures:
        progress(f"error: the table omits {failures} failed measurement(s)")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
