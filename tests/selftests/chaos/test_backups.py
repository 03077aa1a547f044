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


def valid_backup() -> bytes:
    file = io.BytesIO()
    writer = BackupWriter(file)
    writer.write_header(Header(FORMAT, "cluster", 6, 1, "1.0"))
    writer.write_leases(())
    writer.finish()
    return file.getvalue()


async def test_failed_backup_leaves_no_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backups, "TIMEOUT_S", 0.5)
    runner = Backups(tmp_path / "backups", lambda: "127.0.0.1:1")
    async with kvstore.connect("127.0.0.1:1") as kv:
        assert not await runner.take(kv)
        with pytest.raises(Inconsistent, match="backup_fails"):
            await runner.take_final(kv)
    assert (runner.success_count, runner.failure_count) == (0, 2)
    assert not list((tmp_path / "backups").iterdir())


@pytest.mark.parametrize(("name", "missing_bytes"), [("1.backup", 0), ("1.backup", 1), ("1.backup.part", 0)])
def test_failed_backup_that_looks_complete_is_a_violation(tmp_path: Path, name: str, missing_bytes: int) -> None:
    leftover = tmp_path / name
    leftover.write_bytes(valid_backup()[: len(valid_backup()) - missing_bytes])
    with pytest.raises(Inconsistent, match="backup_of_a_failure"):
        backups._check_leftover(leftover)


def test_failed_backup_may_leave_an_incomplete_part_file(tmp_path: Path) -> None:
    leftover = tmp_path / "1.backup.part"
    leftover.write_bytes(valid_backup()[:-1])
    backups._check_leftover(leftover)


def test_digest_mismatch_is_a_violation() -> None:
    summary = {"digest": b"one".hex(), "revision": 6}
    backups._check_digest(b"one", summary, "n1")
    with pytest.raises(Inconsistent, match="backup_differs"):
        backups._check_digest(b"two", summary, "n1")
