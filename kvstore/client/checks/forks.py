"""Protects a client in a process that was made by a fork.

The child has a copy of everything that the parent had open. It must not use the copy: two processes would write into
one connection, and number their writes in one session. It must not destroy it either: a loop that is destroyed removes
its sockets from the `epoll` object that both processes share, and the parent would wait for ever. So the child keeps
the copy and does not use it.
"""

from __future__ import annotations

import os
import weakref
from typing import Protocol


class Forking(Protocol):
    def _forked(self) -> object:
        """Forget everything that belongs to the parent, and return it. Called in the child."""


_forking: weakref.WeakSet[Forking] = weakref.WeakSet()
_of_the_parent: list[object] = []


def tell_of_forks(owner: Forking) -> None:
    """Call `owner._forked()` in each child process that is forked from now on."""
    _forking.add(owner)


def _in_child() -> None:
    for owner in tuple(_forking):
        _of_the_parent.append(owner._forked())


if hasattr(os, "register_at_fork"):  # Windows has no fork
    os.register_at_fork(after_in_child=_in_child)
