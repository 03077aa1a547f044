"""Holds outgoing messages until the log position that they depend on is durable.

Once a peer's appends reach `PEER_ITERATION_BYTES_MAX` in one iteration, the caller pauses that peer, so that it cannot
pull the whole log into memory (fault 20).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from msgspec import Struct

from kvstore.raft.wire import messages
from kvstore.raft.wire.messages import AppendEntries, Message

# One full append. Encoding and sending it blocks all requests for a few milliseconds.
PEER_ITERATION_BYTES_MAX = 2 * 1024 * 1024


class _PendingMessage(Struct, eq=False):
    peer: str
    message: Message | None
    append: AppendEntries | None
    required_position: int


class Outbox:
    """A node's pending messages. `send(peer, body)` must return False if the peer's queue is full."""

    def __init__(self, send: Callable[[str, bytes], bool]) -> None:
        self._send = send
        self._pending: list[_PendingMessage] = []
        self._iteration_bytes: dict[str, int] = {}  # payload bytes queued for each peer in this iteration
        self._heartbeats: dict[str, _PendingMessage] = {}  # each peer's empty append in this iteration
        self._last_encoded: tuple[AppendEntries, bytes] | None = None

    def add(self, peer: str, message: Message, required_position: int) -> None:
        """Queue a message to be sent once the log is durable up to `required_position`."""
        self._pending.append(_PendingMessage(peer, message, None, required_position))

    def add_append(self, peer: str, raw: dict[str, Any], required_position: int) -> bool:
        """Queue an append given in pysyncobj's format. Return False if the peer has reached this iteration's limit."""
        entries = raw["entries"]
        append = AppendEntries(
            raw["term"],
            raw["commit_index"],
            raw["prevLogIdx"],
            raw["prevLogTerm"],
            tuple([(term, payload) for payload, _, term in entries]),
        )
        if not entries and peer in self._iteration_bytes:
            return True  # an append with entries also serves as a heartbeat
        pending = _PendingMessage(peer, None, append, required_position)
        self._pending.append(pending)
        if not entries:
            self._heartbeats[peer] = pending
            return True
        heartbeat = self._heartbeats.pop(peer, None)
        if heartbeat in self._pending:
            self._pending.remove(heartbeat)
        size = self._iteration_bytes.get(peer, 0) + sum(len(entry[0]) for entry in entries)
        self._iteration_bytes[peer] = size
        return size < PEER_ITERATION_BYTES_MAX

    def send_ready(self, synced_position: int) -> dict[str, int]:
        """Send the messages whose log position is durable.

        Return the index of the first unsent entry for each peer that an append could not be sent to.
        """
        first_unsent: dict[str, int] = {}
        remaining: list[_PendingMessage] = []
        for pending in self._pending:
            if pending.required_position > synced_position:
                remaining.append(pending)
            elif pending.append is None:
                assert pending.message is not None
                # If the queue is full, the message is dropped. Raft tolerates message loss.
                self._send(pending.peer, messages.encode(pending.message))
            elif pending.peer not in first_unsent and not self._send(pending.peer, self._encode_append(pending.append)):
                first_unsent[pending.peer] = pending.append.prev_index + 1
        self._pending = remaining
        return first_unsent

    def _encode_append(self, append: AppendEntries) -> bytes:
        last = self._last_encoded
        if last is not None and _is_same_append(last[0], append):
            return last[1]
        body = messages.encode(append)
        self._last_encoded = (append, body)
        return body

    def end_iteration(self) -> None:
        self._iteration_bytes.clear()
        self._heartbeats.clear()
        self._last_encoded = None

    def drop_other_terms(self, term: int) -> None:
        self._pending = [w for w in self._pending if (w.append or w.message).term == term]  # type: ignore[union-attr]

    def clear(self) -> None:
        self._pending.clear()

    def __len__(self) -> int:
        return len(self._pending)


def _is_same_append(first: AppendEntries, second: AppendEntries) -> bool:
    """Compare two appends without their payloads, which within one iteration are determined by the log position."""
    return (
        first.prev_index == second.prev_index
        and len(first.entries) == len(second.entries)
        and first.commit_index == second.commit_index
        and first.term == second.term
        and first.prev_term == second.prev_term
    )
