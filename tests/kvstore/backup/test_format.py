"""Tests for the backup file format, and for offline restore, inspection and recovery."""

from __future__ import annotations

import asyncio
import errno
import io
import os
import shutil
import subprocess
import zlib
from pathlib import Path
from random import Random
from typing import Any

import google_crc32c
import msgspec
import pytest

import kvstore
from kvstore import Put, Refused, StartupError, unstable
from kvstore.backup.format import FORMAT, BackupWriter, End, Header, Leases, Records, SavedLease, read_backup
from kvstore.backup.take import back_up
from kvstore.protocol import versions
from kvstore.protocol.digests import PagedHash
from kvstore.protocol.limits import EMBEDDED_NODE
from kvstore.protocol.model import RESTORED_AHEAD, Member, Record, key_after
from kvstore.protocol.packing import pack
from kvstore.server import offline
from kvstore.server.assembly import open_machine
from kvstore.server.identity import UNFINISHED_RESTORE_ID, DataDirectory
from kvstore.state.storage.layout import unpack_record
from kvstore.state.storage.storage import RocksStorage
from kvstore.system.env import Files, SystemFiles, SystemRandomSource
from tests.support.fakes.files import FaultyFiles, Keep, Stopped, keep_everything, keep_nothing
from tests.support.fakes.storage import MemoryDisk
from tests.support.stores import embedded_store

SINGLE_MEMBER = (Member(EMBEDDED_NODE, "", "", "", True),)


def build_backup(records: int = 50, leases: int = 3) -> bytes:
    file = io.BytesIO()
    writer = BackupWriter(file)
    writer.write_header(Header(FORMAT, "cluster", 77, 1_700_000_000_000, "1.0"))
    for number in range(records):
        writer.write_record(Record(b"k%04d" % number, b"value %d" % number * 3, number + 1, number + 2, 2, number % 2))
    writer.write_leases(tuple(SavedLease(number + 1, 60_000, 1_000 * number) for number in range(leases)))
    end = writer.finish()
    assert (end.records, end.leases, writer.size_bytes) == (records, leases, len(file.getvalue()))
    return file.getvalue()


def read_error_code(data: bytes) -> str:
    try:
        for _ in read_backup(io.BytesIO(data)):
            pass
    except Refused as error:
        if not error.message:
            raise
        return error.code
    return ""


def test_backup_round_trips() -> None:
    header, records, leases, end = read_backup(io.BytesIO(build_backup()))
    assert header == Header(FORMAT, "cluster", 77, 1_700_000_000_000, "1.0")
    assert isinstance(records, Records)
    assert len(records.records) == 50
    assert records.records[7] == Record(b"k0007", b"value 7value 7value 7", 8, 9, 2, 1)
    assert leases == Leases((SavedLease(1, 60_000, 0), SavedLease(2, 60_000, 1000), SavedLease(3, 60_000, 2000)))
    assert isinstance(end, End)
    assert (end.records, end.leases) == (50, 3)
    assert read_error_code(build_backup(records=0, leases=0)) == ""


def test_many_tiny_records_produce_readable_chunks() -> None:
    file = io.BytesIO()
    writer = BackupWriter(file)
    writer.write_header(Header(FORMAT, "c", 1, 1, ""))
    for number in range(150_000):
        writer.write_record(Record(b"%08d" % number, b"", 2**40, 2**40, 2**40, 2**40))
    writer.write_leases(())
    assert writer.finish().records == 150_000
    assert read_error_code(file.getvalue()) == ""


def test_every_bit_flip_and_truncation_is_rejected() -> None:
    data = build_backup(records=12)
    assert read_error_code(data) == ""
    for offset in range(len(data)):
        for bit in range(8):
            flipped = bytearray(data)
            flipped[offset] ^= 1 << bit
            assert read_error_code(bytes(flipped)) == "backup_damaged", (offset, bit)
        assert read_error_code(data[:offset]) == "backup_damaged"
    assert read_error_code(data + b"\x00") == "backup_damaged"
    assert read_error_code(data + data) == "backup_damaged"
    assert read_error_code(b"") == "backup_damaged"


def test_large_chunks_are_checked_in_order_with_bounded_read_ahead(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.backup.format.CHUNK_BYTES", 1)
    records = [Record(b"%02d" % number, os.urandom(20_000), 1, 1, 1) for number in range(20)]
    file = io.BytesIO()
    writer = BackupWriter(file)
    writer.write_header(Header(FORMAT, "c", 1, 1, ""))
    for record in records:
        writer.write_record(record)
    writer.finish()
    data = file.getvalue()

    file.seek(0)
    chunks = read_backup(file)
    assert isinstance(next(chunks), Header)
    assert file.tell() < len(data) / 4
    assert [chunk.records[0] for chunk in chunks if isinstance(chunk, Records)] == records
    for offset in range(10_000, len(data), 20_000):
        assert read_error_code(data[:offset] + bytes([data[offset] ^ 1]) + data[offset + 1 :]) == "backup_damaged"
        assert read_error_code(data[:offset]) == "backup_damaged"


def test_intact_but_misplaced_chunks_are_rejected() -> None:
    other = build_backup(records=13)
    data = build_backup(records=12)
    assert read_error_code(data[: len(data) // 2] + other[len(data) // 2 :]) == "backup_damaged"
    file = io.BytesIO()
    writer = BackupWriter(file)
    writer.write_header(Header(FORMAT, "c", 1, 1, ""))
    writer.write_record(Record(b"b", b"", 1, 1, 1))
    writer.write_record(Record(b"a", b"", 1, 1, 1))
    writer.write_leases(())
    writer.write_leases((SavedLease(1, 1, 1),))
    writer.finish()
    assert read_error_code(file.getvalue()) == "backup_damaged"


def build_file_start(line: bytes, *header: object) -> bytes:
    """Return the first line and header of a backup in any format, followed by junk."""
    body = zlib.compress(msgspec.msgpack.encode([0, *header]))
    length = len(body).to_bytes(4, "big")
    return line + length + google_crc32c.value(length + body).to_bytes(4, "big") + body + b"what comes then"


def test_newer_format_is_reported_only_if_line_and_header_agree() -> None:
    for number in (FORMAT + 1, 10, 1000):
        assert (
            read_error_code(build_file_start(b"kvstore backup %d\n" % number, number, "other", ["fields"]))
            == "backup_format_newer"
        )
    data = build_backup()
    for number in (0, 1, 3, 9):
        assert read_error_code(data.replace(b"backup 6\n", b"backup %d\n" % number, 1)) == "backup_damaged"
    assert read_error_code(build_file_start(b"kvstore backup 6\n", 9, "c", 1, 1, "")) == "backup_damaged"
    assert read_error_code(build_file_start(b"kvstore backup 03\n", 3)) == "backup_damaged"
    assert read_error_code(build_file_start(b"kvstore backup 3\n")) == "backup_damaged"


def test_any_changed_byte_in_first_line_is_rejected() -> None:
    data = build_backup(records=1)
    for offset in range(data.index(b"\n") + 1):
        for byte in set(range(256)) - {data[offset]}:
            changed = data[:offset] + bytes([byte]) + data[offset + 1 :]
            assert read_error_code(changed) == "backup_damaged", (offset, byte)


@pytest.mark.parametrize(("format", "code"), [(4, "backup_format_older"), (5, "")])
def test_oldest_readable_format_is_5(format: int, code: str) -> None:
    file = io.BytesIO()
    writer = BackupWriter(file)
    writer.write_header(Header(format, "c", 1, 1, ""))
    writer.finish()
    assert read_error_code(file.getvalue()) == code


def test_record_is_hashed_in_its_storage_encoding() -> None:
    record = Record(b"k", b"value", 3, 9, 4, 77)
    assert unpack_record(b"k", pack(record)) == record


async def fill(path: Path, rng: Random, count: int = 300) -> None:
    async with kvstore.open_embedded(path) as kv:
        lease = (await kv.grant_lease(3600.0)).lease
        for number in range(0, count, 20):
            await kv.txn(
                success=[
                    Put(b"%04d" % (number + offset), rng.randbytes(30), lease if offset % 5 == 0 else 0)
                    for offset in range(20)
                ]
            )
        await kv.delete_prefix(b"00")
        await kv.put(b"0101", b"again")
        await kv.put(b"empty", b"")


async def back_up_store(path: Path, file: Path) -> unstable.BackupResult:
    async with kvstore.open_embedded(path) as kv:
        with file.open("wb") as stream:
            return await back_up(kv, stream, "test")


async def test_backup_fails_if_lease_status_is_denied(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Saving the lease as expired would delete its records soon after a restore."""

    async def deny(self: kvstore.Client, lease: int) -> None:
        raise Refused("the secret has ended", code="unauthenticated")

    await fill(tmp_path / "old", Random(1), count=20)
    monkeypatch.setattr(kvstore.Client, "lease_status", deny)
    with pytest.raises(Refused):
        await back_up_store(tmp_path / "old", tmp_path / "backup")


def restore_file(
    file: Path, path: Path, members: tuple[Member, ...] = SINGLE_MEMBER, name: str = EMBEDDED_NODE
) -> offline.RestoreResult:
    with file.open("rb") as stream:
        return offline.restore(
            SystemFiles(), SystemRandomSource(), RocksStorage, stream, str(path), name, members, "token"
        )


def restore_bytes(data: bytes, path: str, files: Files, open_storage: Any) -> None:
    offline.restore(
        files, SystemRandomSource(), open_storage, io.BytesIO(data), path, EMBEDDED_NODE, SINGLE_MEMBER, "token"
    )


async def test_restored_store_matches_the_original(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.backup.format.CHUNK_BYTES", 1000)
    monkeypatch.setattr("kvstore.protocol.digests.DIGEST_RECORDS_MAX", 64)
    monkeypatch.setattr("kvstore.protocol.model.DIGEST_RECORDS_MAX", 64)
    monkeypatch.setattr("kvstore.client.client.model.DIGEST_RECORDS_MAX", 64)
    await fill(tmp_path / "old", Random(1))
    backup = await back_up_store(tmp_path / "old", tmp_path / "file")
    result = restore_file(tmp_path / "file", tmp_path / "new")
    assert (result.revision, result.records, result.digest) == (backup.revision, backup.records, backup.digest)
    async with kvstore.open_embedded(tmp_path / "old") as old, kvstore.open_embedded(tmp_path / "new") as new:
        assert [record async for record in old.scan(prefix=b"")] == [record async for record in new.scan(prefix=b"")]
        assert [lease async for lease in old.leases()] == [lease async for lease in new.leases()]
        (lease,) = [lease async for lease in new.leases()]
        before = await old.lease_status(lease, keys=True)
        after = await new.lease_status(lease, keys=True)
        assert (after.ttl_ms, after.keys) == (before.ttl_ms, before.keys)
        assert 3_500_000 < after.remaining_ms <= 3_600_000
        assert (await new.status()).ancestors == result.ancestors == ((await old.status()).cluster_id,)
        # The restored store accepts writes and watches as usual.
        async with new.watch(prefix=b"") as watch:
            assert (await new.put(b"more", b"")).revision == backup.revision + RESTORED_AHEAD + 1
            assert (await anext(watch)).key == b"more"
        assert (await new.revoke_lease(lease)).count == len(before.keys)
        with pytest.raises(Refused) as caught:
            await new.get(b"more", revision=backup.revision - 1)
        assert caught.value.code == "revision_compacted"
    async with kvstore.open_embedded(tmp_path / "new") as new:
        assert await new.get(b"more") is not None, "the write should survive a restart"


async def test_restored_store_never_reuses_revisions_leases_or_tokens(tmp_path: Path) -> None:
    """Clients may still hold revisions, leases and fencing tokens from the old store."""
    async with kvstore.open_embedded(tmp_path / "old") as old:
        await old.put(b"a", b"1")
    await back_up_store(tmp_path / "old", tmp_path / "file")
    async with kvstore.open_embedded(tmp_path / "old") as old:
        lost_write = await old.put(b"a", b"2")
        leases = {(await old.grant_lease(60.0)).lease for _ in range(20)}
        async with old.lock("job") as lock:
            held, token = lock.held, lock.token
    restore_file(tmp_path / "file", tmp_path / "new")
    async with kvstore.open_embedded(tmp_path / "new") as new:
        for _ in range(5):
            await new.put(b"a", b"3")  # as many revisions as the old store had
        with pytest.raises(Refused) as caught:
            async with new.watch(prefix=b"", from_revision=lost_write.revision + 1):
                pass
        assert caught.value.code == "revision_compacted", "a watch from a lost revision should fail, not skip events"
        unchanged = kvstore.unchanged(b"a", lost_write.revision)
        assert not (await new.txn(compare=[unchanged])).succeeded
        assert leases.isdisjoint([(await new.grant_lease(60.0)).lease for _ in range(40)])
        async with new.lock("job") as lock:
            assert lock.token > token
            assert not (await new.txn(compare=[held])).succeeded


async def test_backup_during_writes_captures_a_single_revision(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.server.reads.exports.PAGE_RECORDS", 100)
    async with kvstore.open_embedded(tmp_path / "store") as kv:
        for first in range(0, 3000, 1000):
            await kv.txn(success=[kvstore.Put(b"%04d" % number, b"before") for number in range(first, first + 1000)])
        expected = PagedHash()
        async for record in kv.scan(prefix=b""):
            expected.add(record)
        changes = iter(range(10_000))

        writes = []

        def start_write(_done: int, _total: int) -> None:
            writes.append(asyncio.ensure_future(kv.put(b"%04d" % (next(changes) * 97 % 3000), b"after")))

        with (tmp_path / "file").open("wb") as stream:
            backup = await back_up(kv, stream, "test", start_write)
        assert next(changes) >= 3
        assert backup.digest == expected.digest()
        await asyncio.gather(*writes)


async def test_digest_page_respects_byte_limit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.protocol.digests.DIGEST_BYTES_MAX", 1000)
    async with kvstore.open_embedded(tmp_path / "store") as kv:
        for number in range(20):
            await kv.put(b"%02d" % number, bytes(300))
        for _ in range(2):  # the second time, the store is at a later revision
            first = await kv.digest(revision=20, limit_bytes=1000)
            assert (first.count, first.last) == (3, b"02"), "expected three 335-byte records in the first page"
            for number in range(20):
                await kv.put(b"%02d" % number, b"")
        await kv.put(b"large", bytes(5000))
        hasher = PagedHash()
        start = b""
        counts = []
        while not counts or start:
            page = await kv.digest(start, revision=61, limit_bytes=1000)
            hasher.add_page(page.digest, page.count)
            counts.append(page.count)
            start = key_after(page.last) if page.last else b""
        assert counts == [21, 0], "expected the oversized last record to end the first page"
        for limit_bytes in (0, 4 * 1024 * 1024 + 1):
            with pytest.raises(Refused, match="from 1 to 4194304"):
                await kv.digest(revision=61, limit_bytes=limit_bytes)
    backup = await back_up_store(tmp_path / "store", tmp_path / "file")
    assert backup.digest == hasher.digest()
    assert read_error_code((tmp_path / "file").read_bytes()) == ""


async def test_digest_respects_range_limit_and_revision(tmp_path: Path) -> None:
    async with kvstore.open_embedded(tmp_path / "store") as kv:
        for number in range(20):
            await kv.put(b"%02d" % number, b"")
        full = await kv.digest(revision=20)
        assert (full.count, full.last) == (20, b"")
        first = await kv.digest(revision=20, limit=8)
        assert (first.count, first.last) == (8, b"07")
        await kv.put(b"03", b"changed")
        assert await kv.digest(b"00", b"08", revision=20) == msgspec.structs.replace(first, revision=21, last=b"")
        assert (await kv.digest(b"00", b"08", revision=21)).digest != first.digest
        assert (await kv.digest(revision=10)).count == 10
        with pytest.raises(Refused, match="the newest is 21"):
            await kv.digest(revision=22)
        await kv.compact(15)
        for revision, limit, code in (
            (14, 1, "revision_compacted"),
            (20, 0, "invalid_request"),
            (20, 10_001, "invalid_request"),
            (0, 1, "invalid_request"),
        ):
            with pytest.raises(Refused) as caught:
                await kv.digest(revision=revision, limit=limit)
            assert caught.value.code == code


def test_rejected_restore_leaves_no_data_behind(tmp_path: Path) -> None:
    data = build_backup()
    (tmp_path / "cut").write_bytes(data[:-7])
    (tmp_path / "good").write_bytes(data)
    with pytest.raises(Refused) as caught:
        restore_file(tmp_path / "cut", tmp_path / "new")
    assert caught.value.code == "backup_damaged"
    assert [path.name for path in (tmp_path / "new").iterdir()] == ["LOCK"]
    (tmp_path / "new" / "lost+found").mkdir()  # as on a dedicated file system
    restore_file(tmp_path / "good", tmp_path / "new")
    for directory in (tmp_path / "new", tmp_path):
        with pytest.raises(StartupError) as not_empty:
            restore_file(tmp_path / "good", directory)
        assert not_empty.value.code == "data_dir_not_empty"
    with pytest.raises(StartupError, match="not among the members"):
        restore_file(tmp_path / "good", tmp_path / "other", name="somebody")
    assert not (tmp_path / "LOCK").exists(), "an unrelated directory must not be modified"


class SyncRecordingFiles(SystemFiles):
    """Records each directory's listing as of its last sync."""

    def __init__(self) -> None:
        self.synced: dict[str, list[str]] = {}

    def sync_dir(self, path: str) -> None:
        super().sync_dir(path)
        self.synced[path] = self.list_dir(path)


def test_restored_store_is_durable(tmp_path: Path) -> None:
    files = SyncRecordingFiles()
    data_dir = tmp_path / "made" / "with" / "it"
    restore_bytes(build_backup(), str(data_dir), files, RocksStorage)
    for path in (data_dir, *data_dir.parents, data_dir / "wal", data_dir / "state"):
        assert files.synced[str(path)] == sorted(child.name for child in path.iterdir()), path
        if path == tmp_path:
            break
    for part in ("wal", "state"):  # RocksDB syncs the files in state-0 itself
        assert files.synced[f"{data_dir}/{part}"] == files.list_dir(f"{data_dir}/{part}")
    assert files.list_dir(f"{data_dir}/state") == ["CURRENT", "state-0"]


class FailingFiles(SystemFiles):
    """Fails call number `fails_at` of `replace` after the rename, as if the directory sync had failed."""

    def __init__(self, fails_at: int, cannot_remove: bool = False) -> None:
        self.replacements_left = fails_at
        self.cannot_remove = cannot_remove

    def replace(self, path: str, data: bytes) -> None:
        super().replace(path, data)
        self.replacements_left -= 1
        if self.replacements_left == 0:
            raise OSError(errno.EIO, "the directory cannot be synced")

    def remove_tree(self, path: str) -> None:
        if self.cannot_remove:
            raise OSError(errno.EIO, "the disk is broken")
        super().remove_tree(path)


def test_failed_restore_can_be_retried(tmp_path: Path) -> None:
    data = build_backup()

    def restore(files: SystemFiles) -> None:
        restore_bytes(data, str(tmp_path / "new"), files, RocksStorage)

    for fails_at in (1, 2, 3):  # META, the pointer to the state, META again
        with pytest.raises((OSError, StartupError), match="cannot be synced"):
            restore(FailingFiles(fails_at))
        assert [path.name for path in (tmp_path / "new").iterdir()] == ["LOCK"]
    with pytest.raises(StartupError, match=r"cannot be synced.*remove META, state and wal from .*/new"):
        restore(FailingFiles(3, cannot_remove=True))
    with pytest.raises(StartupError, match=r"left by a restore that was killed.*remove META and state from"):
        restore(SystemFiles())
    for part in ("META", "state"):
        subprocess.run(["rm", "-r", tmp_path / "new" / part], check=True)
    restore(SystemFiles())


@pytest.mark.parametrize("keep", [keep_nothing, keep_everything])
def test_node_never_starts_on_restore_interrupted_by_power_loss(keep: Keep) -> None:
    data = build_backup()
    finished = False
    crash_point = 0
    while not finished:
        files, disk = FaultyFiles(), MemoryDisk()
        files.stop_after = crash_point
        try:
            restore_bytes(data, "/data", files, disk.open)
            finished = True
        except Stopped:
            crash_point += 1
        files.crash(keep)
        disk.crash()
        files.stop_after = None
        machine = open_machine(disk.open, "/data/state/state-0")
        is_complete = machine.revision == 77 + RESTORED_AHEAD
        machine.close()
        directory = DataDirectory(files, "/data")
        cluster = directory.meta().cluster_id if files.exists("/data/META") else ""
        if not cluster:
            assert not is_complete, f"a new cluster would start on the restored state (crash point {crash_point})"
        elif cluster == UNFINISHED_RESTORE_ID:
            with pytest.raises(StartupError, match="restore again"):
                directory.check(EMBEDDED_NODE, cluster)
        elif files.list_dir("/data/wal") not in ([], ["next.tmp"]):
            directory.check(EMBEDDED_NODE, cluster)
            assert is_complete, f"a node would start without the restored state (crash point {crash_point})"
        else:
            with pytest.raises(StartupError, match="the log is missing"):
                directory.check(EMBEDDED_NODE, cluster)
        assert not finished or (
            is_complete and cluster not in ("", UNFINISHED_RESTORE_ID) and bool(files.list_dir("/data/wal"))
        )
        directory.close()
        if not finished and cluster:
            with pytest.raises(StartupError) as caught:
                restore_bytes(data, "/data", files, disk.open)
            assert caught.value.code == "data_dir_not_empty"
            assert "remove META" in caught.value.message
    assert crash_point > 20


async def test_each_restore_gets_new_cluster_id_and_lists_ancestors(tmp_path: Path) -> None:
    await fill(tmp_path / "first", Random(1))
    await back_up_store(tmp_path / "first", tmp_path / "file")
    statuses = []
    for name in ("one", "two", "grandchild"):
        if name == "grandchild":
            await back_up_store(tmp_path / "one", tmp_path / "later")
        restore_file(tmp_path / ("later" if name == "grandchild" else "file"), tmp_path / name)
        async with kvstore.open_embedded(tmp_path / name) as kv:
            statuses.append(await kv.status())
    first, second, grandchild = statuses
    assert first.cluster_id != second.cluster_id
    assert first.ancestors == second.ancestors
    assert grandchild.ancestors == (first.cluster_id, *first.ancestors)


def test_only_nodes_restored_from_the_same_backup_form_a_cluster(tmp_path: Path) -> None:
    (tmp_path / "one").write_bytes(build_backup())
    (tmp_path / "two").write_bytes(build_backup(records=51))
    members = tuple(Member(name, f"{name}:1", "", "", True) for name in ("n1", "n2"))
    ids = set()
    for file, name in (("one", "n1"), ("one", "n2"), ("two", "n1")):
        restore_file(tmp_path / file, tmp_path / f"{file}-{name}", members, name)
        ids.add(offline.inspect(SystemFiles(), RocksStorage, str(tmp_path / f"{file}-{name}"))["cluster_id"])
    assert len(ids) == 2
    report = offline.inspect(SystemFiles(), RocksStorage, str(tmp_path / "one-n1"), digest=True)
    assert [member["name"] for member in report["members"]] == ["n1", "n2"]
    assert report["state"]["records"] == 50
    assert (report["state"]["revision"], report["log"]["last_index"]) == (77 + RESTORED_AHEAD, 77 + RESTORED_AHEAD)


def test_every_version_restores_the_same_state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Members may be restored by different releases, so the state must be identical and readable by the oldest."""

    def restored_state(file: bytes, version: int) -> tuple[int, str]:
        monkeypatch.setattr(versions, "VERSION", version)
        disk = MemoryDisk()
        restore_bytes(file, "/data", FaultyFiles(), disk.open)
        machine = open_machine(disk.open, "/data/state/state-0")
        return machine.version, machine.digest()

    assert restored_state(build_backup(), versions.OLDEST) == restored_state(build_backup(), versions.OLDEST + 1)
    assert restored_state(build_backup(), versions.OLDEST + 1)[0] == versions.OLDEST


def contents(path: Path) -> dict[str, bytes]:
    """Return the contents of all files, ignoring the log's preallocated space."""
    return {str(file.relative_to(path)): file.read_bytes().rstrip(b"\0") for file in path.rglob("*") if file.is_file()}


LOST_PATHS = {
    "state": ("state",),
    "state directory": ("state/state-0",),
    "pointer and state directory": ("state/CURRENT", "state/state-0"),
}


@pytest.mark.parametrize("lost", LOST_PATHS.values(), ids=LOST_PATHS)
async def test_lost_state_is_reported_as_damaged(tmp_path: Path, lost: tuple[str, ...]) -> None:
    (tmp_path / "file").write_bytes(build_backup())
    store = tmp_path / "store"
    restore_file(tmp_path / "file", store)  # a restored store's log does not start at index 1
    for part in lost:
        subprocess.run(["rm", "-r", store / part], check=True)
    before = contents(store)
    with pytest.raises(StartupError, match=r"ends at entry 0, but the log in .* starts at 10000000077") as caught:
        offline.recover(SystemFiles(), SystemRandomSource(), RocksStorage, str(store), EMBEDDED_NODE)
    assert caught.value.code == "state_damaged"
    with pytest.raises(StartupError, match=r"ends at entry 0, but the log in .* starts at 10000000077") as caught:
        offline.inspect(SystemFiles(), RocksStorage, str(store))
    assert caught.value.code == "state_damaged"
    assert contents(store) == before
    with pytest.raises(StartupError, match=r"ends at entry 0, but the log in .* starts at 10000000077"):
        await kvstore.open_embedded(store).__aenter__()


async def test_lost_state_is_rebuilt_from_a_complete_log(tmp_path: Path) -> None:
    await fill(tmp_path / "store", Random(2))
    intact_report = offline.inspect(SystemFiles(), RocksStorage, str(tmp_path / "store"), digest=True)
    assert intact_report["log"]["first_index"] == 1
    subprocess.run(["rm", "-r", tmp_path / "store" / "state"], check=True)
    before = contents(tmp_path / "store")
    report = offline.inspect(SystemFiles(), RocksStorage, str(tmp_path / "store"), digest=True)
    assert report == {**intact_report, "state": {"applied_index": 0}}
    assert contents(tmp_path / "store") == before
    offline.recover(SystemFiles(), SystemRandomSource(), RocksStorage, str(tmp_path / "store"), EMBEDDED_NODE)
    async with kvstore.open_embedded(tmp_path / "store") as kv:
        assert await kv.get(b"empty") is not None


async def test_inspecting_a_data_directory_changes_nothing(tmp_path: Path) -> None:
    await fill(tmp_path / "store", Random(2))
    before = contents(tmp_path / "store")
    offline.inspect(SystemFiles(), RocksStorage, str(tmp_path / "store"), digest=True)
    assert contents(tmp_path / "store") == before


async def test_recovery_does_not_reuse_lease_ids_from_lost_entries(tmp_path: Path) -> None:
    """A client could otherwise attach records to an unrelated lease with a much shorter TTL."""

    async def grant_leases(name: str) -> set[int]:
        async with embedded_store(tmp_path / name) as kv:
            return {(await kv.grant_lease(60)).lease for _ in range(10)}

    await grant_leases("store")
    shutil.copytree(tmp_path / "store", tmp_path / "survivor")
    lost_lease_ids = await grant_leases("store")
    offline.recover(SystemFiles(), SystemRandomSource(), RocksStorage, str(tmp_path / "survivor"), EMBEDDED_NODE)
    assert not lost_lease_ids & await grant_leases("survivor")


async def test_recovery_keeps_all_log_entries(tmp_path: Path) -> None:
    await fill(tmp_path / "store", Random(2))
    before = offline.inspect(SystemFiles(), RocksStorage, str(tmp_path / "store"))
    recovered = offline.recover(
        SystemFiles(), SystemRandomSource(), RocksStorage, str(tmp_path / "store"), EMBEDDED_NODE
    )
    assert recovered.old_cluster_id == before["cluster_id"] != recovered.cluster_id
    assert recovered.last_index == before["log"]["last_index"] + 2
    async with kvstore.open_embedded(tmp_path / "store") as kv:
        assert await kv.get(b"empty") is not None
        assert (await kv.status()).cluster_id == recovered.cluster_id
        # The lost nodes may have issued the next revisions, so those are skipped.
        lost_revision = before["state"]["revision"] + 1000
        assert (await kv.append(b"log/", b"")).key == unstable.append_key(b"log/", lost_revision - 999 + RESTORED_AHEAD)
        with pytest.raises(Refused, match="is compacted"):
            async with kv.watch(prefix=b"", from_revision=lost_revision) as changes:
                await anext(changes)
    with pytest.raises(StartupError) as caught:
        offline.recover(SystemFiles(), SystemRandomSource(), RocksStorage, str(tmp_path / "store"), "another")
    assert caught.value.code == "data_dir_mismatch"
    for directory in (tmp_path / "nothing", tmp_path):
        with pytest.raises(StartupError, match="no node data"):
            offline.recover(SystemFiles(), SystemRandomSource(), RocksStorage, str(directory), EMBEDDED_NODE)
        with pytest.raises(StartupError, match="no node data"):
            offline.inspect(SystemFiles(), RocksStorage, str(directory))
    async with kvstore.open_embedded(tmp_path / "store"):
        with pytest.raises(StartupError) as in_use:
            offline.inspect(SystemFiles(), RocksStorage, str(tmp_path / "store"))
        assert in_use.value.code == "data_dir_in_use"
