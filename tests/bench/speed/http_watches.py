#!/usr/bin/env python3
"""Holds HTTP watches on one node of three, and probes the node while they open and receive changes.

Fails if a watch misses a change, a probe fails, or the node needs more than 500 MB of additional memory.
The hard limit of open files must be at least 20,000.

cargo build --release
python3 tests/bench/speed/http_watches.py target/release/quorate [--watches 10000]
"""

import asyncio
import itertools
import resource
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from harness.arguments import count, script_parser
from harness.cluster import LOCAL_HTTP, Cluster, local_cluster
from harness.processes import BenchmarkError, cpu_seconds, memory_bytes

MEMORY_MAX_MB = 500
# The timeout of the chart's readiness probe.
PROBE_TIMEOUT_SECONDS = 3
EVENT_TIMEOUT_SECONDS = 60
OPENING_MAX = 200
CHANGES = 5
# Long enough for two progress events.
IDLE_SECONDS = 10

Watch = tuple[asyncio.StreamReader, asyncio.StreamWriter]


def probe(address: str, stop: threading.Event) -> list[float]:
    """Probes on new connections until stopped, and returns the latencies. Raises at the first failure."""
    latencies = []
    paths = itertools.cycle(["healthz", "readyz", "metrics"])
    while not stop.wait(0.1):
        began = time.monotonic()
        with LOCAL_HTTP.open(f"http://{address}/{next(paths)}", timeout=PROBE_TIMEOUT_SECONDS) as response:
            response.read()
        latencies.append(time.monotonic() - began)
    return latencies


async def open_watch(address: str, opening: asyncio.Semaphore) -> Watch:
    """Opens a watch on a connection of its own."""
    host, port = address.rsplit(":", 1)
    async with opening:
        reader, writer = await asyncio.open_connection(host, port)
        writer.write(b"GET /v1/watch?prefix=app/ HTTP/1.1\r\nHost: localhost\r\n\r\n")
        status = await asyncio.wait_for(reader.readline(), EVENT_TIMEOUT_SECONDS)
    if b" 200 " not in status:
        raise BenchmarkError(f"failed to open a watch: {status!r}")
    return reader, writer


async def receive(reader: asyncio.StreamReader, value: str) -> None:
    """Reads the events of a watch up to the one with this value."""
    while value.encode() not in (event := await reader.readuntil(b"\n\n")):
        if b"event: failure" in event:
            raise BenchmarkError(f"a watch has ended: {event!r}")


async def hold_watches(cluster: Cluster, total: int) -> None:
    """Opens the watches, leaves them idle, and then sends each of them some changes."""
    node, opening, began = cluster.nodes[0], asyncio.Semaphore(OPENING_MAX), time.monotonic()
    watches = await asyncio.gather(*(open_watch(node.http, opening) for _ in range(total)))
    print(f"{total} watches opened in {time.monotonic() - began:.1f} s", flush=True)
    before = cpu_seconds(node.pid)
    await asyncio.sleep(IDLE_SECONDS)
    print(f"idle: {(cpu_seconds(node.pid) - before) / IDLE_SECONDS:.2f} cores", flush=True)
    began = time.monotonic()
    for change in range(CHANGES):
        value = f"change-{change}"
        cluster.run("put", "app/key", value)
        received = asyncio.gather(*(receive(reader, value) for reader, _ in watches))
        await asyncio.wait_for(received, EVENT_TIMEOUT_SECONDS)
    print(f"a change reaches all watches in {(time.monotonic() - began) / CHANGES:.2f} s", flush=True)
    for _, writer in watches:
        writer.close()


def main() -> None:
    parser = script_parser(__doc__)
    parser.add_argument("--watches", type=count, default=10_000)
    options = parser.parse_args()
    with local_cluster(options.binary) as cluster, ThreadPoolExecutor() as threads:
        # Only now, so that the nodes have to raise their own limit.
        _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
        node, stop = cluster.nodes[0], threading.Event()
        before = memory_bytes(node.pid)
        probes = threads.submit(probe, node.http, stop)
        try:
            asyncio.run(hold_watches(cluster, options.watches))
        finally:
            stop.set()
        added = (memory_bytes(node.pid, peak=True) - before) / 1e6
        print(f"additional memory at the peak: {added:.0f} MB", flush=True)
        latencies = probes.result()
        print(f"all {len(latencies)} probes succeeded, the slowest in {max(latencies):.2f} s")
        if added > MEMORY_MAX_MB:
            raise BenchmarkError(f"the watches took more than {MEMORY_MAX_MB} MB")


if __name__ == "__main__":
    main()
