"""Helpers that flip bits in a real node's log or RocksDB tables, and wait for the repair."""

from __future__ import annotations

import asyncio
import os
import shutil
import time
from contextlib import suppress
from functools import partial
from pathlib import Path
from random import Random

from bench.rig.cluster import Cluster, until
from kvstore.raft.health.preflight import open_checked
from kvstore.raft.log.record_format import RECORD_HEADER_BYTES, RESET_PAYLOAD, decode_segment_header
from kvstore.server.assembly import open_read_only
from kvstore.state.storage.storage import RocksStorage
from kvstore.system.env import SystemFiles

# A repair fetches a snapshot of a few megabytes, which takes a second or two on an idle machine.
_REPAIR_TIMEOUT_S = 40.0
_ALARM_TIMEOUT_S = 10.0
_POLL_INTERVAL_S = 0.05


def flip_flushed_entry(data_dir: Path) -> int:
    """Flip a bit in the oldest flushed payload of a stopped node's log. Return its index, or 0 if there is none."""
    with open_checked(SystemFiles(), str(data_dir), partial(open_read_only, RocksStorage)) as (wal, machine):
        offset = int(wal.entries[0][0] == RESET_PAYLOAD)  # a snapshot's placeholder has no payload on the disk
        if machine is None or wal.first_index + offset > min(machine.applied_index, wal.last_index - 1):
            return 0
    position = wal._positions[offset]
    start, path = max(segment for segment in wal._segments if segment.start_position <= position)
    content = bytearray(Path(path).read_bytes())
    content[decode_segment_header(bytes(content))[1] + position - start + RECORD_HEADER_BYTES] ^= 1
    Path(path).write_bytes(content)
    return wal.first_index + offset


async def clear_alarm(cluster: Cluster, name: str, *damaged_dirs: Path) -> None:
    """Wait for a repaired node's alarm, then clear it by deleting `damaged_dirs`, as an operator would."""
    alarm = f"state_damaged:{name}"

    async def has_alarm() -> bool:
        status = await cluster.status(name)
        return status is not None and alarm in status.alarms

    async def is_cleared() -> bool:
        status = await cluster.status(name)
        return status is not None and alarm not in (*status.alarms, *await cluster.alarms())  # peers raise it too

    await until(has_alarm, _ALARM_TIMEOUT_S, f"the alarm {alarm}", _POLL_INTERVAL_S)
    for directory in damaged_dirs:
        shutil.rmtree(directory)
    await until(
        is_cleared, _ALARM_TIMEOUT_S, f"{alarm} to clear after the damaged files were deleted", _POLL_INTERVAL_S
    )


class TableDamage:
    """Corrupts one node, which must be under load and scrub every `scrub_s` seconds.

    Call `flip`, then `wait_for_repair`.
    """

    def __init__(self, cluster: Cluster, name: str, rng: Random, scrub_s: float) -> None:
        self._cluster = cluster
        self._name = name
        self._rng = rng
        self._directory = cluster.nodes[name].data_dir / "state"
        self._detection_timeout_s = 2 * scrub_s + 10  # allow for a scrub that has just passed the file
        self.flips = 0

    async def flip(self) -> None:

        async def try_flip() -> bool:
            return self._flip(in_records=False)

        await until(try_flip, self._detection_timeout_s, f"a table file on {self._name}", _POLL_INTERVAL_S)

    async def wait_for_repair(self) -> None:
        """Wait for the node to detect and repair the damage, then clear its alarm. Raise AssertionError on failure."""
        name = self._name

        async def is_repaired() -> bool:
            if self._table.exists() or not any(self._directory.glob("damaged-*")):
                return False
            status = await self._cluster.status(name)
            return status is not None and status.role in ("follower", "leader")

        await self.wait_for_detection()
        await until(is_repaired, _REPAIR_TIMEOUT_S, f"{name} to repair itself", _POLL_INTERVAL_S)
        # If an ordinary snapshot arrives before the repair, there may only be the marker `damaged-files`.
        quarantines = list(self._directory.glob("damaged-[0-9]*"))
        assert len(quarantines) <= 1, f"{name} was repaired more than once: {quarantines}"
        for quarantine in quarantines:
            assert any(quarantine.rglob("*.sst")), f"{name} did not preserve its damaged table files in {quarantine}"
        await clear_alarm(self._cluster, name, *self._directory.glob("damaged-*"))

    async def wait_for_detection(self) -> None:
        """Wait until the node has noticed damage, and flip another bit whenever the last one turns out to be harmless.

        A flip is harmless if its file is deleted unread, for example by a compaction that had already passed it. The
        first flip may also hit bytes that are never read, such as footer padding. All later ones hit records.
        """
        is_in_records = False
        while not self._is_detected():
            is_overdue = time.monotonic() - self._flipped_at > self._detection_timeout_s
            assert not (is_overdue and is_in_records), (
                f"{self._name} did not detect a flipped bit in {self._table} within {self._detection_timeout_s:g} s"
            )
            if (is_overdue or not self._table.exists()) and self._flip(in_records=True):
                is_in_records = True
            await asyncio.sleep(_POLL_INTERVAL_S)

    def _is_detected(self) -> bool:
        """Return whether the state is marked as damaged, is being repaired, or has been repaired."""
        return any(
            path.name.startswith(("repair", "damaged-", "DAMAGED")) or (path / "DAMAGED").exists()
            for path in self._directory.iterdir()
        )

    def _flip(self, *, in_records: bool) -> bool:
        """Flip one bit in the current state. Return False if it has no table file or is known to be damaged."""
        try:
            current = (self._directory / "CURRENT").read_text().split()[0]
        except FileNotFoundError:  # a repair has just moved it
            return False
        tables = sorted((self._directory / current).glob("*.sst"))
        if not tables or self._is_detected():  # checked after reading CURRENT, so a repaired state is never hit
            return False
        table = self._rng.choice(tables)
        with suppress(FileNotFoundError), table.open("r+b", buffering=0) as file:  # a compaction may have deleted it
            if size_bytes := os.fstat(file.fileno()).st_size:
                # The records come first, and make up far more than a tenth of a table that was written under load.
                offset = self._rng.randrange(1 + size_bytes // 10 if in_records else size_bytes)
                (byte,) = os.pread(file.fileno(), 1, offset)
                os.pwrite(file.fileno(), bytes([byte ^ 1 << self._rng.randrange(8)]), offset)
                self._table, self._flipped_at = table, time.monotonic()
                self.flips += 1
                return True
        return False
