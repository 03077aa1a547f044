from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from kvstore.protocol.model import VALUE_BYTES_MAX
from kvstore.state.storage import storage
from kvstore.state.storage.storage import RocksStorage


def read_options(directory: Path) -> str:
    """Return the options that RocksDB recorded when it was last opened."""
    newest = max(directory.glob("OPTIONS-*"), key=lambda path: int(path.name.removeprefix("OPTIONS-")))
    return newest.read_text()


def test_existing_store_is_opened_with_current_options(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """By default, rocksdict reuses the options that are stored in the data directory."""
    with monkeypatch.context() as patched:
        patched.setattr(storage, "_WRITE_BUFFER_BYTES", 1024 * 1024)
        RocksStorage(str(tmp_path / "state")).close()
    assert "write_buffer_size=1048576\n" in read_options(tmp_path / "state")
    RocksStorage(str(tmp_path / "state")).close()
    assert f"write_buffer_size={storage._WRITE_BUFFER_BYTES}\n" in read_options(tmp_path / "state")


def test_block_with_largest_value_fits_in_cache(tmp_path: Path) -> None:
    """A scan has to read that block, even if the value is just outside its range."""
    with closing(RocksStorage(str(tmp_path / "state"))) as rocks:
        batch = rocks.batch()
        batch.put(b"a", b"")
        batch.put(b"c", bytes(VALUE_BYTES_MAX))
        rocks.write(batch)
        rocks.flush()
        before = rocks.statistics()["rocksdb_cache_bytes"]
        assert list(rocks.scan(b"a", b"b")) == [(b"a", b"")]
        assert rocks.statistics()["rocksdb_cache_bytes"] - before > VALUE_BYTES_MAX
