"""A TCP relay that adds latency: `relay.py ONE_WAY_MS FROM=TO ...`, where FROM and TO are
ADDRESS:PORT. Data is delayed by ONE_WAY_MS in each direction, and so is connection
setup."""

import asyncio
import sys

ONE_WAY = float(sys.argv[1]) / 1000


def endpoint(text):
    host, port = text.rsplit(":", 1)
    return host, int(port)


async def read(reader, pieces):
    loop = asyncio.get_running_loop()
    piece = b"begun"
    while piece:
        try:
            piece = await reader.read(1 << 16)
        except OSError:
            piece = b""
        pieces.put_nowait((loop.time() + ONE_WAY, piece))


async def write(pieces, writer):
    loop = asyncio.get_running_loop()
    while True:
        due, piece = await pieces.get()
        await asyncio.sleep(max(0, due - loop.time()))
        if not piece:
            break
        writer.write(piece)
        await writer.drain()
    writer.close()


async def carry(reader, writer, target):
    await asyncio.sleep(ONE_WAY)
    try:
        far_reader, far_writer = await asyncio.open_connection(*target)
    except OSError:
        writer.close()
        return
    there, back = asyncio.Queue(), asyncio.Queue()
    ways = [read(reader, there), write(there, far_writer)]
    ways += [read(far_reader, back), write(back, writer)]
    await asyncio.gather(*ways, return_exceptions=True)


async def main():
    for way in sys.argv[2:]:
        near, far = map(endpoint, way.split("="))
        await asyncio.start_server(lambda r, w, far=far: carry(r, w, far), *near)
    await asyncio.Event().wait()


asyncio.run(main())
