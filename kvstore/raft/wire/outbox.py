"""Holds a node's messages to its peers until they may be sent.

A message waits until everything that it promises is on disk. For this, it comes with the log position that it needs. An
append to several peers is encoded once.

**Limits.** In one iteration, a peer gets appends of at most `PEER_ITERATION_BYTES_MAX`. Then the caller tells the
engine that the peer is not connected. So one slow peer cannot put the whole log in memory (fault 20). This also limits
what waits for a slow disk; a follower's few replies come on top.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from msgspec import Struct

from kvstore.raft.wire import messages
from kvstore.raft.wire.messages import AppendEntries, Message

# One full append. To encode and send it takes some milliseconds, and all requests wait while a peer catches up.
PEER_ITERATION_BYTES_MAX = 2 * 1024 * 1024


class _Waiting(Struct, eq=False):
    peer: str
    message: Message | None
    append: AppendEntries | None
    needs: int


class Outbox:
    """The waiting messages of one node. `send(peer, body)` is the transport's: it returns False if it has no room."""

    def __init__(self, send: Callable[[str, bytes], bool]) -> None:
        self._send = send
        self._waiting: list[_Waiting] = []
        self._iteration_bytes: dict[str, int] = {}  # size of this iteration's appends with entries, for each peer
        self._iteration_empty: dict[str, _Waiting] = {}  # this iteration's append without entries, for each peer
        self._last: tuple[AppendEntries, bytes] | None = None  # the last encoded append

    def add(self, peer: str, message: Message, needs: int) -> None:
        """Send a message once the log is durable up to the position `needs`."""
        self._waiting.append(_Waiting(peer, message, None, needs))

    def add_append(self, peer: str, m: dict[str, Any], needs: int) -> bool:
        """Add an append in the engine's form. Return False if this peer should get no more in this iteration."""
        entries = m["entries"]
        append = AppendEntries(
            m["term"],
            m["commit_index"],
            m["prevLogIdx"],
            m["prevLogTerm"],
            tuple([(term, payload) for payload, _, term in entries]),
        )
        if not entries and peer in self._iteration_bytes:
            return True  # an append with entries says the same
        waiting = _Waiting(peer, None, append, needs)
        self._waiting.append(waiting)
        if not entries:
            self._iteration_empty[peer] = waiting
            return True
        empty = self._iteration_empty.pop(peer, None)
        if empty in self._waiting:
            self._waiting.remove(empty)
        size = self._iteration_bytes.get(peer, 0) + sum(len(entry[0]) for entry in entries)
        self._iteration_bytes[peer] = size
        return size < PEER_ITERATION_BYTES_MAX

    def send_ready(self, synced_position: int) -> dict[str, int]:
        """Send the messages that need not wait any longer.

        Return the peers whose connection had no room, each with the index of the first entry that it was not sent.
        """
        refused: dict[str, int] = {}
        held: list[_Waiting] = []
        for waiting in self._waiting:
            if waiting.needs > synced_position:
                held.append(waiting)
            elif waiting.append is None:
                assert waiting.message is not None
                # If there is no room, the reply is lost. This may happen on any network, and the peer asks again.
                self._send(waiting.peer, messages.encode(waiting.message))
            elif waiting.peer not in refused and not self._send(waiting.peer, self._encoded(waiting.append)):
                refused[waiting.peer] = waiting.append.prev_index + 1
        self._waiting = held
        return refused

    def _encoded(self, append: AppendEntries) -> bytes:
        last = self._last
        if last is not None and _same(last[0], append):
            return last[1]
        body = messages.encode(append)
        self._last = (append, body)
        return body

    def end_iteration(self) -> None:
        """Begin a new iteration: each peer may get more appends. The last encoded append is freed."""
        self._iteration_bytes.clear()
        self._iteration_empty.clear()
        self._last = None

    def drop_other_terms(self, term: int) -> None:
        """Drop the messages of all other terms."""
        self._waiting = [w for w in self._waiting if (w.append or w.message).term == term]  # type: ignore[union-attr]

    def drop(self) -> None:
        """Drop all messages."""
        self._waiting.clear()

    def __len__(self) -> int:
        """Return the number of waiting messages."""
        return len(self._waiting)


def _same(one: AppendEntries, other: AppendEntries) -> bool:
    """Return whether two appends are equal. In one iteration of one leader, the place in the log determines the
    payloads."""
    return (
        one.prev_index == other.prev_index
        and len(one.entries) == len(other.entries)
        and one.commit_index == other.commit_index
        and one.term == other.term
        and one.prev_term == other.prev_term
    )
