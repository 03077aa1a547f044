"""The options with which RocksDB is opened."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvstore.state.storage import storage
from kvstore.state.storage.storage import RocksStorage


def options_in(directory: Path) -> str:
    """The options that RocksDB recorded at its last open."""
    newest = max(directory.glob("OPTIONS-*"), key=lambda path: int(path.name.removeprefix("OPTIONS-")))
    return newest.read_text()


def test_an_existing_store_is_opened_with_the_present_options(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """RocksDB stores options beside the data. Without our setting, rocksdict would use the stored ones for the data."""
    with monkeypatch.context() as before:
        before.setattr(storage, "_WRITE_BUFFER_BYTES", 1024 * 1024)
        RocksStorage(str(tmp_path / "state")).close()
    assert "write_buffer_size=1048576\n" in options_in(tmp_path / "state")
    RocksStorage(str(tmp_path / "state")).close()
    assert f"write_buffer_size={storage._WRITE_BUFFER_BYTES}\n" in options_in(tmp_path / "state")
