"""Measures the slowest restart of an idle node: `python -m tests.campaigns.growth.idle_restart`. Linux only.

The log is filled with lease renewals and compacted as a node would do it, until a segment is about to be removed. That
is when the log is longest.
"""

from __future__ import annotations

import asyncio
import tempfile
from contextlib import closing
from pathlib import Path
from typing import Final

from msgspec import Raw
from msgspec.structs import replace

from bench.common.machine import cpu_seconds
from bench.rig.cluster import Cluster
from kvstore.protocol import codec
from kvstore.protocol.model import KeepLease
from kvstore.raft.flush import LOG_TAIL_BYTES
from kvstore.raft.log.wal import Wal
from kvstore.raft.snapshot.state_directory import StateDirectory
from kvstore.server.assembly import open_machine
from kvstore.state.machine import DATA, NOOP
from kvstore.state.replay_cost import FLUSH_ENTRIES
from kvstore.state.storage.storage import RocksStorage
from kvstore.system.env import SystemFiles
from tests.campaigns.growth.meter import peak_memory_mb

_ENTRIES_PER_SYNC: Final = 1000  # few enough to fill the segments, because a batch never spans two
_TIMEOUT_S: Final = 600.0  # only ends a restart that hangs


def _fill_log(wal: Wal, payload: bytes) -> None:
    """Append and compact until compaction writes a record to remove a segment. That record is not synced."""
    while wal.position == wal.synced_position:
        for _ in range(FLUSH_ENTRIES // _ENTRIES_PER_SYNC):
            for _ in range(_ENTRIES_PER_SYNC):
                wal.append(payload, wal.last_index + 1, wal.term)
            wal.sync()
        while wal.drop_before(wal.last_index, LOG_TAIL_BYTES):
            pass


def _age(data_dir: Path, lease: int, unflushed_entries: int) -> None:
    """Fill a stopped node's log, and advance its state to `unflushed_entries` before the end."""
    files = SystemFiles()
    with closing(open_machine(RocksStorage, StateDirectory(files, f"{data_dir}/state").current())) as machine:
        now_ms = machine.log_time_ms
        renewal = codec.RawBatchItem(0, 0, 0, Raw(codec.encode_request(KeepLease(lease))))
        batch = codec.encode_batch(now_ms, [renewal], machine.version, codec.ClockStamp(now_ms, now_ms, 300))
        wal = Wal.open(files, f"{data_dir}/wal", node_id="")
        _fill_log(wal, bytes([DATA]) + batch)
        wal.release()
        # Skip the renewals, because applying them would take minutes and leave the same lease.
        flushed_index = wal.last_index - unflushed_entries
        machine.state.position = replace(machine.state.position, index=flushed_index - 1)
        machine.apply(flushed_index, wal.term, NOOP, b"")
        machine.flush()


async def measure(path: Path, unflushed_entries: int | None) -> str:
    """Return the cost of a restart up to the first write. With `unflushed_entries` None, the node is not aged."""
    async with Cluster(path, nodes=1) as cluster:
        (node,) = cluster.nodes.values()
        async with cluster.client() as kv:
            lease = (await kv.grant_lease(3600)).lease
        cluster.stop(node.name)
        if unflushed_entries is not None:
            _age(node.data_dir, lease, unflushed_entries)
        cluster.start(node.name)
        async with cluster.client(_TIMEOUT_S) as kv:
            await kv.put(b"restarted", b"")
            entries = (await kv.status()).last_index
        return f"{entries:,} entries, {cpu_seconds([node.pid]):.1f} CPU s, {peak_memory_mb(node.pid):.0f} MB"


def main() -> None:
    for name, unflushed_entries in (("new", None), ("aged, stopped", 0), ("aged, killed", FLUSH_ENTRIES)):
        with tempfile.TemporaryDirectory(prefix="kvstore-restart-") as directory:
            print(f"{name}: {asyncio.run(measure(Path(directory), unflushed_entries))}", flush=True)


if __name__ == "__main__":
    main()
