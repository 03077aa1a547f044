"""Upgrading a data directory from release 1.0.0. For clusters, see `tests/cluster/test_earlier_release.py`."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from unittest.mock import Mock, patch

import pytest

import kvstore
from bench.rig.patience import PATIENCE_S
from kvstore.raft.log.wal import Wal
from kvstore.raft.model.fsm import EntryKind
from kvstore.server.identity import DataDirectory
from kvstore.server.upgrade import upgrade
from kvstore.state.storage.storage import RocksStorage
from kvstore.system.env import SystemFiles
from tests.compatibility.archive import RELEASES, unpack

pytestmark = pytest.mark.integration

FILES = SystemFiles()
APPLIED_INDEX = 331
REVISION = 286


def store_with_unapplied_entry(kind: EntryKind, path: Path) -> Path:
    unpack(RELEASES / "1.0.0.zip", path)
    with closing(Wal.open(FILES, f"{path}/store/wal", node_id="")) as log:
        log.append(bytes([kind]), APPLIED_INDEX + 1, log.term)
    return path / "store"


def run_upgrade(store: Path) -> None:
    with closing(DataDirectory(FILES, str(store))) as directory:
        upgrade(FILES, RocksStorage, directory, directory.meta())


@pytest.mark.parametrize("step", [(SystemFiles, "rename"), (RocksStorage, "write"), (DataDirectory, "claim")])
async def test_interrupted_upgrade_can_be_rerun_and_keeps_unapplied_noop(
    tmp_path: Path, step: tuple[type, str]
) -> None:
    store = store_with_unapplied_entry(EntryKind.NOOP, tmp_path)
    with patch.object(*step, Mock(side_effect=OSError("killed"))), pytest.raises(OSError, match="killed"):
        run_upgrade(store)
    run_upgrade(store)
    log = Wal.open(FILES, f"{store}/wal", node_id="", read_only=True)
    assert [index for _, index, _ in log.entries] == [APPLIED_INDEX, APPLIED_INDEX + 1]
    async with kvstore.open_embedded(store, timeout_s=PATIENCE_S) as kv:
        assert (await kv.put("new", "")).revision > REVISION


def test_unapplied_write_fails_upgrade_without_modifying_files(tmp_path: Path) -> None:
    store = store_with_unapplied_entry(EntryKind.DATA, tmp_path)
    (segment,) = (store / "wal").iterdir()
    with segment.open("ab") as file:
        file.write(b"torn")
    before = {path: path.read_bytes() for path in store.rglob("*") if path.is_file()}
    with pytest.raises(kvstore.StartupError, match="not stopped cleanly") as caught:
        run_upgrade(store)
    assert caught.value.code == "data_format_older"
    assert {path: path.read_bytes() for path in store.rglob("*") if path.is_file()} == before
