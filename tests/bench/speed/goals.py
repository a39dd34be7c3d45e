#!/usr/bin/env python3
"""Measures a build against the performance goals, an earlier release and other stores, in alternating turns.

    cargo build --release
    tests/bench/speed/goals.py target/release/quorate --baseline OLD $(tests/bench/fetch etcd) [--short]

Prints a Markdown table of medians. Ratios are computed within a turn. Parentheses hold the range of the
values, or a 95 % confidence interval if there are nine or more. Progress goes to standard error. Only one
store is under load at a time. A cell whose program is missing reads "not measured". The exit code is 1 if a
measurement failed, but not for a missed goal. Build the binary and its baseline with the same profile.
"""

import argparse
import shutil
import signal
import sys
import time
from dataclasses import fields, replace
from pathlib import Path

from harness.arguments import count, duration, script_parser
from report import plot, table
from report.groups import GROUPS, SETS, select
from report.rounds import Run, progress
from report.settings import Settings
from report.table import BASELINE, CASSANDRA, CURRENT, ETCD

# Option, type, default, default with --short, help.
SIZES = [
    ("rounds", count, 3, 1, "repetitions of each group, on new clusters"),
    ("seconds", duration, 4, 2, "duration of each load"),
    ("list-keys", count, 10_000, 10_000, "keys of `lists`"),
    ("large-list-keys", count, 100_000, 100_000, "keys of `lists-large`"),
    ("cluster-keys", count, 10_000, 10_000, "keys per three nodes in `nine-nodes`"),
    ("many-keys", count, 1_000_000, 1_000_000, "keys of `million-keys`"),
    ("memory-keys", count, 100_000, 100_000, "keys to store before memory is compared with another store"),
    ("write-seconds", duration, 100, 10, "duration of an interval of `writes`, and of `absorption`"),
    ("write-puts", count, 18_000_000, 1_000_000, "random puts before the last interval of `writes`"),
    ("import-rows", count, 500_000, 100_000, "rows to import and export"),
    ("idle-ranges", count, 1000, 200, "idle ranges to create"),
    ("join-megabytes", count, 1000, 20, "size of the data before a node joins"),
    ("heap-mib", count, 2048, 2048, "heap size of a Cassandra node"),
]


def parse_options() -> argparse.Namespace:
    """Parses the command line. Explicit sizes take precedence over `--short`."""
    parser = script_parser(__doc__)
    parser.add_argument("--baseline", default="", help="the binary of an earlier release")
    parser.add_argument("--etcd", default="", help="etcd's server binary")
    parser.add_argument("--etcd-benchmark", default="", help="a build of go.etcd.io/etcd/v3/tools/benchmark")
    parser.add_argument("--cassandra", default="", help="the directory of Cassandra's jars; needs Java 17")
    parser.add_argument("--side-by-side", default="", help="a release build of tests/bench/side-by-side")
    parser.add_argument(
        "--rows",
        nargs="+",
        choices=[*SETS, *GROUPS],
        default=["headline", "workloads"],
        metavar="GROUP",
        help="groups, or sets of them (default: headline workloads). "
        + "; ".join(f"`{name}` is {', '.join(groups)}" for name, groups in SETS.items()),
    )
    parser.add_argument(
        "--plot", type=Path, default="target/latency.svg", help="the SVG file to write (default: %(default)s)"
    )
    parser.add_argument("--short", action="store_true", help="run one round of short loads")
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


def available_servers(name: str, options: argparse.Namespace) -> dict[str, str]:
    """Returns the program of each store for which the group can be measured, and reports the others."""
    tool = GROUPS[name].tool
    if tool and not shutil.which(getattr(options, tool.replace("-", "_"))):
        progress(f"{name}: not measured, because --{tool} does not name a program")
        return {}
    paths = {
        CURRENT: options.binary,
        BASELINE: options.baseline,
        ETCD: options.etcd,
        CASSANDRA: options.cassandra,
    }
    servers = {}
    for store in GROUPS[name].stores:
        path = paths[store]
        if path and (Path(path).is_dir() if store == CASSANDRA else shutil.which(path)):
            servers[store] = path
        else:
            progress(f"{name}: {store} is not measured, because --{store.lower()} does not name it")
    return servers


def main() -> int:
    options = parse_options()
    settings = Settings(**{field.name: getattr(options, field.name) for field in fields(Settings)})
    # Stop the clusters on SIGTERM too.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    lines, failures = list(table.HEADER), 0
    try:
        for name in select(options.rows):
            group, began = GROUPS[name], time.monotonic()
            run = Run(name, group, available_servers(name, options), settings)
            for _ in range(options.rounds if group.is_repeated else 1):
                run.round()
            failures += run.failures
            rows = [replace(row, title=row.title.format_map(vars(settings))) for row in group.rows]
            lines += table.lines(rows, run.turns, group.stores)
            if name == "plot" and any(run.turns):
                options.plot.parent.mkdir(parents=True, exist_ok=True)
                options.plot.write_text(plot.render([one[CURRENT] for one in run.turns if one]))
                progress(f"wrote {options.plot}")
            progress(f"{name}: took {time.monotonic() - began:.0f} s")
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
