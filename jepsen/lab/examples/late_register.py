#!/usr/bin/env python3
"""A deliberately faulty store of registers: each node responds at once, and replicates afterwards.

quorate jepsen run --node 'python3 late_register.py node' --client 'python3 late_register.py client'
"""

import json
import os
import queue
import socket
import socketserver
import sys
import threading
import time


def request(to, message):
    with socket.create_connection(to.rsplit(":", 1), 1) as line:
        line.sendall(json.dumps(message).encode() + b"\n")
        return json.loads(line.makefile().readline())


def serve(listen, respond):
    class Handler(socketserver.StreamRequestHandler):
        def handle(self):
            self.wfile.write(json.dumps(respond(json.loads(self.rfile.readline()))).encode() + b"\n")

    socketserver.ThreadingTCPServer.allow_reuse_address = True
    host, port = listen.rsplit(":", 1)
    server = socketserver.ThreadingTCPServer((host, int(port)), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()


def node():
    registers, lock, outboxes = {}, threading.Lock(), []

    def apply(key, value, stamp):  # Last write wins.
        if stamp > registers.get(key, (None, 0))[1]:
            registers[key] = (value, stamp)

    def from_client(op):
        if op["f"] == "leader":
            return {"type": "fail", "error": "this store has no leader"}
        with lock:
            value = registers.get(op["key"], (None, 0))[0]
            if op["f"] == "read":
                return {"type": "ok", "value": value}
            if op["f"] == "cas" and value != op["value"][0]:
                return {"type": "fail"}
            change = (op["key"], op["value"][1] if op["f"] == "cas" else op["value"], time.time())
            apply(*change)
        for outbox in outboxes:  # Asynchronous replication is the planted bug.
            outbox.put(change)
        return {"type": "ok", "value": op["value"]}

    def replicate(peer, outbox):
        while True:
            try:
                request(peer, outbox.get())
            except (OSError, ValueError):
                time.sleep(0.05)  # The change is not resent.

    for peer in os.environ["QUORATE_LAB_PEERS"].split():
        outboxes.append(queue.Queue())
        threading.Thread(target=replicate, args=(peer, outboxes[-1]), daemon=True).start()
    serve(os.environ["QUORATE_LAB_PEER_LISTEN"], lambda change: apply(*change) or {})
    serve(os.environ["QUORATE_LAB_LISTEN"], from_client)
    sys.stdin.read()  # Returns when the lab exits.


def client():
    for text in sys.stdin:
        op = json.loads(text)
        try:
            response = request(os.environ["QUORATE_LAB_HOME"], op)
        except (OSError, ValueError) as error:
            response = {"type": "fail" if op["f"] == "read" else "info", "error": str(error)}
        print(json.dumps(response), flush=True)


if __name__ == "__main__":
    {"node": node, "client": client}[sys.argv[1]]()
