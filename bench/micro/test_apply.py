"""The cost of applying a log entry with 256 puts or 64 orders, each in its own session.

Every node pays this for every entry. It includes the write to RocksDB, whose own WAL is disabled.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import count, islice
from pathlib import Path

import pytest
from msgspec import Raw
from pytest_benchmark.fixture import BenchmarkFixture

from bench.micro.batches import ORDERS_PER_BATCH, PUTS_PER_BATCH, EntryBuilder
from bench.store import workloads
from bench.store.workloads import Kind
from kvstore.protocol import codec
from kvstore.protocol.model import Range
from kvstore.server.assembly import open_machine
from kvstore.state.storage.storage import RocksStorage

KEYS = 2000
# A node applies about 200 x 256 requests between flushes.
ROUNDS = 200


@pytest.fixture
def entries(tmp_path: Path) -> Iterator[EntryBuilder]:
    machine = open_machine(RocksStorage, str(tmp_path / "state"))
    entries = EntryBuilder(machine)
    entries.apply(
        [codec.RawBatchItem(0, 0, 0, Raw(codec.encode_request(put))) for put in workloads.initial_records(KEYS)]
    )
    machine.flush()
    yield entries
    machine.close()


@pytest.mark.parametrize(("kind", "batch"), [(Kind.PUT, PUTS_PER_BATCH), (Kind.ORDER_HOT, ORDERS_PER_BATCH)])
def test_apply(benchmark: BenchmarkFixture, entries: EntryBuilder, kind: Kind, batch: int) -> None:
    sessions = entries.open_sessions(batch)
    requests = workloads.requests(kind, KEYS, 1, 1)
    sequences = count(1)

    def next_entry() -> tuple[tuple[int, int, int, bytes], dict[str, object]]:
        sequence = next(sequences)
        items = [
            codec.RawBatchItem(session, sequence, sequence, Raw(request))
            for session, request in zip(sessions, islice(requests, batch), strict=True)
        ]
        return entries.entry(items), {}

    results = benchmark.pedantic(  # type: ignore[no-untyped-call]
        entries.machine.apply, setup=next_entry, rounds=ROUNDS
    )
    assert [workloads.RESULT_TAGS[kind]] * batch == [result[1] for result in results]


def test_machine_read(benchmark: BenchmarkFixture, entries: EntryBuilder) -> None:
    result = benchmark(entries.machine.reader.read, Range(workloads.nth_key(7)))
    assert workloads.nth_value(7) in result
