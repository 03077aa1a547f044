"""`RocksStorage.verify` detects any corruption that a read or a compaction would hit."""

from __future__ import annotations

import os
from contextlib import closing
from pathlib import Path

import pytest

from kvstore.protocol.errors import StartupError
from kvstore.server.assembly import open_machine
from kvstore.state.machine import NOOP
from kvstore.state.storage.storage import RocksStorage, StorageFailed


@pytest.fixture
def checkpoint(tmp_path: Path) -> Path:
    """A database with two tables, where a range tombstone in the second covers most of the first."""
    with closing(RocksStorage(str(tmp_path / "state"))) as storage:
        batch = storage.batch()
        for number in range(100):
            batch.put(b"key %03d" % number, (b"value %03d" % number).ljust(500))
        storage.write(batch)
        storage.flush()
        batch = storage.batch()
        batch.delete_range(b"key 010", b"key 090")
        storage.write(batch)
        storage.checkpoint(str(tmp_path / "checkpoint"))
    return tmp_path / "checkpoint"


@pytest.mark.parametrize("value", [b"value 005", b"value 050"], ids=["live", "deleted"])
def test_flipped_bit_in_table_is_detected(checkpoint: Path, value: bytes) -> None:
    files = sorted(checkpoint.iterdir())
    with closing(RocksStorage(str(checkpoint), True)) as storage:
        storage.verify()
        assert (storage.damage, sorted(checkpoint.iterdir())) == ("", files)
    table = min(checkpoint.glob("*.sst"))
    table.write_bytes(table.read_bytes().replace(value, value.replace(b"v", b"w")))
    with closing(RocksStorage(str(checkpoint), True)) as storage:
        with pytest.raises(StorageFailed, match="checksum mismatch"):
            storage.verify()
        assert table.name in storage.damage


@pytest.mark.parametrize("read_only", [True, False])
def test_corrupt_manifest_record_type_does_not_hang_rocksdb(checkpoint: Path, read_only: bool) -> None:
    (manifest,) = checkpoint.glob("MANIFEST-*")
    content = bytearray(manifest.read_bytes())
    second_record = 7 + int.from_bytes(content[4:6], "little")
    content[second_record + 6] ^= 4
    manifest.write_bytes(content)
    with pytest.raises(StartupError, match="state_damaged"):
        RocksStorage(str(checkpoint), read_only)


@pytest.mark.parametrize("pattern", ["*.sst", "MANIFEST-*", "CURRENT"])
@pytest.mark.parametrize("fault", ["deleted", "truncated"])
def test_verify_detects_file_lost_while_database_is_open(tmp_path: Path, pattern: str, fault: str) -> None:
    with closing(open_machine(RocksStorage, str(tmp_path / "state"))) as machine:
        machine.apply(1, 1, NOOP, b"")
        machine.flush()
        (path,) = (tmp_path / "state").glob(pattern)
        content = path.read_bytes()
        path.unlink() if fault == "deleted" else path.write_bytes(content[: len(content) // 2])
        with pytest.raises((StorageFailed, StartupError)):
            machine.verify(str(tmp_path / "first"), lambda: False)
        assert machine.damage
        path.write_bytes(content)
        machine.verify(str(tmp_path / "second"), lambda: False)
        assert not machine.damage


def test_reverse_scan_returns_records_until_it_reaches_damage(checkpoint: Path) -> None:
    table = min(checkpoint.glob("*.sst"))
    table.write_bytes(table.read_bytes().replace(b"value 000", b"walue 000"))
    with closing(RocksStorage(str(checkpoint))) as storage:
        pairs = storage.scan(b"key", b"key 099", reverse=True)
        assert [next(pairs)[0], next(pairs)[0]] == [b"key 098", b"key 097"]
        with pytest.raises(StorageFailed):
            list(pairs)


def test_batched_read_reports_damage_instead_of_missing_record(checkpoint: Path) -> None:
    table = min(checkpoint.glob("*.sst"))
    table.write_bytes(table.read_bytes().replace(b"value 000", b"walue 000"))
    with closing(RocksStorage(str(checkpoint))) as storage:
        with pytest.raises(StorageFailed, match="checksum mismatch"):
            storage.get_many([b"key 000", b"key 099"])
        assert table.name in storage.damage


@pytest.mark.parametrize("read_only", [True, False])
def test_state_with_damaged_undo_record_is_not_opened(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, read_only: bool
) -> None:
    """Otherwise the staged part of an uncommitted entry would become visible."""
    monkeypatch.setattr("kvstore.state.storage.storage.UNSTAGED_KEYS_MAX", 0)
    with closing(RocksStorage(str(tmp_path))) as storage:
        batch = storage.batch()
        batch.put(b"staged key", b"")
        storage.stage_large_batch(batch, storage.get_many)
        storage.flush()
    (table,) = tmp_path.glob("*.sst")
    table.write_bytes(table.read_bytes().replace(b"staged key", b"staged kez", 1))
    with pytest.raises(StartupError, match="state_damaged"):
        RocksStorage(str(tmp_path), read_only)


def test_verify_bypasses_page_cache(checkpoint: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def corrupt_on_eviction(descriptor: int, offset: int, length: int, advice: int) -> None:
        assert (offset, length, advice) == (0, 0, os.POSIX_FADV_DONTNEED)
        table = Path(f"/proc/self/fd/{descriptor}")
        table.write_bytes(table.read_bytes().replace(b"value 005", b"walue 005"))

    monkeypatch.setattr(os, "posix_fadvise", corrupt_on_eviction)
    with closing(RocksStorage(str(checkpoint), True)) as storage, pytest.raises(StorageFailed, match="checksum"):
        storage.verify()
