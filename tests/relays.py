"""TCP relays between the nodes of a test cluster, which can partition it."""

import socket
from contextlib import suppress
from threading import Thread

BUFFER_BYTES = 1 << 16


class Relay:
    """Passes the connections of one node on to another node's address."""

    def __init__(self, target: str) -> None:
        host, port = target.split(":")
        self._target = (host, int(port))
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        # While it is set, the relay closes each connection that carries data.
        self.is_cut = False
        Thread(target=self._accept, daemon=True).start()

    def _accept(self) -> None:
        while True:
            client, _ = self._listener.accept()
            try:
                server = socket.create_connection(self._target)
            except OSError:
                client.close()
                continue
            for end in (client, server):
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            for source, sink in [(client, server), (server, client)]:
                Thread(target=self._copy, args=(source, sink), daemon=True).start()

    def _copy(self, source: socket.socket, sink: socket.socket) -> None:
        with source, suppress(OSError):
            try:
                while (data := source.recv(BUFFER_BYTES)) and not self.is_cut:
                    sink.sendall(data)
            finally:
                sink.shutdown(socket.SHUT_RDWR)
