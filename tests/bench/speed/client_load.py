"""The Python load of `clients.py`, which describes its arguments. Both clients use asyncio."""

import asyncio
import sys
import time
from collections.abc import Awaitable, Callable

import aetcd
import quorate.aio

WARM_UP_SECONDS = 0.5

Request = Callable[[bytes], Awaitable[object]]


async def rate(send: Request, callers: int, seconds: float) -> float:
    """Returns the requests per second of callers that each have a key of their own."""
    began = time.monotonic()

    async def call(key: bytes) -> int:
        done = 0
        while not done or time.monotonic() - began < seconds:
            await send(key)
            done += 1
        return done

    counts = await asyncio.gather(*(call(b"key-%d" % caller) for caller in range(callers)))
    return sum(counts) / (time.monotonic() - began)


async def main(store: str, endpoints: str, callers: str, size: str, seconds: str) -> None:
    """Prints the rate of puts, and that of gets."""
    # The client for etcd takes one endpoint. The first is the leader.
    host, port = endpoints.split(",")[0].split(":")
    connection = aetcd.Client(host, int(port)) if store == "etcd" else quorate.aio.connect(endpoints)
    value = b"v" * int(size)
    async with connection as client:
        for send in (lambda key: client.put(key, value), client.get):
            await rate(send, int(callers), WARM_UP_SECONDS)
            print(await rate(send, int(callers), float(seconds)))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
