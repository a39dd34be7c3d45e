"""All four clients work over a distant and a slow link, within their timeout."""

import contextlib
import queue
import threading
import time

import pytest

from balancer import Balancer
from processes import concurrently

# TLS and the first HTTP/2 frame take two of these.
ROUND_TRIP_SECONDS = 0.6
BYTES_PER_SECOND = 100_000
# It takes longer than a hedge delay, and than two health checks.
LARGE_VALUE = "v" * 250_000


def distant(chunks):
    """Delays each chunk by half a round trip."""
    travelling = queue.SimpleQueue()

    def receive():
        with contextlib.suppress(OSError):
            for chunk in chunks:
                travelling.put((time.monotonic() + ROUND_TRIP_SECONDS / 2, chunk))
        travelling.put(None)

    threading.Thread(target=receive, daemon=True).start()
    for arrival, chunk in iter(travelling.get, None):
        time.sleep(max(0, arrival - time.monotonic()))
        yield chunk


def slow(chunks):
    """Limits the rate. A ping or a health check waits behind the data in the sockets' buffers."""
    packet_bytes = 8192
    for chunk in chunks:
        for start in range(0, len(chunk), packet_bytes):
            packet = chunk[start : start + packet_bytes]
            time.sleep(len(packet) / BYTES_PER_SECOND)
            yield packet


@pytest.fixture
def connect_over(cluster, drivers, reconnect):
    """A function that connects the drivers to some nodes, each over a link of the given kind."""
    with contextlib.ExitStack() as stack:

        def connect(carry, nodes):
            links = [stack.enter_context(Balancer([item], carry=carry)) for item in cluster.endpoints[:nodes]]
            concurrently(lambda driver: driver.connect(endpoints=[link.address for link in links]), drivers)

        yield connect


@pytest.mark.parametrize(
    ("carry", "nodes", "value"),
    [
        pytest.param(distant, 1, "v", id="distant"),
        pytest.param(slow, 3, LARGE_VALUE, id="narrow"),
        pytest.param(distant, 3, "v", id="distant-three", marks=pytest.mark.slow),
        pytest.param(slow, 1, LARGE_VALUE, id="narrow-one", marks=pytest.mark.slow),
    ],
)
def test_a_value_is_written_once_and_read(root, drivers, connect_over, carry, nodes, value):
    connect_over(carry, nodes)

    def write_and_read(driver):
        key = f"link/{driver}"
        revision = driver("put", key=key, value=value)
        assert driver("get", key=key) == value, driver
        assert root.get(key).revision == revision, driver

    concurrently(write_and_read, drivers)


@pytest.mark.slow
def test_a_watch_receives_a_large_event(root, drivers, connect_over):
    revision = root.put("link/watched", LARGE_VALUE).revision
    connect_over(slow, 3)

    def watch(driver):
        found = driver("read", key="link/watched", reader="watch", revision=revision)
        assert found[0] == LARGE_VALUE.encode().hex(), driver

    concurrently(watch, [driver for driver in drivers if driver.name != "rust"])
