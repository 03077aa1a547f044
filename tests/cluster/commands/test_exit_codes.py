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
from bench.rig.cluster import Cluster
from bench.rig.environment import ROOT
from bench.rig.patience import PATIENCE_S
from kvstore.cli.main import run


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
    result = subprocess.run(
        ["bash", "-c", command], cwd=directory, env=environment, stdout=stdout, stderr=subprocess.PIPE, text=True
    )
    assert "Traceback" not in result.stderr
    return result


@pytest.fixture
def broken_pipe() -> Iterator[int]:
    reader, writer = os.pipe()
    os.close(reader)
    yield writer
    os.close(writer)


@pytest.mark.parametrize("is_encrypted", [False, True])
def test_backup_can_be_piped_to_restore(endpoints: str, tmp_path: Path, is_encrypted: bool) -> None:
    with kvstore.connect_sync(endpoints, timeout_s=PATIENCE_S) as kv:
        kv.put(b"large", value := os.urandom(300_000))
    identity = pyrage.x25519.Identity.generate()
    (tmp_path / "key").touch(0o600)
    (tmp_path / "key").write_text(str(identity))
    backup_args, restore_args = (
        ("--write-key $(kvstore backup --print-write-key key)", "--identity key") if is_encrypted else ("", "")
    )
    line = (
        f"kvstore backup - {backup_args} --timeout 120 | gzip | gunzip | kvstore restore - --data-dir d {restore_args}"
    )
    result = shell(line, endpoints, tmp_path)
    assert result.returncode == 0, result.stderr
    assert sorted(os.listdir(tmp_path)) == ["d", "key"]
    with kvstore.open_embedded_sync(tmp_path / "d", timeout_s=PATIENCE_S) as kv:
        assert [record.value for record in kv.range(b"large").records] == [value]


def test_backup_to_unwritable_stdout_fails(endpoints: str, tmp_path: Path, broken_pipe: int) -> None:
    for result in (
        shell("kvstore backup - --timeout 120", endpoints, tmp_path, broken_pipe),
        shell("kvstore backup - --timeout 120 > /dev/full", endpoints, tmp_path),
    ):
        assert (result.returncode, "cannot write standard output" in result.stderr) == (1, True)


@pytest.mark.parametrize(("line", "code"), [("backup -", 1), ("get large", 7)])
def test_partial_output_is_a_failure(endpoints: str, tmp_path: Path, line: str, code: int) -> None:
    """With PYTHONUNBUFFERED, which many containers set, Python silently drops the remainder of a short write."""
    with kvstore.connect_sync(endpoints, timeout_s=PATIENCE_S) as kv:
        kv.put(b"large", os.urandom(300_000))
    reader, writer = os.pipe()
    with open(reader, "rb"), open(writer, "wb"):
        os.set_blocking(writer, False)
        assert shell(f"PYTHONUNBUFFERED=1 kvstore {line} --timeout 120", endpoints, tmp_path, writer).returncode == code


@pytest.mark.parametrize("output", ["> /dev/full", ">&-"])
def test_write_with_lost_output_is_not_reported_as_rejected(endpoints: str, tmp_path: Path, output: str) -> None:
    assert shell(f"kvstore add {tmp_path} 1 --timeout 120 {output}", endpoints, tmp_path).returncode == 7
    with kvstore.connect_sync(endpoints, timeout_s=PATIENCE_S) as kv:
        assert kv.add(bytes(tmp_path), 0).value == 1


@pytest.mark.parametrize(
    ("line", "code"), [("get nothing -o json", 6), ("access add anybody --admin; kvstore access add ops", 7)]
)
def test_broken_pipe_does_not_hide_failure(
    endpoints: str, tmp_path: Path, broken_pipe: int, line: str, code: int
) -> None:
    assert shell(f"kvstore {line} --timeout 120", endpoints, tmp_path, broken_pipe).returncode == code


def test_dash_is_rejected_as_data_directory(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["dev", "--data-dir", "-"]) == 2
    assert "use ./-" in capsys.readouterr().err
