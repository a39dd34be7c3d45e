"""Allocates free ports for test scripts. See `jepsen/lab/src/ports.rs` for the method."""

import random
import socket

CLAIMS: list[socket.socket] = []


def free_ports(count: int) -> list[int]:
    ports = []
    for port in random.sample(range(12_000, 32_000), 20_000):
        claim = socket.socket(type=socket.SOCK_DGRAM)
        try:
            claim.bind(("127.0.0.1", port))
            with socket.socket() as probe:
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                probe.bind(("127.0.0.1", port))
        except OSError:
            claim.close()
            continue
        CLAIMS.append(claim)
        ports.append(port)
        if len(ports) == count:
            return ports
    raise SystemExit("not enough free ports")
