"""Holds outgoing messages until the log position that they depend on is durable.

An append that goes to several peers is encoded only once.

Once a peer's appends reach `PEER_ITERATION_BYTES_MAX` in one iteration, the caller pauses that peer, so that it cannot
pull the whole log into memory (fault 20). Apart from a follower's few replies, this also bounds what queues up behind a
slow disk.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from msgspec import Struct

from kvstore.raft.wire import messages
from kvstore.raft.wire.messages import AppendEntries, Message

# One full append. Encoding and sending it blocks all requests for a few milliseconds.
PEER_ITERATION_BYTES_MAX = 2 * 1024 * 1024


class _Waiting(Struct, eq=False):
    peer: str
    message: Message | None
    append: AppendEntries | None
    needs: int


class Outbox:
    """A node's pending messages. `send(peer, body)` must return False if the peer's queue is full."""

    def __init__(self, send: Callable[[str, bytes], bool]) -> None:
        self._send = send
        self._waiting: list[_Waiting] = []
        self._iteration_bytes: dict[str, int] = {}  # payload bytes queued for each peer in this iteration
        self._iteration_empty: dict[str, _Waiting] = {}  # each peer's empty append in this iteration
        self._last: tuple[AppendEntries, bytes] | None = None

    def add(self, peer: str, message: Message, needs: int) -> None:
        """Queue a message to be sent once the log is durable up to `required_position`."""
        self._waiting.append(_Waiting(peer, message, None, needs))

    def add_append(self, peer: str, m: dict[str, Any], needs: int) -> bool:
        """Queue an append given in pysyncobj's format. Return False if the peer has reached this iteration's limit."""
        entries = m["entries"]
        append = AppendEntries(
            m["term"],
            m["commit_index"],
            m["prevLogIdx"],
            m["prevLogTerm"],
            tuple([(term, payload) for payload, _, term in entries]),
        )
        if not entries and peer in self._iteration_bytes:
            return True  # an append with entries also serves as a heartbeat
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
        """Send the messages whose log position is durable.

        Return the index of the first unsent entry for each peer that an append could not be sent to.
        """
        refused: dict[str, int] = {}
        held: list[_Waiting] = []
        for waiting in self._waiting:
            if waiting.needs > synced_position:
                held.append(waiting)
            elif waiting.append is None:
                assert waiting.message is not None
                # If the queue is full, the message is dropped. Raft tolerates message loss.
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
        """Reset the per-iteration limits and the encoding cache."""
        self._iteration_bytes.clear()
        self._iteration_empty.clear()
        self._last = None

    def drop_other_terms(self, term: int) -> None:
        self._waiting = [w for w in self._waiting if (w.append or w.message).term == term]  # type: ignore[union-attr]

    def drop(self) -> None:
        self._waiting.clear()

    def __len__(self) -> int:
        return len(self._waiting)


def _same(one: AppendEntries, other: AppendEntries) -> bool:
    """Compare two appends without their payloads, which within one iteration are determined by the log position."""
    return (
        one.prev_index == other.prev_index
        and len(one.entries) == len(other.entries)
        and one.commit_index == other.commit_index
        and one.term == other.term
        and one.prev_term == other.prev_term
    )
