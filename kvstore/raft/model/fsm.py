"""The interface between consensus and the state machine, and the only link between `raft` and `state`.

It resembles the FSM of hashicorp/raft, except that the machine also persists the applied index, its term and the
members. These are written in the same atomic batch as the data, so they are always consistent with it.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import IntEnum
from typing import Any, Protocol

from kvstore.protocol.model import Checkpoint as Checkpoint


class EntryKind(IntEnum):
    """The first byte of every log entry. Kinds 0, 2 and 3 are reserved, because pysyncobj interprets them."""

    NOOP = 1  # written by the engine: a leader's first entry, and the first entry of an empty log
    DATA = 16  # a batch of requests, opaque to consensus
    MEMBERS = 17  # the complete cluster configuration


class StateMachine(Protocol):
    """The replicated state machine. Unless noted otherwise, its methods are called on the event loop."""

    @property
    def applied_index(self) -> int:
        """Index of the last applied entry; 0 for an empty state."""

    @property
    def applied_term(self) -> int:
        """Term of the last applied entry."""

    @property
    def members(self) -> bytes:
        """The payload of the last applied MEMBERS entry; empty if none was applied yet."""

    @property
    def checksum(self) -> int:
        """A checksum of the effects of all applied entries, equal on correct replicas; 0 if not computed yet."""

    @property
    def damage(self) -> str:
        """A description of a read failure since the files were last verified, or "" if there was none."""

    def apply(self, index: int, term: int, kind: EntryKind, payload: bytes | memoryview) -> Any:
        """Atomically apply the entry after `applied_index`, and return its result.

        Errors in requests are part of the result. An exception indicates a bug or a disk failure, and stops the node
        from applying further entries.

        The call may be suspended (`kvstore/work.py`), during which the other methods must not expose its effects. If it
        is cancelled, only `restore` or `close` may follow.
        """

    def flush_due(self, share: float = 1.0) -> bool:
        """Return whether the data applied since the last flush has reached `share` times the flush threshold."""

    def flush(self) -> int:
        """Flush the state, and return an index known to be durable. Runs in a thread, concurrently with `apply`."""

    def is_compacting(self) -> bool:
        """Return whether a background compaction is running. Must be cheap enough to call before every sync."""

    def checkpoint(self, path: str) -> Checkpoint:
        """Flush, write a consistent and durable copy to the new directory `path`, and `inspect` it.

        Runs in a thread, concurrently with `apply`.
        """

    def verify(self, scratch_path: str, is_cancelled: Callable[[], bool]) -> None:
        """Read all files, set or clear `damage`, and raise if they are damaged.

        Runs in a thread, concurrently with `apply`.
        """

    def inspect(self, path: str) -> Checkpoint:
        """Read the whole checkpoint in `path`, and return its position. Raises if it is damaged. Runs in a thread."""

    def restore(self, path: str) -> None:
        """Replace the state with the checkpoint in `path`, taking ownership of that directory."""

    def close(self) -> None:
        """Flush if possible, and release all resources."""
