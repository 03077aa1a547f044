"""`RocksStorage.verify` finds every flipped bit that a read or a compaction would meet."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from kvstore.protocol.errors import StartupError
from kvstore.state.storage.storage import RocksStorage, StorageFailed


@pytest.fixture
def checkpoint(tmp_path: Path) -> Path:
    """A database whose second table deletes most of the first one as a range."""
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
def test_a_flipped_bit_in_a_table_is_found(checkpoint: Path, value: bytes) -> None:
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
def test_a_flipped_record_type_in_the_manifest_does_not_hang_rocksdb(checkpoint: Path, read_only: bool) -> None:
    (manifest,) = checkpoint.glob("MANIFEST-*")
    content = bytearray(manifest.read_bytes())
    second_record = 7 + int.from_bytes(content[4:6], "little")
    content[second_record + 6] ^= 4
    manifest.write_bytes(content)
    with pytest.raises(StartupError, match="state_damaged"):
        RocksStorage(str(checkpoint), read_only)


def test_a_table_that_disappears_from_an_open_database_is_damage(checkpoint: Path, tmp_path: Path) -> None:
    with closing(RocksStorage(str(checkpoint))) as storage:
        min(checkpoint.glob("*.sst")).unlink()
        with pytest.raises(StorageFailed):
            storage.checkpoint(str(tmp_path / "another"))
        assert ".sst is missing" in storage.damage
