#!/usr/bin/env python3
"""Measures the cost of TLS, alone and with access control, by alternating puts to `dev --secure` and `dev`.

    cargo build --release
    python3 bench/speed/secure.py target/release/quorate [--seconds 3] [--rounds 7]
"""

import argparse
import contextlib
import statistics

from eventual import STRONG, Cluster


def main():
    parser = argparse.ArgumentParser(description="Measures the cost of TLS and access control.")
    parser.add_argument("binary")
    parser.add_argument("--seconds", type=int, default=3)
    parser.add_argument("--rounds", type=int, default=7)
    chosen = parser.parse_args()
    with contextlib.ExitStack() as stack:
        clusters = []
        for options in ([], ["--secure"], ["--secure"]):
            clusters.append(Cluster(chosen.binary, chosen.seconds, options))
            stack.callback(clusters[-1].stop)
        for command in (["auth", "disable"], ["user", "remove", "admin"]):
            clusters[1].run(clusters[1].nodes, [*command, "--yes"])
        for name, clients, depth in [("64 unary", 64, 1), ("256 in flight", 4, 64)]:
            rounds = [[one.bench("put", clients, depth, STRONG)[0] for one in clusters] for _ in range(chosen.rounds)]
            for at, what in [(1, "TLS"), (2, "TLS and users")]:
                ratios = sorted(rates[at] / rates[0] for rates in rounds)
                print(f"puts, {name}, {what}: {statistics.median(ratios):.2f}x (from {ratios[0]:.2f} to {ratios[-1]:.2f})")


if __name__ == "__main__":
    main()
