#!/usr/bin/env python3
"""Registers on majority quorums (Attiya, Bar-Noy and Dolev, 1995), in memory and without compare-and-set.

With `--no-read-repair`, a read does not write back what it returns, so a later read can return an older value.

quorate jepsen run --node 'python3 quorum_register.py node' --client 'python3 quorum_register.py client'
"""

import contextlib
import os
import queue
import sys
import threading

from late_register import client, request, serve

TIMEOUT_SECONDS = 0.5
UNWRITTEN = [0, 0, None]  # A version is a counter, the node that wrote it, and the value.


def node():
    number, peers = int(os.environ["QUORATE_LAB_NODE"]), os.environ["QUORATE_LAB_PEERS"].split()
    versions, lock = {}, threading.Lock()

    def merge(message):
        key, version = message
        with lock:
            versions[key] = max(versions.get(key, UNWRITTEN), version)
            return versions[key]

    def on_majority(key, version):
        """Stores a version on a majority, and returns the newest that it has. Raises queue.Empty."""
        responses = queue.Queue()

        def send(peer):
            with contextlib.suppress(OSError, ValueError):
                responses.put(request(peer, [key, version]))

        own = merge([key, version])
        for peer in peers:
            threading.Thread(target=send, args=(peer,), daemon=True).start()
        return max([own] + [responses.get(timeout=TIMEOUT_SECONDS) for _ in range((len(peers) + 1) // 2)])

    def from_client(op):
        if op["f"] not in ("read", "write"):
            return {"type": "fail", "error": "unsupported"}
        try:
            newest = on_majority(op["key"], UNWRITTEN)
            if op["f"] == "write":
                on_majority(op["key"], [newest[0] + 1, number, op["value"]])
            elif "--no-read-repair" not in sys.argv:
                on_majority(op["key"], newest)
        except queue.Empty:
            return {"type": "fail" if op["f"] == "read" else "info", "error": "no majority"}
        return {"type": "ok", "value": newest[2] if op["f"] == "read" else None}

    serve(os.environ["QUORATE_LAB_PEER_LISTEN"], merge)
    serve(os.environ["QUORATE_LAB_LISTEN"], from_client)
    sys.stdin.read()  # Returns when the lab exits.


{"node": node, "client": client}[sys.argv[1]]()
