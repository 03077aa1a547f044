"""The interface through which *commands* come into the store. `server/assembly.py` passes in its only implementation.

Commands are the requests of another protocol, which run inside the state machine. Example: a client of Redis sends
`INCR visits` to a gateway, which forwards it in a `model.RunCommands`. The store orders and replicates this request
like any other, but does not know what it means. The extension reads a record below its `prefix`, and writes it back.

The store keeps two values for the extension, and writes them with each log entry (`layout.Position`):
- `command_counts` summarize the records below the prefix. If they are missing, `load` counts them again.
- `command_time` is the time by which the keys of commands expire. It follows the `ClockStamp`s of the entries.

All that `apply` uses must be deterministic: `apply`, `refusal` and `state_after`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, Literal, NamedTuple, Protocol

from kvstore.protocol.codec import ClockStamp
from kvstore.protocol.model import Block, RunCommands
from kvstore.state.access.rights import Rights
from kvstore.state.feed import Feed
from kvstore.state.mvcc import Overlay, ReadView, Records
from kvstore.state.storage.layout import Position

RealTime = Callable[[], tuple[int, int] | None]
"""Returns the bounds of the real time that a majority confirms, in ms since 1970, or None if they are not known."""


class ReadContext(NamedTuple):
    """The facts that a read of commands needs besides the records.

    - `now_ms`: what command time would be now. None: only the log can tell. 0: use the time of the last entry.
    - `latest_ms`: the upper bound of the real time, if it is known.
    - `seed`: for random numbers. Each read gets another one.
    """

    now_ms: int | None
    latest_ms: int | None
    cluster_id: str
    seed: int
    feed: Feed


class CommandClock(Protocol):
    """The source of command time on one node. It is not replicated."""

    def observe(self, applied: Any) -> None:
        """Take the command time of the state, after entries were applied."""

    def leadership_changed(self) -> None: ...

    def stamp(self) -> ClockStamp | None:
        """Return the stamp for the next entry, or None if the real time is not known."""

    def now_ms(self) -> int | None:
        """Return `ReadContext.now_ms`."""


class Extension(Protocol):
    """It has no state of its own, so all machines of a process can share one."""

    prefix: bytes
    """The records of commands have keys with this prefix."""
    needs_log: bytes
    """The response to a block of a read that needs a newer time than the log has."""

    # --- running commands. Both methods return the encoded result, and may pause --------------------------------------

    def apply(
        self, view: Overlay, request: RunCommands, before: Position, clocks: ClockStamp | None, log_time_ms: int
    ) -> bytes:
        """Run a request of the entry after `before`, which has these `clocks` and this log time."""

    def read(self, view: ReadView, request: RunCommands, rights: Rights, at: Position, context: ReadContext) -> bytes:
        """Run a request without changing anything."""

    # --- looking at a request without running it ----------------------------------------------------------------------

    def refusal(self, request: object, rights: Rights, *, is_screening: bool = False) -> bytes | None:
        """Return the encoded refusal if this write, of any type, could corrupt the records of commands. With
        `is_screening`, also if the client may run none of its commands, so that it need not enter the log."""

    def named_keys(self, root: bytes, block: Block, most: int) -> Iterable[bytes]:
        """Return a cheap guess of the keys that the first `most` commands read."""

    def written_keys(self, root: bytes, block: Block) -> Iterable[bytes]:
        """Return the keys that a block may write."""

    def only_reads(self, request: RunCommands, rights: Rights | None) -> bool:
        """Return whether a request that was sent as a write can be served as a read."""

    def growth(self, request: RunCommands) -> Literal["none", "mixed", "only"]:
        """Return whether a request adds no lasting records, also deletes some, or only adds. The quota asks this."""

    # --- the state for each entry -------------------------------------------------------------------------------------

    def load(self, stored: Position, records: Records) -> Position:
        """Return the position with its two values decoded. Raises `msgspec.ValidationError` if they are damaged."""

    def state_after(
        self, view: Overlay, before: Position, clocks: ClockStamp | None, log_time_ms: int
    ) -> tuple[Any, Any]:
        """Return the counts and the time after an entry, whose changes are in `view`. May pause."""

    def clock(self, monotonic: Callable[[], float], real_time: RealTime) -> CommandClock: ...

    def leapt_ms(self, time: Any, log_lag_ms: int) -> int:
        """Return what a backup has to carry of command time. Log time is `log_lag_ms` behind the node's clock."""

    def restored_time(self, leapt_ms: int) -> Any:
        """Return the command time of a state that is restored from such a backup."""
