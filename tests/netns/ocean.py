"""Adds latency between three regions, for kernels that cannot delay packets: `ocean.py DEVICE`.

Each IPv4 packet that is routed into the device comes back out of it half a round trip later. Host N is 10.7.N.1, and
hosts are in eu, us and asia in turn. SIGUSR1 silently drops all traffic of eu; SIGUSR2 restores it."""

import fcntl
import heapq
import itertools
import os
import select
import signal
import struct
import sys
import time

ROUND_TRIPS_MS = [[0, 20, 150], [20, 0, 80], [150, 80, 0]]
EU = 0
# Of linux/if_tun.h.
TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x0001, 0x1000
# The third bytes of a packet's two addresses.
SOURCE_HOST, TARGET_HOST = 14, 18


def main():
    device = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", sys.argv[1].encode(), IFF_TUN | IFF_NO_PI))
    cut_off, afloat, numbers = set(), [], itertools.count()
    signal.signal(signal.SIGUSR1, lambda *_: cut_off.add(EU))
    signal.signal(signal.SIGUSR2, lambda *_: cut_off.clear())
    while True:
        while afloat and afloat[0][0] <= time.monotonic():
            os.write(device, heapq.heappop(afloat)[-1])
        wait = max(0, afloat[0][0] - time.monotonic()) if afloat else None
        if not select.select([device], [], [], wait)[0]:
            continue
        packet = os.read(device, 1 << 16)
        if packet[0] >> 4 != 4:
            continue
        source, target = ((packet[at] - 1) % 3 for at in (SOURCE_HOST, TARGET_HOST))
        if not cut_off & {source, target}:
            due = time.monotonic() + ROUND_TRIPS_MS[source][target] / 2000
            heapq.heappush(afloat, (due, next(numbers), packet))


main()
