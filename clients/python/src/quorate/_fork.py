"""Detects that this process is the child of a fork."""

from __future__ import annotations

import os
from typing import NewType

Process = NewType("Process", "tuple[int, int]")

_forks = 0
# A child shares these connections with its parent. Finalizing them would close them for both.
_inherited: list[object] = []


def _count_fork() -> None:
    global _forks
    _forks += 1


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_count_fork)


def this_process() -> Process:
    """Differs between a process and all its ancestors. Neither part suffices alone: process IDs are reused,
    and a fork in C code may skip Python's hooks."""
    return Process((os.getpid(), _forks))


def leak(inherited: object) -> None:
    """Keeps a gRPC object of the parent process from being finalized."""
    _inherited.append(inherited)
