"""Fork safety for clients.

A child process must not use the state that it inherits, or two processes would share one connection and one session. It
must not destroy that state either: destroying an event loop unregisters its sockets from the shared `epoll` instance,
which would hang the parent. The child therefore keeps the inherited objects alive but unused.
"""

from __future__ import annotations

import os
import weakref
from typing import Protocol


class ForkAware(Protocol):
    def _reset_after_fork(self) -> object:
        """Detach and return all state inherited from the parent. Called in the child."""


_registry: weakref.WeakSet[ForkAware] = weakref.WeakSet()
_inherited_state: list[object] = []


def register_for_forks(owner: ForkAware) -> None:
    """Arrange for `owner._reset_after_fork()` to be called in every future child process."""
    _registry.add(owner)


def _after_fork_in_child() -> None:
    for owner in tuple(_registry):
        _inherited_state.append(owner._reset_after_fork())


if hasattr(os, "register_at_fork"):  # Windows has no fork
    os.register_at_fork(after_in_child=_after_fork_in_child)
