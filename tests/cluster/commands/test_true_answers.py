"""A command's exit code reflects its outcome even when its output cannot be written."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pyrage
import pytest

import kvstore
from kvstore.cli.main import run
from tests.support.patience import PATIENCE_S
from tests.support.rig.cluster import ROOT, Cluster


@pytest.fixture(scope="module")
def endpoints(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    cluster = Cluster(tmp_path_factory.mktemp("cluster"), 1)
    asyncio.run(cluster.__aenter__())
    yield cluster.endpoints
    cluster.kill_all()


def shell(
    line: str, endpoints: str, directory: Path, stdout: int = subprocess.PIPE
) -> subprocess.CompletedProcess[str]:
    command = f'kvstore() {{ "{sys.executable}" -m kvstore.cli.main "$@"; }}; set -o pipefail; {line}'
    environment = {**os.environ, "KVSTORE_URL": endpoints, "PYTHONPATH": str(ROOT)}
    ended = subprocess.run(
        ["bash", "-c", command], cwd=directory, env=environment, stdout=stdout, stderr=subprocess.PIPE, text=True
    )
    assert "Traceback" not in ended.stderr
    return ended


@pytest.fixture
def unread() -> Iterator[int]:
    """Yield the write end of a pipe whose read end is closed."""
    reader, writer = os.pipe()
    os.close(reader)
    yield writer
    os.close(writer)


@pytest.mark.parametrize("is_encrypted", [False, True])
def test_a_backup_goes_through_a_pipe(endpoints: str, tmp_path: Path, is_encrypted: bool) -> None:
    with kvstore.connect_sync(endpoints, timeout_s=PATIENCE_S) as kv:
        kv.put(b"large", value := os.urandom(300_000))
    identity = pyrage.x25519.Identity.generate()
    (tmp_path / "key").touch(0o600)
    (tmp_path / "key").write_text(str(identity))
    write, read = (
        ("--write-key $(kvstore backup --print-write-key key)", "--identity key") if is_encrypted else ("", "")
    )
    line = f"kvstore backup - {write} --timeout 120 | gzip | gunzip | kvstore restore - --data-dir d {read}"
    ended = shell(line, endpoints, tmp_path)
    assert ended.returncode == 0, ended.stderr
    assert sorted(os.listdir(tmp_path)) == ["d", "key"]
    with kvstore.open_embedded_sync(tmp_path / "d", timeout_s=PATIENCE_S) as kv:
        assert [record.value for record in kv.range(b"large").records] == [value]


def test_a_backup_that_nobody_has_got_fails(endpoints: str, tmp_path: Path, unread: int) -> None:
    for ended in (
        shell("kvstore backup - --timeout 120", endpoints, tmp_path, unread),
        shell("kvstore backup - --timeout 120 > /dev/full", endpoints, tmp_path),
    ):
        assert (ended.returncode, "cannot write standard output" in ended.stderr) == (1, True)


@pytest.mark.parametrize(("line", "code"), [("backup -", 1), ("get large", 7)])
def test_output_that_is_written_in_part_is_a_failure(endpoints: str, tmp_path: Path, line: str, code: int) -> None:
    """With PYTHONUNBUFFERED, which many containers set, Python silently drops the remainder of a short write."""
    with kvstore.connect_sync(endpoints, timeout_s=PATIENCE_S) as kv:
        kv.put(b"large", os.urandom(300_000))
    reader, writer = os.pipe()
    with open(reader, "rb"), open(writer, "wb"):
        os.set_blocking(writer, False)
        assert shell(f"PYTHONUNBUFFERED=1 kvstore {line} --timeout 120", endpoints, tmp_path, writer).returncode == code


@pytest.mark.parametrize("output", ["> /dev/full", ">&-"])
def test_a_change_whose_output_is_lost_is_not_reported_as_refused(endpoints: str, tmp_path: Path, output: str) -> None:
    assert shell(f"kvstore add {tmp_path} 1 --timeout 120 {output}", endpoints, tmp_path).returncode == 7
    with kvstore.connect_sync(endpoints, timeout_s=PATIENCE_S) as kv:
        assert kv.add(bytes(tmp_path), 0).value == 1


@pytest.mark.parametrize(
    ("line", "code"), [("get nothing -o json", 6), ("access add anybody --admin; kvstore access add ops", 7)]
)
def test_a_reader_that_has_left_hides_no_failure(
    endpoints: str, tmp_path: Path, unread: int, line: str, code: int
) -> None:
    assert shell(f"kvstore {line} --timeout 120", endpoints, tmp_path, unread).returncode == code


def test_a_dash_is_not_taken_for_the_name_of_a_file(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["dev", "--data-dir", "-"]) == 2
    assert "write ./-" in capsys.readouterr().err
