"""A TCP load balancer without health checks, which stands for one address of a whole cluster."""

import contextlib
import itertools
import socket
import threading


class Balancer:
    """Sends new connections to the endpoints in turn, starting with the first.

    carry: turns the chunks that one side of a connection sends into those that the other receives.
    """

    def __init__(self, endpoints, host="127.0.0.1", port=0, carry=iter):
        self._carry = carry
        self._endpoints = endpoints
        self._listener = socket.create_server((host, port))
        self.address = f"{host}:{self._listener.getsockname()[1]}"
        self.accepted = 0
        self._sockets = []
        self._acceptor = threading.Thread(target=self._accept, daemon=True)

    def __enter__(self):
        self._acceptor.start()
        return self

    def __exit__(self, *exception):
        self.close()

    def close(self):
        self.stop_listening()
        self.disconnect()

    def stop_listening(self):
        """Refuses new connections, and keeps the open ones."""
        _close(self._listener)
        self._acceptor.join()

    def disconnect(self):
        for item in self._sockets:
            _close(item)

    def _accept(self):
        with contextlib.suppress(OSError):
            for endpoint in itertools.cycle(self._endpoints):
                host, _, port = endpoint.rpartition(":")
                pair = self._listener.accept()[0], socket.create_connection((host, int(port)))
                self._sockets += pair
                self.accepted += 1
                for ends in (pair, pair[::-1]):
                    threading.Thread(target=_copy, args=(*ends, self._carry), daemon=True).start()


def _copy(source, sink, carry):
    with contextlib.suppress(OSError):
        sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        for data in carry(iter(lambda: source.recv(1 << 16), b"")):
            sink.sendall(data)
    with contextlib.suppress(OSError):
        sink.shutdown(socket.SHUT_RDWR)


def _close(item):
    """Also wakes the threads that wait on the socket."""
    with contextlib.suppress(OSError), item:
        item.shutdown(socket.SHUT_RDWR)
