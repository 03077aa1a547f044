from __future__ import annotations

from collections.abc import Iterator
from itertools import count
from pathlib import Path

import pytest
from pytest_benchmark.fixture import BenchmarkFixture

from kvstore.raft.log.wal import Wal
from kvstore.system.env import SystemFiles


@pytest.fixture
def wal(tmp_path: Path) -> Iterator[Wal]:
    log = Wal.open(SystemFiles(), str(tmp_path / "wal"), node_id="bench")
    yield log
    log.close()


@pytest.mark.parametrize("size_bytes", [200, 4_096, 32_768])
def test_wal_append_and_sync(benchmark: BenchmarkFixture, wal: Wal, size_bytes: int) -> None:
    payload = bytes(size_bytes)
    indexes = count(1)

    def append_and_sync() -> None:
        index = next(indexes)
        wal.append(payload, index, 1)
        wal.sync()
        # Drop old entries, as a node does after a flush. Otherwise this benchmark would need gigabytes of memory.
        wal.drop_before(index, 1 << 20)

    benchmark(append_and_sync)
    assert wal.durable_index == wal.last_index


def test_wal_append_256_entries(benchmark: BenchmarkFixture, tmp_path: Path) -> None:
    """Append without syncing. Each round uses a new log, because unsynced data stays in memory."""
    payload = bytes(200)
    numbers = count()

    def open_wal() -> tuple[tuple[Wal], dict[str, object]]:
        return (Wal.open(SystemFiles(), str(tmp_path / f"wal-{next(numbers)}"), node_id="bench"),), {}

    def append(wal: Wal) -> None:
        for index in range(1, 257):
            wal.append(payload, index, 1)

    benchmark.pedantic(  # type: ignore[no-untyped-call]
        append, setup=open_wal, teardown=lambda wal: wal.close(), rounds=50
    )
