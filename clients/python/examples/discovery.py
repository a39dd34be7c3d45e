"""Service discovery with a leader. Usage: discovery.py SERVICE NAME ADDRESS

Registers one instance, and prints the service's instances and its own role whenever they change.
"""

import asyncio
import contextlib
import signal
import sys

import quorate.aio

TTL_SECONDS = 10


async def register(client, service, name, address):
    async with client.lease(TTL_SECONDS) as lease:
        await client.put(f"services/{service}/{name}", address, lease=lease)
        while not lease.is_lost:
            await asyncio.sleep(0.5)


async def follow(client, service):
    prefix = f"services/{service}/"
    # The watch starts before the scan, so that no change is missed.
    async with client.watch(prefix) as watch:
        while True:
            instances = [f"{it.key_text[len(prefix) :]}={it.text}" async for it in client.scan(prefix)]
            print("instances:", *instances, flush=True)
            await watch.next()


async def lead(client, service, name):
    async with client.election(f"leaders/{service}").campaign(name, ttl=TTL_SECONDS) as lock:
        print("role: leader", flush=True)
        await lock.wait_lost()
        print("role: standby", flush=True)


async def repeat(work, *arguments):
    while True:
        try:
            await work(*arguments)
        except quorate.ClientError as error:
            print(error, file=sys.stderr)
            await asyncio.sleep(1)


async def main(service, name, address):
    async with quorate.aio.connect() as client:
        tasks = asyncio.gather(
            repeat(register, client, service, name, address),
            repeat(follow, client, service),
            repeat(lead, client, service, name),
            return_exceptions=True,
        )
        # Cancelling the tasks revokes their leases, so the other instances notice at once.
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, tasks.cancel)
        with contextlib.suppress(asyncio.CancelledError):
            await tasks


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
