"""Paginated point-in-time exports, and the backups built on them."""

from __future__ import annotations

import asyncio
import errno
import io
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path
from random import Random
from typing import Any, cast

import pytest

import kvstore
from kvstore import Client, Put, Refused, Unavailable
from kvstore.backup.format import Records, read_backup
from kvstore.backup.take import _ATTEMPTS_MAX, back_up
from kvstore.protocol import codec, model
from kvstore.protocol.errors import error_for
from kvstore.protocol.model import ErrorResult, ExportPage, Member, Record
from kvstore.server.assembly import open_machine
from kvstore.server.reads.exports import EXPORTS_MAX, IDLE_TIMEOUT_S, Exports
from kvstore.state.machine import DATA
from kvstore.state.storage.storage import OpenStorage, RocksStorage, StorageFailed
from tests.kvstore.server.fakes import World, virtual_environment
from tests.kvstore.state.model import encode_entry
from tests.support.fakes.storage import MemoryDisk

RECORD_COUNT = 10


class Harness:
    """The exports of one node, with a real state machine."""

    def __init__(self, open_storage: OpenStorage, path: str) -> None:
        self.machine = open_machine(open_storage, path)
        self.world = World()
        self.exports = Exports(virtual_environment(self.world), self.machine)
        self.put(b"old", range(RECORD_COUNT))

    def put(self, value: bytes, numbers: range) -> None:
        for number in numbers:
            self.machine.apply(self.machine.applied_index + 1, 1, DATA, encode_entry(1, [Put(b"%02d" % number, value)]))

    def read(self, export: int = 0, page: int = 0, limit: int = 4) -> ExportPage:
        result = codec.decode_result(self.exports.read(model.Export(export, page, limit)))
        if isinstance(result, ErrorResult):
            raise error_for(result.code, result.message)
        assert isinstance(result, ExportPage)
        return result


@pytest.fixture(params=["rocksdb", "memory"])
def harness(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Harness]:
    harness = Harness(RocksStorage if request.param == "rocksdb" else MemoryDisk().open, str(tmp_path / "state"))
    yield harness
    harness.exports.stop()
    harness.machine.close()


def test_export_is_isolated_from_later_writes(harness: Harness) -> None:
    first = harness.read()
    harness.put(b"new", range(RECORD_COUNT + 5))
    second = harness.read(first.export, 1)
    third = harness.read(first.export, 2)
    records = [*first.records, *second.records, *third.records]
    assert [(record.key, record.value) for record in records] == [
        (b"%02d" % number, b"old") for number in range(RECORD_COUNT)
    ]
    assert [page.more for page in (first, second, third)] == [True, True, False]
    assert {page.revision for page in (first, second, third)} == {RECORD_COUNT}
    assert first.size_bytes == sum(len(record.key) + 33 + len(record.value) for record in records)


def test_only_last_page_can_be_read_again(harness: Harness) -> None:
    first = harness.read()
    assert harness.read(first.export, 0) == first
    second = harness.read(first.export, 1)
    last = harness.read(first.export, 2)
    assert last == harness.read(first.export, 2) != second
    for export, page in ((first.export, 0), (first.export, 3), (first.export + 1, 0)):
        with pytest.raises(Refused) as caught:
            harness.read(export, page)
        assert caught.value.code == "export_ended"


def test_idle_export_expires(harness: Harness) -> None:
    idle = harness.read()
    active = harness.read()
    for page in (1, 2):
        harness.world.advance(IDLE_TIMEOUT_S * 0.8)
        active = harness.read(active.export, page)
    with pytest.raises(Refused):
        harness.read(idle.export, 1)


def test_number_of_open_exports_is_bounded(harness: Harness) -> None:
    for _ in range(3 * EXPORTS_MAX):
        assert not harness.read(limit=RECORD_COUNT).more
    assert len(harness.exports._cursors) <= 2 * EXPORTS_MAX
    for _ in range(EXPORTS_MAX):
        harness.read()
    with pytest.raises(Unavailable) as caught:
        harness.read()
    assert caught.value.code == "overloaded"


def test_installed_snapshot_ends_exports(harness: Harness, tmp_path: Path) -> None:
    """Their underlying storage is closed, and must no longer be accessed."""
    first = harness.read()
    checkpoint = str(tmp_path / "checkpoint")
    harness.machine.checkpoint(checkpoint)
    harness.machine.restore(checkpoint)
    with pytest.raises(Refused) as caught:
        harness.read(first.export, 1)
    assert caught.value.code == "export_ended"
    assert harness.read().records == first.records


def test_failing_disk_ends_export_with_error(harness: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    def scan(*_: object) -> Iterator[tuple[bytes, bytes]]:
        yield from pairs[:6]
        raise StorageFailed(errno.EIO, "the disk is broken")

    pairs = list(harness.machine.state.records.scan(b"", b""))
    monkeypatch.setattr("kvstore.state.mvcc.Records.scan", scan)
    first = harness.read()
    with pytest.raises(StorageFailed):
        harness.read(first.export, 1)
    with pytest.raises(Refused) as caught:
        harness.read(first.export, 1)
    assert caught.value.code == "export_ended"


async def test_backup_succeeds_while_history_is_compacted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Simulate a store that is written faster than it can be read."""
    monkeypatch.setattr("kvstore.server.reads.exports.PAGE_RECORDS", 100)
    async with kvstore.open_embedded(tmp_path / "store") as kv:
        for start in range(0, 3000, 1000):
            await kv.txn(success=[Put(b"%04d" % number, b"before") for number in range(start, start + 1000)])

        async def write_and_compact() -> None:
            revision = (await kv.put(b"%04d" % Random(1).randrange(3000), b"after")).revision
            await kv.compact(revision)

        async def run_after_compaction(work: Callable[..., None], *arguments: Any) -> None:
            await write_and_compact()
            work(*arguments)

        file = io.BytesIO()
        summary = await back_up(kv, file, "test", in_thread=run_after_compaction)
    assert (summary.revision, summary.records) == (3, 3000)
    assert backup_values(file) == {b"before"}


def backup_values(file: io.BytesIO) -> set[bytes]:
    file.seek(0)
    return {record.value for chunk in read_backup(file) if isinstance(chunk, Records) for record in chunk.records}


class FakeClient:
    """A client of the leader n1 and the followers n2, n3 and n4, of which n4 is down.

    Each node exports two pages, with its own address as the value. `page_error` returns the error to raise for a page,
    if any.
    """

    def __init__(self, page_error: Callable[[str, int], kvstore.KvError | None]) -> None:
        self.page_error = page_error
        self.requests: list[tuple[str, int]] = []

    async def status(self, address: str = "") -> Any:
        members = tuple(Member(name, f"{name}:1", f"{name}:2", "", True) for name in ("n1", "n2", "n3", "n4"))
        return model.NodeStatus(
            name="n1", cluster_id="c", role="leader", leader="n1", leader_client_address="n1:2", term=1,
            commit_index=1, applied_index=1, last_index=1, durable_index=1, revision=1, members=members,
            peers=tuple(model.PeerStatus(member.name, member.name != "n4", 1) for member in members[1:]),
        )  # fmt: skip

    async def export(self, export: int = 0, page: int = 0, *, address: str) -> ExportPage:
        self.requests.append((address, page))
        await asyncio.sleep(0)
        error = self.page_error(address, page)
        if error is not None:
            raise error
        return ExportPage(7, 1, 0, (Record(b"%d" % page, address.encode(), 1, 1, 1),), page == 0)

    async def leases(self) -> AsyncIterator[int]:
        yield 1

    async def access_list(self) -> tuple[model.AccessKey, ...]:
        return ()

    async def certificates_revoked(self) -> dict[str, int]:
        return {}

    async def lease_status(self, lease: int) -> model.LeaseStatus:
        return model.LeaseStatus(lease, 5000, 4000, 1)

    async def back_up(self) -> io.BytesIO:
        file = io.BytesIO(b"before")
        file.seek(6)
        await back_up(cast(Client, self), file, "test")
        assert file.getvalue().startswith(b"before")
        return io.BytesIO(file.getvalue()[6:])


@pytest.mark.parametrize(
    "error",
    [Unavailable("it is gone"), Refused("it has a new state", code="export_ended")],
    ids=lambda error: error.code,
)
async def test_backup_restarts_on_another_node_after_failure(error: kvstore.KvError) -> None:
    client = FakeClient(lambda address, page: error if (address, page) == ("n2:2", 1) else None)
    assert backup_values(await client.back_up()) == {b"n3:2"}, "the first attempt should be discarded"
    assert client.requests == [("n2:2", 0), ("n2:2", 1), ("n3:2", 0), ("n3:2", 1)]


async def test_backup_fails_when_no_node_can_provide_it() -> None:
    client = FakeClient(lambda _address, _page: Unavailable("it is gone"))
    with pytest.raises(Unavailable, match="it is gone"):
        await client.back_up()
    assert [address for address, _ in client.requests] == ["n2:2", "n3:2", "", "n2:2", "n3:2", ""][:_ATTEMPTS_MAX]
