#!/usr/bin/env python3
"""Measures the cost of TLS, alone and with access control, by alternating puts to `dev --secure` and `dev`.

cargo build --release
python3 bench/speed/secure.py target/release/quorate [--seconds 3] [--rounds 7]
"""

from harness.arguments import rounds_parser
from harness.cluster import local_cluster
from harness.load import Load, compare


def main() -> None:
    options = rounds_parser(__doc__, seconds=3, rounds=7).parse_args()
    with (
        local_cluster(options.binary) as plain,
        local_cluster(options.binary, ["--secure"]) as tls,
        local_cluster(options.binary, ["--secure"]) as users,
    ):
        tls.run("auth", "disable", "--yes")
        tls.run("user", "remove", "admin", "--yes")
        for name, clients, depth in [("put, 64 unary", 64, 1), ("put, 256 in flight", 4, 64)]:
            load = Load(options.seconds, "put", clients, depth)
            variants = {"plain": load.on(plain), "TLS": load.on(tls), "TLS and users": load.on(users)}
            compare(name, options.rounds, variants)


if __name__ == "__main__":
    main()
