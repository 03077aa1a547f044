"""Paging through an old revision costs work in proportion to the records, whatever has been written since."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from kvstore.protocol.model import Delete, Digest, Put, ReadPage, Txn
from kvstore.state.storage import layout
from tests.kvstore.state.node import StateNode

PAGE_RECORDS = 20
EPOCH_MS = 24 * 3600 * 1000  # enough to start a new epoch


def write_all(node: StateNode, keys: list[bytes], value: bytes) -> None:
    for offset in range(0, len(keys), 100):
        node.apply(Txn(success=tuple(Put(key, value) for key in keys[offset : offset + 100])))


def rewrite(node: StateNode, keys: list[bytes]) -> None:
    write_all(node, keys, b"new")


def rewrite_in_several_epochs(node: StateNode, keys: list[bytes]) -> None:
    for _ in range(3):
        node.now_ms += EPOCH_MS
        rewrite(node, keys)
    assert len(node.machine.state.records.epochs) > 3


def rewrite_often_in_a_later_epoch(node: StateNode, keys: list[bytes]) -> None:
    rewrite(node, keys)
    node.now_ms += EPOCH_MS
    for _ in range(10):
        rewrite(node, keys)


def replace_with_other_keys(node: StateNode, keys: list[bytes]) -> None:
    node.apply(Delete(b"", end=b""))
    for _ in range(2):
        rewrite(node, [key + b"+" for key in keys])


def read_pages(node: StateNode, revision: int, reverse: bool = False) -> int:
    start = end = b""
    count = 0
    while True:
        page = node.read(ReadPage(start, end, PAGE_RECORDS, revision, reverse=reverse))
        assert {record.value for record in page.records} == {b"old"}
        count += len(page.records)
        if not page.more:
            return count
        last = page.records[-1].key
        start, end = (start, last) if reverse else (last + b"\0", end)


def read_pages_in_reverse(node: StateNode, revision: int) -> int:
    return read_pages(node, revision, reverse=True)


def read_digests(node: StateNode, revision: int) -> int:
    page = node.read(Digest(b"", b"", revision, PAGE_RECORDS))
    count = page.count
    while page.last:
        page = node.read(Digest(page.last + b"\0", b"", revision, PAGE_RECORDS))
        count += page.count
    return count


@pytest.mark.parametrize("read", [read_pages, read_pages_in_reverse, read_digests])
@pytest.mark.parametrize("earlier_versions", [0, 2])
@pytest.mark.parametrize(
    "change", [rewrite, rewrite_in_several_epochs, rewrite_often_in_a_later_epoch, replace_with_other_keys]
)
def test_work_is_linear(
    change: Callable[[StateNode, list[bytes]], None],
    earlier_versions: int,
    read: Callable[[StateNode, int], int],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def count_steps(record_count: int) -> int:
        """Return the number of stored pairs that the read visits, plus the changes that it decodes."""
        node = StateNode()
        keys = [b"%05d" % number for number in range(record_count)]
        for value in [b"earlier"] * earlier_versions + [b"old"]:
            write_all(node, keys, value)
        revision = node.machine.revision
        change(node, keys)
        storage_type = type(node.machine.state.storage)
        scan = storage_type.scan
        decode = layout.decode_batch_record
        steps = 0

        def counting_scan(*arguments: Any, **options: Any) -> Iterator[tuple[bytes, bytes]]:
            nonlocal steps
            for pair in scan(*arguments, **options):
                steps += 1
                yield pair

        def counting_decode(encoded: bytes) -> Any:
            nonlocal steps
            batch = decode(encoded)
            steps += len(batch.events) // 3
            return batch

        with monkeypatch.context() as patch:
            patch.setattr(storage_type, "scan", counting_scan)
            patch.setattr(layout, "decode_batch_record", counting_decode)
            assert read(node, revision) == record_count
        return steps

    assert count_steps(800) < 5 * count_steps(200)
