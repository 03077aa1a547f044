"""The effect of a key's history on reads of its current value, without compaction or the cache.

Superseded versions are stored separately (`state/storage/layout.py`), so reading keys with one version or with a
thousand should cost the same.
"""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec import Raw
from pytest_benchmark.fixture import BenchmarkFixture

from bench.micro.batches import EntryBuilder
from kvstore.protocol import codec
from kvstore.protocol.model import Put, Range
from kvstore.server.assembly import open_machine
from kvstore.state.storage.storage import RocksStorage

KEYS = 100
ALL_KEYS = Range(b"k/", b"k0")


@pytest.mark.benchmark(group="range of 100 keys, by versions per key")
@pytest.mark.parametrize("versions", [1, 1000])
def test_range_of_current_values(benchmark: BenchmarkFixture, tmp_path: Path, versions: int) -> None:
    machine = open_machine(RocksStorage, str(tmp_path / "state"))
    entries = EntryBuilder(machine)
    for version in range(versions):
        puts = [Put(b"k/%03d" % number, b"%0100d" % version) for number in range(KEYS)]
        entries.apply([codec.RawBatchItem(0, 0, 0, Raw(codec.encode_request(put))) for put in puts])
    machine.flush()
    assert machine.revision == KEYS * versions
    response = codec.decode_result(benchmark(machine.reader.read, ALL_KEYS))
    assert [record.version for record in response.records] == [versions] * KEYS  # type: ignore[union-attr]
    machine.close()
