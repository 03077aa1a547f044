"""The damage campaign's check for lost files."""

from __future__ import annotations

import shutil
from pathlib import Path
from unittest.mock import Mock

import pytest
from rocksdict import Options, Rdict

from tests.campaigns.damage.nodes import read_files
from tests.campaigns.damage.trial import check_files


def test_node_may_delete_an_interrupted_verification_but_not_its_table(tmp_path: Path) -> None:
    table = tmp_path / "state/state-0/000009.sst"
    checkpoint = tmp_path / "state/checkpoint-2"
    single_table = checkpoint / "tmp7fnox9er"
    table.parent.mkdir(parents=True)
    single_table.mkdir(parents=True)
    table.write_bytes(b"records")
    (checkpoint / table.name).hardlink_to(table)
    (single_table / table.name).symlink_to(f"../{table.name}")
    node = Mock(data_dir=tmp_path, files_at_start=read_files(tmp_path), output=lambda: "raft started")

    shutil.rmtree(checkpoint)
    check_files(node, damaged=())

    table.unlink()
    with pytest.raises(AssertionError, match="lost file"):
        check_files(node, damaged=())


def test_node_may_delete_only_a_table_that_its_intact_manifest_omits(tmp_path: Path) -> None:
    state = tmp_path / "state/state-0"
    with Rdict(str(state), Options(raw_mode=True)) as db:
        db[b"key"] = b"value"
        db.flush()
    (table,) = state.glob("*.sst")
    unfinished = state / "000099.sst"
    unfinished.write_bytes(b"half a flush")
    node = Mock(data_dir=tmp_path, files_at_start=read_files(tmp_path), output=lambda: "raft started")

    unfinished.unlink()
    check_files(node, damaged=())
    for damaged in (list(state.glob("MANIFEST-*")), [state / "CURRENT"]):
        with pytest.raises(AssertionError, match=unfinished.name):
            check_files(node, damaged)

    table.unlink()
    with pytest.raises(AssertionError, match=table.name):
        check_files(node, damaged=())
