"""Chooses the endpoint that can serve a request without forwarding it. This module does no I/O. A stale route
only costs a hop, because any node accepts any request.

A range's replica is the node that the cluster chose for an earlier request. The first eventual request goes
to the home endpoint, which serves it if it has a replica, and otherwise forwards it to a random one of the
nearest. The home endpoint also defines the client's region.
"""

from __future__ import annotations

import bisect
import enum
import math
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, Callable

from ._detours import Detours
from ._endpoints import Endpoints
from ._proto import kv_pb2 as kv
from ._proto import topology_pb2 as topology

# Routes are fetched only after this many requests could have used them, so short-lived clients save the cost.
REFRESH_AFTER_MISSES = 16
REFRESH_PAUSE_SECONDS_MIN = 2.0
REFRESH_PAUSE_SECONDS_MAX = 30.0
# A node waits 2 s for the reports of its peers.
REFRESH_TIMEOUT_SECONDS = 3.0
# All routes are forgotten when this many keyspaces have some.
KEYSPACES_MAX = 1024

_MASK = (1 << 64) - 1


class Target(enum.Enum):
    """The node that serves a level with the fewest hops."""

    LEADER = enum.auto()
    # An eventual level that waits for the log, if the range has one: the leader, or else a coordinator.
    MAJORITY = enum.auto()
    # Any other eventual level: the replica that has this client's earlier writes.
    COORDINATOR = enum.auto()
    # A weak read of the log: any replica.
    READER = enum.auto()


@dataclass
class Route:
    """The nodes that serve one range; 0: unknown."""

    range: int = 0
    leader: int = 0
    coordinator: int = 0
    # Separate, so that a weak read never moves eventual requests away from the client's writes.
    reader: int = 0


@dataclass
class Attempt:
    """Where an attempt was sent, and why."""

    # Empty if the request has no single range.
    keyspace: str
    target: Target
    # Whether a rung refers to the region of the node that receives the request.
    is_local: bool
    route: Route
    # A copy of the route at that time.
    sent: Route
    home: int = 0
    index: int = 0
    # The endpoint that the attempt would have gone to, if that is cut off.
    bypassed: int | None = None


@dataclass
class _Keyspace:
    # The bucket and first key of each range, and its route. One attribute, so that threads see both change.
    layout: tuple[list[tuple[int, bytes]], list[Route]] = field(default_factory=lambda: ([], []))
    misses: int = 0
    due: float = -math.inf
    pause: float = 0.0

    def route(self, key: bytes) -> Route:
        starts, routes = self.layout
        if not routes:
            return Route()
        buckets = starts[-1][0] + 1
        bucket = stable_hash(key) % buckets if buckets > 1 else 0
        return routes[bisect.bisect_right(starts, (bucket, key)) - 1]

    def record_miss(self, now: float) -> bool:
        """Whether to refresh now: exponential backoff, which restarts after a quiet period."""
        self.misses += 1
        if self.misses < REFRESH_AFTER_MISSES or now < self.due:
            return False
        doubled = 0.0 if now > self.due + REFRESH_PAUSE_SECONDS_MAX else self.pause * 2
        self.pause = max(REFRESH_PAUSE_SECONDS_MIN, min(doubled, REFRESH_PAUSE_SECONDS_MAX))
        self.misses, self.due = 0, now + self.pause
        return True


class Router:
    """A client's routes. Safe to use from several threads: a race costs at most a hop."""

    def __init__(self, endpoints: Endpoints, clock: Callable[[], float] = time.monotonic) -> None:
        self._endpoints = endpoints
        self._clock = clock
        # The node of each endpoint that has identified itself since it last failed.
        self._nodes: list[topology.NodeStatus | None] = [None] * len(endpoints)
        self._keyspaces: dict[str, _Keyspace] = {}
        self.detours = Detours(clock)

    def pick(self, request: Any, is_eventual_by_default: bool, visited: set[int]) -> Attempt:
        """Picks the endpoint of a request's next attempt."""
        attempt = self._route(request, is_eventual_by_default, visited)
        detour = self.detours.active.get(attempt.index)
        if detour is not None and detour.index not in visited and self._is_eligible(detour.index, attempt):
            attempt.bypassed, attempt.index = attempt.index, detour.index
        return attempt

    def eligible(self, attempt: Attempt) -> list[int]:
        """The endpoints that may become the detour around the attempt's endpoint."""
        return [
            index for index in self._endpoints.others({attempt.index}) if self._is_eligible(index, attempt)
        ]

    def _is_eligible(self, index: int, attempt: Attempt) -> bool:
        return not attempt.is_local or index == attempt.home or self._allows(index, attempt)

    def _route(self, request: Any, is_eventual_by_default: bool, visited: set[int]) -> Attempt:
        endpoints = self._endpoints
        rungs = request.consistency.rungs[:] if hasattr(request, "consistency") else ()
        target = _target(rungs, is_eventual_by_default)
        is_local = bool(rungs) and any(
            rung.copies in (kv.COPIES_LOCAL, kv.COPIES_LOCAL_QUORUM) for rung in rungs
        )
        key = routing_key(request) if len(endpoints) > 1 else b""
        name = (request.keyspace or "default") if key else ""
        keyspace = self._keyspaces.get(name)
        route = keyspace.route(key) if keyspace else Route()
        sent = Route(route.range, route.leader, route.coordinator, route.reader)
        attempt = Attempt(name, target, is_local, route, sent)
        is_eventual = target in (Target.MAJORITY, Target.COORDINATOR)
        if target != Target.LEADER or is_local:
            attempt.home = endpoints.pick_sticky(visited if is_eventual else set())
        attempt.index = home = attempt.home
        first = (
            route.reader if target is Target.READER else 0 if target is Target.COORDINATOR else route.leader
        )
        for node in (first, route.coordinator if is_eventual else 0):
            index = self._endpoint_of(node, attempt)
            if index is not None and index not in visited:
                attempt.index = index
                return attempt
        if not is_eventual and (not is_local or home in visited):
            index = endpoints.pick(visited)
            if home in visited or self._nodes[home] is None or self._allows(index, attempt):
                attempt.index = index
        return attempt

    def succeeded(self, attempt: Attempt, receipt: kv.Receipt) -> bool:
        """Learns from a receipt, and returns whether to refresh the routes of the attempt's keyspace."""
        if not attempt.keyspace or not receipt.range:
            return False
        node = self._nodes[attempt.index]
        if node is not None and not receipt.distance_us and node.region != receipt.region:
            # Another region received the request, so the endpoint is a load balancer or has a new node.
            self._nodes[attempt.index] = None
        if receipt.range == attempt.route.range:
            self._learn(attempt, receipt)
            # The receipt of an eventual request does not confirm the leader.
            if attempt.target != Target.MAJORITY and not self.unidentified():
                return False
        if attempt.keyspace not in self._keyspaces and len(self._keyspaces) >= KEYSPACES_MAX:
            self._keyspaces.clear()
        return self._keyspaces.setdefault(attempt.keyspace, _Keyspace()).record_miss(self._clock())

    def failed(self, attempt: Attempt, *, is_node_fault: bool) -> None:
        """Forgets the nodes that a failed attempt may have been routed to."""
        route, target = attempt.route, attempt.target
        if target in (Target.LEADER, Target.MAJORITY):
            route.leader = 0
        if target in (Target.COORDINATOR, Target.MAJORITY):
            route.coordinator = 0
        if target in (Target.READER, Target.MAJORITY):
            route.reader = 0
        if is_node_fault:
            self.forget(attempt.index)
            self.detours.drop(attempt.index)

    def forget(self, index: int) -> None:
        """Records that the endpoint may now lead to another node."""
        self._nodes[index] = None

    def unidentified(self) -> list[int]:
        """The endpoints whose node is unknown."""
        return [index for index, node in enumerate(self._nodes) if node is None]

    def record_status(self, index: int, status: topology.StatusResponse) -> None:
        """Records the node behind an endpoint."""
        self._nodes[index] = next((node for node in status.nodes if node.id == status.answered_by), None)

    def record_ranges(self, name: str, response: topology.RangesResponse) -> None:
        """Records a keyspace's ranges and leaders. Known replicas are kept."""
        keyspace = self._keyspaces.get(name)
        if keyspace is None:
            return
        known = {route.range: route for route in keyspace.layout[1]}
        routes = [known.get(item.id) or Route(item.id) for item in response.ranges]
        for route, item in zip(routes, response.ranges):
            route.leader = item.leader
        keyspace.layout = [(item.bucket, item.start) for item in response.ranges], routes

    def stop_refreshes(self, name: str) -> None:
        """Records that the user may not list a keyspace's ranges. Each further call would be audited."""
        self._keyspaces.get(name, _Keyspace()).due = math.inf

    def _learn(self, attempt: Attempt, receipt: kv.Receipt) -> None:
        route, node = attempt.route, receipt.node
        if receipt.role == kv.ROLE_LEADER:
            route.leader = node
        elif receipt.role == kv.ROLE_FOLLOWER and receipt.level.level == kv.LEVEL_LINEARIZABLE:
            # A follower lists the leader that confirmed its read.
            route.leader = next((other for other in receipt.replicas if other != node), 0)
        if attempt.target == Target.LEADER or receipt.role == kv.ROLE_STAND_IN:
            return
        if self._endpoint_of(node, attempt) is None:
            return
        # A replica is replaced only if it has not changed since the attempt began, or else concurrent
        # requests would keep alternating between two.
        if attempt.target == Target.READER:
            if route.reader == attempt.sent.reader:
                route.reader = node
        elif route.coordinator == attempt.sent.coordinator:
            route.coordinator = route.reader = node

    def _endpoint_of(self, node_id: int, attempt: Attempt) -> int | None:
        """The node's endpoint, if the attempt may go there."""
        for index in (attempt.home, *range(len(self._nodes))) if node_id else ():
            node = self._nodes[index]
            if node is not None and node.id == node_id:
                return index if self._allows(index, attempt) else None
        return None

    def _allows(self, index: int, attempt: Attempt) -> bool:
        """Whether the attempt may go to this endpoint instead of the home endpoint."""
        if attempt.target == Target.LEADER and not attempt.is_local:
            return True
        home, other = self._nodes[attempt.home], self._nodes[index]
        if home is None or other is None or home.region != other.region:
            return False
        # Without regions, a local level refers to the zone.
        return not attempt.is_local or bool(home.region) or home.zone == other.zone


def stable_hash(key: bytes) -> int:
    """The server's hash for partitioning: 64-bit FNV-1a, followed by the splitmix64 mixer."""
    value = 0xCBF29CE484222325
    for byte in key:
        value = (value ^ byte) * 0x100000001B3 & _MASK
    value = (value ^ value >> 30) * 0xBF58476D1CE4E5B9 & _MASK
    value = (value ^ value >> 27) * 0x94D049BB133111EB & _MASK
    return value ^ value >> 31


def _target(rungs: Sequence[kv.Rung], is_eventual_by_default: bool) -> Target:
    """The first rung decides, because it serves most requests."""
    if not rungs or rungs[0].level == kv.LEVEL_UNSPECIFIED:
        return Target.COORDINATOR if is_eventual_by_default else Target.LEADER
    first = rungs[0]
    if first.level == kv.LEVEL_LINEARIZABLE and any(rung.level == kv.LEVEL_EVENTUAL for rung in rungs[1:]):
        # The receipt of such a write does not name the leader.
        return Target.MAJORITY
    if first.level != kv.LEVEL_EVENTUAL:
        return Target.LEADER if first.level == kv.LEVEL_LINEARIZABLE else Target.READER
    is_majority = first.copies in (kv.COPIES_QUORUM, kv.COPIES_ALL)
    return Target.MAJORITY if is_majority and first.ack == kv.ACK_DISK else Target.COORDINATOR


def routing_key(request: Any) -> bytes:
    """Empty if the request has no single range. A transaction is decided in the range of its greatest key."""
    if isinstance(request, kv.TxnRequest):
        keys = [compare.key for compare in request.compare]
        for item in (*request.then, *request.otherwise):
            keys += (item.put.key, item.delete.key, item.get.key)
        return max(keys, default=b"")
    if isinstance(request, kv.DeleteRequest) and request.prefix:
        return b""
    key: bytes = getattr(request, "key", b"")
    return key
