"""Tests that a campaign detects bad backups."""

from __future__ import annotations

import io
from pathlib import Path

import pytest

import kvstore
from kvstore.backup.format import FORMAT, BackupWriter, Header
from tests.campaigns.chaos import backups
from tests.campaigns.chaos.backups import Backups
from tests.support.checkers.verdict import Inconsistent

pytestmark = pytest.mark.slow


def whole() -> bytes:
    file = io.BytesIO()
    writer = BackupWriter(file)
    writer.write_header(Header(FORMAT, "cluster", 6, 1, "1.0"))
    writer.write_leases(())
    writer.finish()
    return file.getvalue()


async def test_a_failed_backup_leaves_no_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backups, "TIMEOUT_S", 0.5)
    taken = Backups(tmp_path / "backups", lambda: "127.0.0.1:1")
    async with kvstore.connect("127.0.0.1:1") as kv:
        assert not await taken.take(kv)
        with pytest.raises(Inconsistent, match="backup_fails"):
            await taken.take_final(kv)
    assert (taken.taken, taken.failed) == (0, 2)
    assert not list((tmp_path / "backups").iterdir())


@pytest.mark.parametrize(("name", "cut"), [("1.backup", 0), ("1.backup", 1), ("1.backup.part", 0)])
def test_a_failed_backup_that_looks_complete_is_a_violation(tmp_path: Path, name: str, cut: int) -> None:
    left = tmp_path / name
    left.write_bytes(whole()[: len(whole()) - cut])
    with pytest.raises(Inconsistent, match="backup_of_a_failure"):
        backups._check_leftover(left)


def test_an_incomplete_part_of_a_failed_backup_is_allowed(tmp_path: Path) -> None:
    left = tmp_path / "1.backup.part"
    left.write_bytes(whole()[:-1])
    backups._check_leftover(left)


def test_a_backup_with_another_digest_is_a_violation() -> None:
    made = {"digest": b"one".hex(), "revision": 6}
    backups._check_digest(b"one", made, "n1")
    with pytest.raises(Inconsistent, match="backup_differs"):
        backups._check_digest(b"two", made, "n1")
