"""The interface for running *commands* in the state machine. `server/assembly.py` supplies the only implementation.

Commands are requests in another protocol. For example, a Redis client sends `INCR visits` to a gateway, which forwards
it as `model.RunCommands`. The store orders and replicates the request without interpreting it, and the extension
updates the corresponding record under its `prefix`.

The store persists two values for the extension with each log entry (`layout.Position`):
- `command_counts` summarises the records under the prefix. `load` recomputes it if it is missing.
- `command_time` is the clock that expires the extension's keys. It is derived from each entry's `ClockStamp`.

`apply`, `authorize` and `state_after` run while an entry is applied, so they must be deterministic.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, Literal, NamedTuple, Protocol

from kvstore.protocol.codec import ClockStamp
from kvstore.protocol.model import Block, Mutation, RunCommands
from kvstore.state.access.rights import Rights
from kvstore.state.feed import Feed
from kvstore.state.mvcc import Overlay, ReadView, Records
from kvstore.state.storage.layout import Position

RealTime = Callable[[], tuple[int, int] | None]
"""Returns majority-confirmed bounds on the Unix time in milliseconds, or None if they are unknown."""


class ReadContext(NamedTuple):
    """The inputs to read-only commands, other than the records.

    - `now_ms`: the current command time. None if only a log entry can determine it, or 0 to use the last entry's time.
    - `latest_ms`: an upper bound on the real time, if known.
    - `seed`: a random seed, different for each read.
    """

    now_ms: int | None
    latest_ms: int | None
    cluster_id: str
    seed: int
    feed: Feed


class CommandClock(Protocol):
    """The source of command time on one node. It is not replicated."""

    def observe(self, applied: Any) -> None:
        """Update the clock from the state's command time after entries have been applied."""

    def leadership_changed(self) -> None: ...

    def stamp(self) -> ClockStamp | None:
        """Return the stamp for the next entry, or None if the real time is not known."""

    def now_ms(self) -> int | None:
        """Return `ReadContext.now_ms`."""


class Extension(Protocol):
    """Executes commands. Implementations are stateless, so all machines in a process can share one."""

    prefix: bytes
    """The key prefix of the extension's records."""
    needs_log: bytes
    """The response to a read-only block that needs a more recent command time than the log provides."""

    # --- execution (both methods return the encoded result and may pause) ---------------------------------------------

    def apply(
        self, view: Overlay, request: RunCommands, before: Position, clocks: ClockStamp | None, log_time_ms: int
    ) -> bytes:
        """Execute a request in the entry that follows `before`. `clocks` and `log_time_ms` come from that entry."""

    def read(self, view: ReadView, request: RunCommands, rights: Rights, at: Position, context: ReadContext) -> bytes:
        """Execute a read-only request."""

    # --- request inspection -------------------------------------------------------------------------------------------

    def authorize(self, request: Mutation, rights: Rights, *, is_screening: bool = False) -> bytes | None:
        """Return an encoded error if a write of any type could corrupt the extension's records.

        With `is_screening`, also reject a request whose commands are all denied, to keep it out of the log.
        """

    def predict_keys(self, root: bytes, block: Block, limit: int) -> Iterable[bytes]:
        """Return a cheap guess at the keys that the first `limit` commands read."""

    def written_keys(self, root: bytes, block: Block) -> Iterable[bytes]:
        """Return the keys that a block may write."""

    def only_reads(self, request: RunCommands, rights: Rights | None) -> bool:
        """Return whether a request that was sent as a write can be served as a read."""

    def growth(self, request: RunCommands) -> Literal["none", "mixed", "only"]:
        """Classify a request for the quota check: it adds no persistent records, adds and deletes, or only adds."""

    # --- per-entry state ----------------------------------------------------------------------------------------------

    def load(self, stored: Position, records: Records) -> Position:
        """Decode the extension's two fields in `stored`, and compute the counts from `records` if they are missing.

        Raises `msgspec.ValidationError` if the fields are damaged.
        """

    def state_after(
        self, view: Overlay, before: Position, clocks: ClockStamp | None, log_time_ms: int
    ) -> tuple[Any, Any]:
        """Return `command_counts` and `command_time` after the entry whose changes are in `view`. May pause."""

    def clock(self, monotonic: Callable[[], float], real_time: RealTime) -> CommandClock: ...

    def leapt_ms(self, time: Any, log_lag_ms: int) -> int:
        """Return the command time offset to store in a backup. `log_lag_ms` is how far log time lags real time."""

    def wall_ms(self, time: Any) -> int:
        """Return an upper bound on the Unix time of the entry that set this command time, or 0 if it is unknown."""

    def restored_time(self, leapt_ms: int) -> Any:
        """Return the command time for a state restored from a backup with this offset."""
