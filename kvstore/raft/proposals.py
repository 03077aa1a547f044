"""Tracks the leader's pending proposals, of which the batcher allows at most four. Each callback runs exactly once."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from kvstore.protocol.errors import KvError, OutcomeUnknown, Unavailable

ProposalCallback = Callable[[Any, KvError | None], None]
"""Called with `(result, None)` once the entry is applied, `(None, Unavailable)` if it was definitely not appended, or
`(None, OutcomeUnknown)` if it may still take effect."""


class Proposals:
    """Pending proposals. `queued` contains those that the next tick should append."""

    __slots__ = ("_by_index", "queued")

    def __init__(self) -> None:
        self.queued: list[tuple[bytes, ProposalCallback]] = []
        self._by_index: dict[int, tuple[int, ProposalCallback]] = {}

    def add(self, entry: bytes, done: ProposalCallback) -> None:
        self.queued.append((entry, done))

    def on_appended(self, entries: Sequence[tuple[bytes, int, int]]) -> None:
        """Match queued proposals, by identity, with the `entries` that the last tick appended. Reject the rest."""
        queue, self.queued = self.queued, []
        matched = 0
        for payload, index, term in entries:
            if matched < len(queue) and payload is queue[matched][0]:
                self._by_index[index] = (term, queue[matched][1])
                matched += 1
        _reject(queue[matched:])

    def on_applied(self, index: int, term: int, result: Any) -> None:
        pending = self._by_index.pop(index, None)
        if pending is None:
            return
        if pending[0] == term:
            pending[1](result, None)
        else:
            pending[1](None, OutcomeUnknown("the entry was overwritten by another leader"))

    def fail_all(self, reason: str) -> None:
        """Fail all proposals after a loss of leadership. Those already appended may still be committed."""
        queue, self.queued = self.queued, []
        by_index, self._by_index = self._by_index, {}
        for _, done in by_index.values():
            done(None, OutcomeUnknown(reason))
        _reject(queue)


def _reject(proposals: Sequence[tuple[bytes, ProposalCallback]]) -> None:
    for _, done in proposals:
        done(None, Unavailable("this node is no longer the leader", code="not_leader"))
