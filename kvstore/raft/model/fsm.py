"""The interface between consensus and the state machine. It is all that `raft` and `state` share.

It resembles the FSM of hashicorp/raft, with one addition: the machine also keeps what Raft must find again after a
restart. That is the applied index, the term of that entry, and the members. The machine writes them in the same atomic
batch as its data, so they always agree with it.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import IntEnum
from typing import Any, Protocol

from kvstore.protocol.model import Checkpoint as Checkpoint


class EntryKind(IntEnum):
    """The first byte of every log entry. The engine acts on entries of the kinds 0, 2 and 3,
    so kvstore never uses them."""

    NOOP = 1  # written by the engine: a leader's first entry, and the first entry of an empty log
    DATA = 16  # a batch of requests; consensus does not look inside
    MEMBERS = 17  # the whole configuration of the cluster


class StateMachine(Protocol):
    """A node calls these methods on its loop, one at a time. Methods that run in a thread say so."""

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
    def damage(self) -> str:
        """Why an operation could not read the machine's files; empty if none has failed since they last verified."""

    def apply(self, index: int, term: int, kind: EntryKind, payload: bytes | memoryview) -> Any:
        """Apply the entry after `applied_index`, atomically, and return its result.

        If a request is at fault, that is part of the result. An exception means a bug or a failing disk: the
        node then stops applying for good.

        It may pause (`kvstore/work.py`). Meanwhile the other methods must show nothing of the entry. If the node
        cancels it, only `restore` or `close` follows.
        """

    def flush_due(self, share: float = 1.0) -> bool:
        """Return whether enough was applied since the last flush to start another. With a `share` of 0.5, half of the
        usual amount is enough."""

    def flush(self) -> int:
        """Make the state durable. Return an index up to which it surely is. Runs in a thread, beside `apply`."""

    def is_compacting(self) -> bool:
        """Return whether the machine rewrites its files in the background. Cheap enough to ask before every sync."""

    def checkpoint(self, path: str) -> Checkpoint:
        """Flush, then write a consistent and durable copy into the new directory `path`, and `inspect` it. Runs
        in a thread, beside `apply`."""

    def verify(self, scratch_path: str, is_cancelled: Callable[[], bool]) -> None:
        """Read all files, and set or clear `damage`. Raises if they are damaged. Runs in a thread, beside `apply`."""

    def inspect(self, path: str) -> Checkpoint:
        """Read the whole checkpoint in `path`, and return its position. Raises if it is damaged. Runs in a thread."""

    def restore(self, path: str) -> None:
        """Replace the whole state by the checkpoint in `path`. From now on the machine owns that directory."""

    def close(self) -> None:
        """Release everything. Flush first if that is possible."""
