from __future__ import annotations

from collections.abc import Iterator
from itertools import cycle
from pathlib import Path

import pytest
from pytest_benchmark.fixture import BenchmarkFixture

from bench.store import workloads
from kvstore.state.storage.storage import RocksStorage

KEYS = 10_000


@pytest.fixture
def storage(tmp_path: Path) -> Iterator[RocksStorage]:
    """Yield storage with 10,000 records, flushed so that reads come from files as in a long-running store."""
    database = RocksStorage(str(tmp_path / "storage"))
    batch = database.batch()
    for number in range(KEYS):
        batch.put(b"k" + workloads.nth_key(number), workloads.nth_value(number))
    database.write(batch)
    database.flush()
    yield database
    database.close()


def test_storage_get(benchmark: BenchmarkFixture, storage: RocksStorage) -> None:
    keys = cycle([b"k" + workloads.nth_key(number * 7919 % KEYS) for number in range(KEYS)])
    assert benchmark(lambda: storage.get(next(keys)))


def test_storage_get_missing_key(benchmark: BenchmarkFixture, storage: RocksStorage) -> None:
    keys = cycle([b"k" + workloads.nth_key(KEYS + number) for number in range(KEYS)])
    assert benchmark(lambda: storage.get(next(keys))) is None


def test_storage_write_batch_of_256(benchmark: BenchmarkFixture, storage: RocksStorage) -> None:
    records = [(b"k" + workloads.nth_key(number), workloads.nth_value(number)) for number in range(256)]

    def write() -> None:
        batch = storage.batch()
        for key, value in records:
            batch.put(key, value)
        storage.write(batch)

    benchmark(write)
    assert storage.get(records[0][0]) == records[0][1]
