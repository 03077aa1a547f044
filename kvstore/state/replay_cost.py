"""Estimates how long a restart would take to replay the entries since the last flush, which decides when to flush."""

from __future__ import annotations

from kvstore.protocol.model import RunCommands

# Request a flush after at most this many requests or bytes, to limit the replay after a restart.
FLUSH_REQUESTS = 50_000
FLUSH_BYTES = 64 * 1024 * 1024
# Flush after this many entries too, because each has a fixed cost, which dominates when requests are not batched.
FLUSH_ENTRIES = 10_000
# Flush after this many MVCC compactions too. Their range deletes overlap, which costs RocksDB quadratic time and memory
# until the next flush.
_FLUSH_AFTER_COMPACTIONS = 50
# The fixed cost of replaying a `RunCommands`, measured in simple requests.
_COMMANDS_BASE_COST = 8


class ReplayCost:
    """The cost of the unflushed entries, in simple requests and in bytes."""

    __slots__ = ("_bytes", "_requests")

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self._requests = 0
        self._bytes = 0

    def add_batch(self, request_count: int, payload_bytes: int) -> None:
        self._requests += max(request_count, FLUSH_REQUESTS // FLUSH_ENTRIES)
        self._bytes += 2 * payload_bytes  # a value is written again when it becomes an old version

    def add_empty_entry(self) -> None:
        self._requests += 1

    def add_commands(self, request: RunCommands, changed_records: int) -> None:
        """Count a request that may contain thousands of commands, each of which may change thousands of records."""
        command_count = sum([len(block.commands) + len(block.watched) for block in request.blocks])
        self._requests += _COMMANDS_BASE_COST + max(changed_records, command_count)

    def add_compaction(self) -> None:
        self._requests += FLUSH_REQUESTS // _FLUSH_AFTER_COMPACTIONS

    def request_flush(self) -> None:
        self._requests += FLUSH_REQUESTS

    def is_flush_due(self, share: float) -> bool:
        # `share` scales the limits so that nodes flush at different times. Summing the two ratios keeps the flushes
        # staggered even when request sizes change.
        return self._requests / FLUSH_REQUESTS + self._bytes / FLUSH_BYTES >= share
