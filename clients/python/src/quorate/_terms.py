"""The terms that an index query matches."""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Union

from ._errors import InvalidError
from ._operations import data
from ._proto import kv_pb2 as kv

Term = Union[str, bytes, int, float]
"""The result of an index expression. `7` and `"7"` are different terms; True and False are 1 and 0."""


@dataclass(frozen=True)
class Span:
    """An inclusive interval of terms. With one bound, it covers only terms of that bound's type (numbers or
    text). `Span()` covers all terms.
    """

    min: Term | None = None
    max: Term | None = None


Match = Union[Term, Span, Iterable[Union[Term, Span]]]


def spans(match: Match) -> list[kv.TermSpan]:
    if isinstance(match, (str, bytes, bytearray, memoryview, dict)) or not isinstance(match, Iterable):
        return [_span(match)]
    return [_span(item) for item in match]


def _span(match: object) -> kv.TermSpan:
    if not isinstance(match, Span):
        return kv.TermSpan(**dict.fromkeys(("from", "to"), _term(match)))
    bounds = {"from": match.min, "to": match.max}
    return kv.TermSpan(**{name: _term(bound) for name, bound in bounds.items() if bound is not None})


def _term(term: object) -> kv.Term:
    if isinstance(term, (str, bytes)):
        return kv.Term(text=data(term))
    if isinstance(term, int):
        return kv.Term(number=str(int(term)))
    if isinstance(term, float) and math.isfinite(term):
        return kv.Term(number=repr(float(term)))
    raise InvalidError("match", f"invalid {type(term).__name__}; allowed: str, bytes, a finite number, Span")
