"""Parsing and formatting of consistency levels and ladders (ordered lists of fallback levels)."""

from __future__ import annotations

import functools
import re

from ._errors import InvalidError
from ._proto import kv_pb2 as kv

RUNGS_MAX = 8
MILLIS_MAX = 2**32 - 1

_UNITS_NANOS = {
    "d": 86_400 * 10**9,
    "h": 3600 * 10**9,
    "m": 60 * 10**9,
    "s": 10**9,
    "ms": 10**6,
    "us": 1000,
    "ns": 1,
}
_SIMPLE = {
    "linearizable": kv.LEVEL_LINEARIZABLE,
    "session": kv.LEVEL_SESSION,
    "stale": kv.LEVEL_STALE,
}
_COPIES = {
    "one": kv.COPIES_ONE,
    "quorum": kv.COPIES_QUORUM,
    "local": kv.COPIES_LOCAL,
    "local_quorum": kv.COPIES_LOCAL_QUORUM,
    "all": kv.COPIES_ALL,
}
_NAMES = {level: name for name, level in _SIMPLE.items()}
_COPIES_NAMES = {copies: name for name, copies in _COPIES.items()}


def parse_ladder(text: str) -> list[kv.Rung]:
    """Parses a ladder such as `linearizable@200ms > bounded:5s > eventual:one`.

    Raises InvalidError if it is malformed.
    """
    rungs = [_parse_rung(rung.strip()) for rung in text.split(">")]
    if len(rungs) > RUNGS_MAX:
        raise InvalidError("level", f"{len(rungs)} levels in a ladder; allowed: 1 to {RUNGS_MAX}")
    return rungs


@functools.lru_cache(maxsize=256)
def sessionless(ladder: str | None) -> kv.Consistency:
    """Returns the consistency of a request without a session. It is shared, so do not modify it."""
    return kv.Consistency(rungs=[] if ladder is None else parse_ladder(ladder), no_session=True)


def drop_write_settings(rung: kv.Rung) -> None:
    """Turns the rung of a write into that of a read."""
    rung.strict, rung.ack = False, kv.ACK_DISK


def parse_duration(text: str, field: str) -> float:
    """Parses a duration such as `200ms`, `5s` or `2h` into seconds."""
    match = re.fullmatch(r"([0-9]+)(ns|us|ms|s|m|h|d)", text)
    if match is None:
        raise InvalidError(
            field,
            f"`{text}` is not a duration; allowed: a whole number and ns, us, ms, s, m, h or d, as in 200ms",
        )
    return int(match[1]) * _UNITS_NANOS[match[2]] / 10**9


def level_text(rung: kv.Rung) -> str | None:
    """Formats a level in the syntax of requests. Returns None for an unrecognized level."""
    if rung.level in _NAMES:
        return _NAMES[rung.level]
    if rung.level == kv.LEVEL_BOUNDED:
        return f"bounded:{_duration_text(rung.staleness_max_ms)}"
    if rung.level != kv.LEVEL_EVENTUAL:
        return None
    copies = _COPIES_NAMES.get(rung.copies, str(rung.copies_count))
    strict = ",strict" if rung.strict else ""
    memory = ",memory" if rung.ack == kv.ACK_MEMORY else ""
    return f"eventual:{copies}{strict}{memory}"


def _parse_rung(text: str) -> kv.Rung:
    level, has_budget, budget = text.partition("@")
    rung = _parse_level(level)
    if has_budget:
        rung.budget_ms = _whole_millis(budget)
    return rung


def _parse_level(text: str) -> kv.Rung:
    if text in _SIMPLE:
        return kv.Rung(level=_SIMPLE[text])
    name, _, parameter = text.partition(":")
    if name == "bounded" and parameter:
        return kv.Rung(level=kv.LEVEL_BOUNDED, staleness_max_ms=_whole_millis(parameter))
    copies, *suffixes = parameter.split(",")
    is_known = copies in _COPIES or (re.fullmatch(r"[0-9]{1,3}", copies) and 1 <= int(copies) <= 255)
    is_repeated = len(suffixes) != len(set(suffixes))
    if name != "eventual" or not is_known or is_repeated or not {"strict", "memory"}.issuperset(suffixes):
        raise InvalidError(
            "level",
            f"`{text}` is not a level; allowed: linearizable, bounded:DURATION, session, stale, eventual:R "
            "with R one of one, quorum, local, local_quorum, all or 1 to 255; an eventual level "
            "may be followed by ,strict and, for writes, by ,memory",
        )
    return kv.Rung(
        level=kv.LEVEL_EVENTUAL,
        copies=_COPIES.get(copies, kv.COPIES_COUNT),
        copies_count=0 if copies in _COPIES else int(copies),
        strict="strict" in suffixes,
        ack=kv.ACK_MEMORY if "memory" in suffixes else kv.ACK_DISK,
    )


def _whole_millis(text: str) -> int:
    millis = int(parse_duration(text, "level") * 1000)
    if not 0 < millis <= MILLIS_MAX:
        raise InvalidError("level", f"`{text}`; allowed: 1ms to 49d")
    return millis


def _duration_text(millis: int) -> str:
    for unit in ("d", "h", "m", "s"):
        length = _UNITS_NANOS[unit] // 10**6
        if millis % length == 0:
            return f"{millis // length}{unit}"
    return f"{millis}ms"
