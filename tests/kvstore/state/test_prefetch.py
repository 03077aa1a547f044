"""Prefetching batches storage reads without changing any result."""

from __future__ import annotations

from typing import Any

import pytest

from kvstore.protocol import codec, model
from kvstore.protocol.errors import StartupError
from kvstore.protocol.model import (
    Add,
    Compare,
    Delete,
    DescribeLease,
    Digest,
    OpenSession,
    Put,
    Range,
    Relation,
    Target,
    Txn,
)
from kvstore.server.assembly import EXTENSION, open_machine
from kvstore.state import mvcc
from kvstore.state.machine import DATA
from kvstore.state.prefetch import predict_keys
from kvstore.state.storage import layout
from tests.kvstore.state.model import decode_results, encode_entry
from tests.support.fakes.storage import MemoryDisk, RecordingStorage


class ColdNode:
    """A state machine with the records `a` to `f` and an empty cache."""

    def __init__(self, value: bytes = b"1") -> None:
        self.disk = MemoryDisk()
        machine = open_machine(self.disk.open, "state")
        machine.apply(1, 1, DATA, encode_entry(1, [Put(bytes([key]), value) for key in b"abcdef"]))
        machine.close()
        self.machine = open_machine(self.open_storage, "state")
        self.storage.reset()

    def open_storage(self, path: str, read_only: bool = False, /) -> Any:
        self.storage = RecordingStorage(self.disk.open(path, read_only))
        return self.storage

    def apply(self, *requests: Any) -> list[Any]:
        return decode_results(
            self.machine.apply(self.machine.applied_index + 1, 1, DATA, encode_entry(1, list(requests)))
        )

    def read(self, *requests: Any) -> list[Any]:
        self.machine.reader.prefetch(requests)
        return [codec.decode_result(self.machine.reader.read(request)) for request in requests]


def absent(key: bytes, end: bytes | None = None) -> Compare:
    return Compare(key, Target.VERSION, Relation.EQUAL, 0, end)


def test_predict_keys_returns_only_likely_point_reads() -> None:
    branch = (Put(b"3", b""), Add(b"4", 1), Delete(b"5"), Range(b"6"), Txn((absent(b"no"),), (Put(b"no", b""),)))
    requests: list[model.Mutation | model.Read] = [
        Put(b"1", b""),
        Add(b"2", 1),
        Txn((absent(b"c"), absent(b"no", b"")), branch, (Put(b"no", b""),)),
        Delete(b"7"),
        Delete(b"no", end=b""),
        Range(b"8"),
        Range(b"no", b""),
        Range(b"no", revision=1),
        DescribeLease(1),
        Digest(b"", b"", 0, 1, 1),
        OpenSession(),
        Put(b"1", b""),
    ]
    assert predict_keys(requests, EXTENSION) == [b"1", b"2", b"c", b"3", b"4", b"5", b"6", b"7", b"8", b"1"]


def test_entry_keys_are_fetched_in_one_call() -> None:
    node = ColdNode()
    responses = node.apply(Put(b"b", b"2"), Add(b"a", 1), Txn((absent(b"x"),), (Put(b"c", b"3"), Put(b"x", b""))))
    assert node.storage.multi_gets == [[b"ka", b"kb", b"kc", b"kx"]]
    assert node.storage.gets == []
    assert responses[1].value == 2
    assert responses[2].succeeded
    [read] = node.read(Range(b"x"))
    assert read.count == 1


def test_read_keys_are_fetched_in_one_call_unless_cached() -> None:
    node = ColdNode()
    assert [response.count for response in node.read(Range(b"a"), Range(b"y"), Range(b"b"), Range(b"a"))] == [
        1,
        0,
        1,
        1,
    ]
    assert node.storage.multi_gets == [[b"ka", b"kb", b"ky"]]
    assert [response.count for response in node.read(Range(b"b"), Range(b"a"))] == [1, 1]
    assert len(node.storage.multi_gets) == 1
    assert node.storage.gets == []


def test_single_key_is_not_prefetched() -> None:
    node = ColdNode()
    assert node.apply(Put(b"a", b"2"))[0].revision == 7
    assert (node.storage.multi_gets, node.storage.gets) == ([], [b"ka"])


def test_prefetched_miss_does_not_hide_later_write(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mvcc, "CACHE_GENERATION_BYTES", 300)
    node = ColdNode()
    node.apply(Put(b"x", b"1"), Put(b"y", b"1"))
    # Reading the other keys first evicts `x` and `y` from the cache.
    counts = [codec.decode_result(node.machine.reader.read(Range(bytes([key])))).count for key in b"abcdefxyz"]  # type: ignore[union-attr]
    assert counts == [1] * 8 + [0]
    assert node.storage.gets[-3:] == [b"kx", b"ky", b"kz"]


def test_prefetching_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mvcc, "_PREFETCH_BATCH_SIZE", 2)
    monkeypatch.setattr(mvcc, "_PREFETCHED_BYTES_MAX", 3000)
    node = ColdNode(value=bytes(1000))
    responses = node.read(*(Range(bytes([key])) for key in b"abcdef"))
    assert [response.count for response in responses] == [1] * 6
    assert node.storage.multi_gets == [[b"ka", b"kb"], [b"kc", b"kd"]]
    assert node.storage.gets == [b"ke", b"kf"]


def test_prefetched_record_in_newer_format_fails_only_its_reader() -> None:
    node = ColdNode()
    batch = node.storage.batch()
    batch.put(b"kb", layout.pack_header(layout.FORMAT + 1, 1, 1, 1, 0) + b"?")
    node.storage.write(batch)
    node.machine.reader.prefetch([Range(b"a"), Range(b"b")])
    assert codec.decode_result(node.machine.reader.read(Range(b"a"))).count == 1  # type: ignore[union-attr]
    with pytest.raises(StartupError) as caught:
        node.machine.reader.read(Range(b"b"))
    assert caught.value.code == "data_format_newer"


def test_prefetch_of_largest_records_stays_within_16_mib() -> None:
    """Prefetching cannot yield, so its size determines how long it blocks the event loop."""
    node = ColdNode()
    keys = [b"%d" % number for number in range(40)]
    batch = node.storage.batch()
    record = layout.pack_header(layout.FORMAT, 1, 1, 1, 0) + bytes(model.VALUE_BYTES_MAX)
    for key in keys:
        batch.put(layout.CURRENT + key, record)
    node.storage.write(batch)
    node.machine.reader.prefetch(map(Range, keys))
    assert 0 < sum(map(len, node.storage.multi_gets)) * model.VALUE_BYTES_MAX <= 16 * 2**20
