"""The pauses between retries."""

from __future__ import annotations

import random

# A shorter attempt would likely time out, and turn a definite rejection into an unknown outcome.
RETRY_SECONDS_MIN = 0.05
BACKOFF_SECONDS_FIRST = 0.005
BACKOFF_SECONDS_MAX = 0.2


def jittered(max_delay: float) -> float:
    """Returns a random delay of 50 to 100% of the maximum, so that clients do not retry in lockstep."""
    return max_delay * random.uniform(0.5, 1.0)


def backoff(failures: int) -> float:
    """Returns the exponential backoff in seconds, given the number of earlier failures."""
    return min(BACKOFF_SECONDS_FIRST * 2 ** min(failures, 16), BACKOFF_SECONDS_MAX)
