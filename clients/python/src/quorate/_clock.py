"""The clock for leases. It keeps running while this machine is suspended, because leases expire meanwhile."""

from __future__ import annotations

import time

if hasattr(time, "CLOCK_BOOTTIME"):

    def seconds() -> float:
        """Returns the seconds since an arbitrary point in the past."""
        return time.clock_gettime(time.CLOCK_BOOTTIME)

else:
    seconds = time.monotonic
