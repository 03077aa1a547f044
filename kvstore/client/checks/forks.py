"""Fork safety for clients.

A child process must not use the state that it inherits, or two processes would share one connection and one session. It
must not destroy that state either: destroying an event loop unregisters its sockets from the shared `epoll` instance,
which would hang the parent. The child therefore keeps the inherited objects alive but unused.
"""

from __future__ import annotations

import os
import weakref
from typing import Protocol


class Forking(Protocol):
    def _forked(self) -> object:
        """Detach and return all state inherited from the parent. Called in the child."""


_forking: weakref.WeakSet[Forking] = weakref.WeakSet()
_of_the_parent: list[object] = []


def tell_of_forks(owner: Forking) -> None:
    """Arrange for `owner._reset_after_fork()` to be called in every future child process."""
    _forking.add(owner)


def _in_child() -> None:
    for owner in tuple(_forking):
        _of_the_parent.append(owner._forked())


if hasattr(os, "register_at_fork"):  # Windows has no fork
    os.register_at_fork(after_in_child=_in_child)
