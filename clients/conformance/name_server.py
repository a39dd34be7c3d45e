"""A name server for the cases that run under `own-network`."""

import contextlib
import os
import socket
import socketserver
import struct
import threading

HEADER_BYTES = 12
TYPE_A = 1
AUTHORITATIVE_RESPONSE = 0x8580
SERVER_FAILURE, NO_SUCH_NAME = 2, 3


class NameServer(socketserver.ThreadingUDPServer):
    """Serves `names`, a dictionary of IPv4 addresses. `outage` is None, `failing`, or `silent`."""

    def __init__(self):
        assert "HAS_OWN_NETWORK" in os.environ, "run this case with ./own-network"
        super().__init__(("127.0.0.1", 53), _Handler)
        self.names, self.recovery = {}, threading.Event()
        self.recover()

    def __enter__(self):
        threading.Thread(target=self.serve_forever, args=[0.05], daemon=True).start()
        return self

    def __exit__(self, *exception):
        self.recover()
        self.shutdown()
        self.server_close()

    def recover(self):
        """Ends the outage and the delay, also for the queries that wait."""
        self.outage, self.delay_seconds = None, 0
        ended, self.recovery = self.recovery, threading.Event()
        ended.set()

    def response_to(self, query):
        labels, end = [], HEADER_BYTES
        while length := query[end]:
            labels.append(query[end + 1 : end + 1 + length].decode().lower())
            end += 1 + length
        addresses = self.names.get(".".join(labels), [])
        code = SERVER_FAILURE if self.outage else 0 if addresses else NO_SUCH_NAME
        if code or struct.unpack_from(">H", query, end + 1) != (TYPE_A,):
            addresses = []
        header = query[:2] + struct.pack(">5H", AUTHORITATIVE_RESPONSE | code, 1, len(addresses), 0, 0)
        # A pointer to the question's name, the type, the class, the TTL and the length.
        record = struct.pack(">3HIH", 0xC000 | HEADER_BYTES, TYPE_A, 1, 1, 4)
        records = b"".join(record + socket.inet_aton(address) for address in addresses)
        return header + query[HEADER_BYTES : end + 5] + records


class _Handler(socketserver.BaseRequestHandler):
    def handle(self):
        query, sender = self.request
        self.server.recovery.wait(None if self.server.outage == "silent" else self.server.delay_seconds)
        with contextlib.suppress(OSError):  # The server is closed.
            sender.sendto(self.server.response_to(query), self.client_address)
