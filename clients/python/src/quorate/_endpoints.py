"""Endpoint selection and health tracking."""

from __future__ import annotations

import itertools
import math
import time
from collections.abc import Sequence
from typing import Callable

# How long a failed endpoint is avoided while others are healthy.
AVOID_SECONDS = 1.0


class Endpoints:
    """The health of a client's endpoints, by index. Safe to use from several threads: a race loses at most a
    hint.
    """

    def __init__(self, addresses: Sequence[str], clock: Callable[[], float] = time.monotonic) -> None:
        self.addresses = tuple(addresses)
        self._clock = clock
        self._avoid_until = [0.0] * len(addresses)
        self._responded_at = [-math.inf] * len(addresses)
        # Frozen endpoints that have not responded since. They are avoided until they do.
        self.silent: set[int] = set()
        self._turn = itertools.count()
        self._sticky = 0

    def __len__(self) -> int:
        return len(self.addresses)

    def pick(self, visited: set[int]) -> int:
        """Picks an endpoint in round-robin order, preferring unvisited and then healthy ones."""
        first = next(self._turn) % len(self.addresses)
        if not visited and not self._avoid_until[first]:
            return first
        order = self._from(first)
        for is_good in (
            lambda index: index not in visited and self._is_healthy(index),
            lambda index: index not in visited,
            self._is_healthy,
        ):
            for index in order:
                if is_good(index):
                    return index
        return order[0]

    def pick_sticky(self, visited: set[int]) -> int:
        """Picks the home endpoint: the same for as long as it is healthy, so that in the eventual store a
        write sees this client's earlier writes.
        """
        home = self._sticky
        if not visited and not self._avoid_until[home]:
            return home
        for index in self._from(home):
            if index not in visited and self._is_healthy(index):
                self._sticky = index
                return index
        return self.pick(visited)

    def mark_failed(self, index: int) -> None:
        """Avoids the endpoint temporarily."""
        self._avoid_until[index] = self._clock() + AVOID_SECONDS
        self._responded_at[index] = -math.inf

    def mark_healthy(self, index: int) -> None:
        """Records that the endpoint served a request."""
        self._avoid_until[index] = 0.0
        self.note_response(index)

    def note_response(self, index: int) -> None:
        """Records that the endpoint's process is running."""
        self._responded_at[index] = self._clock()
        self.silent.discard(index)

    def silence(self, index: int) -> float:
        """The seconds since the endpoint's last response; infinite if it has failed since."""
        return self._clock() - self._responded_at[index]

    def responded_within(self, index: int, seconds: float) -> bool:
        """Whether the endpoint has responded to any request in the last `seconds`."""
        return self.silence(index) < seconds

    def others(self, visited: set[int]) -> list[int]:
        """The endpoints that are not among `visited`."""
        return [index for index in range(len(self)) if index not in visited]

    def _is_healthy(self, index: int) -> bool:
        return index not in self.silent and self._avoid_until[index] <= self._clock()

    def _from(self, first: int) -> list[int]:
        return [(first + step) % len(self) for step in range(len(self))]
