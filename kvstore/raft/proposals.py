"""The entries that this node has proposed as the leader and that have no response yet.

When the engine's tick has appended a proposal, it is found in the log by object identity, and gets an index and a term.
When that index is applied, the proposal gets its response, exactly once. The batcher limits them to
four at a time.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from kvstore.protocol.errors import KvError, OutcomeUnknown, Unavailable

Proposed = Callable[[Any, KvError | None], None]
"""`done(result, None)`: applied, with this result. `done(None, Unavailable)`: surely not in the log. `done(None,
OutcomeUnknown)`: it may be in the log, and may still take effect."""


class Proposals:
    """`queued` has the entries that the next tick should append."""

    __slots__ = ("_by_index", "queued")

    def __init__(self) -> None:
        self.queued: list[tuple[bytes, Proposed]] = []
        self._by_index: dict[int, tuple[int, Proposed]] = {}

    def add(self, entry: bytes, done: Proposed) -> None:
        self.queued.append((entry, done))

    def appended(self, entries: Sequence[tuple[bytes, int, int]]) -> None:
        """Match the proposals with `entries`, which the last tick appended. Refuse the others: they will never
        be appended."""
        queue, self.queued = self.queued, []
        taken = 0
        for payload, index, term in entries:
            if taken < len(queue) and payload is queue[taken][0]:
                self._by_index[index] = (term, queue[taken][1])
                taken += 1
        _refuse(queue[taken:])

    def applied(self, index: int, term: int, result: Any) -> None:
        waiting = self._by_index.pop(index, None)
        if waiting is None:
            return
        if waiting[0] == term:
            waiting[1](result, None)
        else:
            waiting[1](None, OutcomeUnknown("another leader's entry took the place of this one"))

    def end(self, why: str) -> None:
        """Fail all proposals, because this node does not lead any more. Those in its log may still be committed."""
        queue, self.queued = self.queued, []
        by_index, self._by_index = self._by_index, {}
        for _, done in by_index.values():
            done(None, OutcomeUnknown(why))
        _refuse(queue)


def _refuse(proposals: Sequence[tuple[bytes, Proposed]]) -> None:
    for _, done in proposals:
        done(None, Unavailable("this node does not lead any more", code="not_leader"))
