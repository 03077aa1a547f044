"""Tests for `kvstore backup`, `restore` and `recover`, including atomic writes and disk failures."""

from __future__ import annotations

import asyncio
import errno
import io
import json
import os
import sys
import time
from pathlib import Path
from typing import Any, BinaryIO
from unittest.mock import AsyncMock

import click
import pytest

import kvstore
from kvstore.backup import take as client_backup
from kvstore.backup.format import FORMAT, BackupWriter, Header
from kvstore.cli import backup as command
from kvstore.cli.main import run
from kvstore.protocol.errors import Refused, StartupError
from kvstore.protocol.model import BackupResult
from kvstore.state.storage.storage import StorageFailed
from kvstore.system.env import SystemFiles
from tests.kvstore.backup.sites import write_empty_backup


@pytest.fixture(autouse=True)
def note_backup(monkeypatch: pytest.MonkeyPatch) -> AsyncMock:
    """Mock `Client.note_backup`, because these tests have no cluster."""
    mock = AsyncMock()
    monkeypatch.setattr(kvstore.Client, "note_backup", mock)
    return mock


@pytest.fixture
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(client_backup, "back_up", write_empty_backup)
    return tmp_path


def file_names(directory: Path) -> list[str]:
    return sorted(path.name for path in directory.iterdir())


def test_backup_syncs_file_before_rename_and_directory_after(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    steps: list[tuple[str, list[str]]] = []
    replace = os.replace
    fsync = os.fsync
    sync_dir = SystemFiles.sync_dir

    def spy(step: str, function: Any) -> Any:
        def call(*arguments: Any, **options: Any) -> None:
            function(*arguments, **options)
            steps.append((step, file_names(directory)))

        return call

    monkeypatch.setattr(os, "replace", spy("replace", replace))
    monkeypatch.setattr(os, "fsync", spy("fsync", fsync))
    monkeypatch.setattr(SystemFiles, "sync_dir", spy("sync_dir", sync_dir))
    assert run(["backup", str(directory / "file")]) == 0
    (_, before), *rest = [step for step in steps if step[0] != "fsync" or step[1] != ["file"]]
    assert len(before) == 1
    assert before[0].startswith("file.")
    assert before[0].endswith(".part")
    assert rest == [("replace", ["file"]), ("sync_dir", ["file"])]


def test_backup_is_reported_to_the_cluster(directory: Path, note_backup: AsyncMock) -> None:
    assert run(["backup", str(directory / "file")]) == 0
    note_backup.assert_awaited_once()


def test_backup_accepts_a_bare_file_name(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(directory)
    assert run(["backup", "file"]) == 0
    assert file_names(directory) == ["file"]


def test_backup_rejects_a_fifo_or_an_empty_path(directory: Path, capsys: pytest.CaptureFixture[str]) -> None:
    os.mkfifo(directory / "fifo")
    assert run(["backup", str(directory / "fifo"), "--force"]) == 2
    assert "is not a file" in capsys.readouterr().err
    assert run(["backup", "", "--force"]) == 2
    assert "the path is empty" in capsys.readouterr().err
    assert file_names(directory) == ["fifo"]
    assert not (directory / "fifo").is_file()


@pytest.mark.parametrize("before", [None, b"an older one"])
@pytest.mark.parametrize(
    ("error", "code"),
    [(Refused("gone", code="revision_compacted"), 1), (OSError(errno.ENOSPC, "full"), 1), (KeyboardInterrupt(), 130)],
)
def test_failed_backup_leaves_directory_unchanged(
    directory: Path, monkeypatch: pytest.MonkeyPatch, error: BaseException, code: int, before: bytes | None
) -> None:
    async def failing_back_up(_client: object, file: BinaryIO, *_: object, **__: object) -> BackupResult:
        file.write(b"something")
        raise error

    monkeypatch.setattr(client_backup, "back_up", failing_back_up)
    if before is not None:
        (directory / "file").write_bytes(before)
    assert run(["backup", str(directory / "file"), "--force"]) == code
    if before is None:
        assert file_names(directory) == []
    else:
        assert file_names(directory) == ["file"]
        assert (directory / "file").read_bytes() == before


def test_error_names_partial_file_that_could_not_be_removed(
    directory: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def raise_eio(*_: object, **_options: object) -> None:
        raise OSError(errno.EIO, "the disk is broken")

    monkeypatch.setattr(os, "fsync", raise_eio)
    monkeypatch.setattr(os, "remove", raise_eio)
    assert run(["backup", str(directory / "file")]) == 1
    (part,) = file_names(directory)
    stderr = capsys.readouterr().err
    assert f"{part} is incomplete and could not be removed" in stderr
    assert "cannot write" in stderr


def test_directory_sync_failure_is_reported_unless_unsupported(
    directory: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def failing_sync(code: int) -> Any:
        def fail(*_: object) -> None:
            raise OSError(code, "no sync of this directory")

        return fail

    monkeypatch.setattr(SystemFiles, "sync_dir", failing_sync(errno.EIO))
    assert run(["backup", str(directory / "file")]) == 1
    assert "is complete, but its directory could not be synced" in capsys.readouterr().err
    monkeypatch.setattr(SystemFiles, "sync_dir", failing_sync(errno.EINVAL))
    assert run(["backup", str(directory / "other")]) == 0


def test_concurrent_backups_to_one_path_do_not_corrupt_it(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def back_up_concurrently(client: object, file: BinaryIO, *_: object, **__: object) -> BackupResult:
        with monkeypatch.context() as inner:
            inner.setattr(client_backup, "back_up", write_empty_backup)
            await asyncio.to_thread(run, ["backup", str(directory / "file")])
        contents.append((directory / "file").read_bytes())
        return await write_empty_backup(client, file)

    contents: list[bytes] = []
    monkeypatch.setattr(client_backup, "back_up", back_up_concurrently)
    assert run(["backup", str(directory / "file")]) == 0
    assert file_names(directory) == ["file"]
    assert (directory / "file").read_bytes() == contents[0]


def test_restore_warns_if_log_time_is_in_the_future(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Log time resumes from the backup's time, and leases expire by log time."""
    for number, ahead_ms in enumerate((-3600_000, 3600_000)):
        with open(tmp_path / "file", "wb") as file:
            writer = BackupWriter(file)
            writer.write_header(Header(FORMAT, "c", 1, time.time_ns() // 1_000_000 + ahead_ms, ""))
            writer.write_leases(())
            writer.finish()
        assert run(["restore", str(tmp_path / "file"), "--name", "n1", "--data-dir", str(tmp_path / f"{number}")]) == 0
        assert ("Leases last 1 % longer" in capsys.readouterr().err) is (ahead_ms > 0)


@pytest.mark.parametrize("arguments", [["restore", "FILE", "--name", "n1", "--data-dir", "NEW"], ["inspect", "DIR"]])
def test_disk_failure_is_reported_without_traceback(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], arguments: list[str]
) -> None:
    def raise_enospc(*_: object, **__: object) -> None:
        raise StorageFailed(errno.ENOSPC, "writing failed: no space left")

    for name in ("restore", "inspect"):
        monkeypatch.setattr(f"kvstore.server.offline.{name}", raise_enospc)
    (tmp_path / "file").write_bytes(b"")
    paths = {"FILE": str(tmp_path / "file"), "NEW": str(tmp_path / "new"), "DIR": str(tmp_path)}
    assert run([paths.get(argument, argument) for argument in arguments]) == 1
    stderr = capsys.readouterr().err
    assert "no space left" in stderr
    assert "Traceback" not in stderr


def test_help_explains_exit_codes(capsys: pytest.CaptureFixture[str]) -> None:
    for subcommand in (command.backup, command.restore, command.verify, command.inspect, command.recover):
        assert run([str(subcommand.name), "--help"]) == 0
        stdout = capsys.readouterr().out
        assert "Exit code 0:" in stdout, subcommand.name
        assert any(isinstance(option, click.Option) and "--output" in option.opts for option in subcommand.params)


def test_restore_reads_cluster_token_from_option_or_environment(
    directory: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    file = str(directory / "file")
    assert run(["backup", file]) == 0
    capsys.readouterr()

    def cluster_id(data_dir: str, *options: str) -> str:
        assert (
            run(["restore", file, "--name", "n1", "--data-dir", str(directory / data_dir), "-o", "json", *options]) == 0
        )
        return str(json.loads((directory / data_dir / "META").read_bytes())["cluster_id"])

    monkeypatch.delenv("KVSTORE_CLUSTER_TOKEN", raising=False)
    without_token = cluster_id("a")
    with_token = cluster_id("b", "--cluster-token", "t")
    monkeypatch.setenv("KVSTORE_CLUSTER_TOKEN", "t")
    assert cluster_id("c") == with_token != without_token


def test_store_restored_without_a_name_opens_as_embedded(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file = str(tmp_path / "file")
    with kvstore.open_embedded(tmp_path / "old") as kv:
        kv.put(b"a", b"b")
        kv.backup(file)
    assert run(["restore", file, "--data-dir", str(tmp_path / "new")]) == 0
    with kvstore.open_embedded(tmp_path / "new") as kv:
        record = kv.get(b"a")
        assert record is not None
        assert record.value == b"b"
    assert run(["restore", file, "--data-dir", str(tmp_path / "node"), "--name", "n1"]) == 0
    with pytest.raises(StartupError, match="without --name") as caught, kvstore.open_embedded(tmp_path / "node"):
        pass
    assert caught.value.code == "data_dir_mismatch"
    assert run(["restore", file, "--data-dir", str(tmp_path / "none"), "--peers", "n1=127.0.0.1:7411"]) == 2
    assert "--name" in capsys.readouterr().err
    assert not (tmp_path / "none").exists()


@pytest.mark.parametrize("user_input", [b"", b"\n", b"n2\n", b"\xff\n"])
def test_unconfirmed_recovery_changes_nothing(
    directory: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], user_input: bytes
) -> None:
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(user_input)))
    assert run(["recover", str(directory), "--name", "n1"]) == 1
    assert "not confirmed, so nothing was changed" in capsys.readouterr().err


def test_confirmed_recovery_proceeds(
    directory: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(b"n1\r\n")))
    assert run(["recover", str(directory), "--name", "n1"]) == 5
    assert "no node data" in capsys.readouterr().err
