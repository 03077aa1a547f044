from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

import kvstore
from kvstore import Client
from kvstore.unstable import BackupResult
from tests.kvstore.backup.sites import restore_file


def test_blocking_client_backs_up_a_running_store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    reports: list[tuple[int, int]] = []
    with kvstore.open_embedded("data") as kv:
        kv.txn(success=[kvstore.Put(b"%d" % number, b"x") for number in range(10)])
        result = kv.backup("file", progress=lambda done, total: reports.append((done, total)))
        assert isinstance(result, BackupResult)
        assert (result.revision, result.records, result.leases) == (1, 10, 0)
        assert result.size_bytes == (tmp_path / "file").stat().st_size
        kv.put(b"later", b"")
    done, total = reports[-1]
    assert done == total > 0
    with kvstore.open_embedded(restore_file(tmp_path / "file", tmp_path / "restored")) as kv:
        assert kv.range(prefix=b"", count_only=True).count == 10


async def test_file_is_overwritten_only_on_request_and_once_complete(tmp_path: Path) -> None:
    file = tmp_path / "file"
    file.write_bytes(b"an older one")
    async with kvstore.open_embedded(tmp_path / "data") as kv:
        await kv.put(b"a", b"")
        with pytest.raises(FileExistsError, match="overwrite=True"):
            await kv.backup(file)
        task = asyncio.ensure_future(kv.backup(file, overwrite=True))
        await asyncio.sleep(0)
        task.cancel()
        await asyncio.wait([task])
        assert file.read_bytes() == b"an older one"
        await kv.backup(file, overwrite=True)
        await _assert_backup_matches(kv, file, tmp_path)
        with pytest.raises(OSError, match="No such file"):
            await kv.backup(tmp_path / "nowhere" / "file")
    assert sorted(path.name for path in tmp_path.iterdir()) == ["data", "file", "restored"]


async def _assert_backup_matches(kv: Client, file: Path, directory: Path) -> None:
    async with kvstore.open_embedded(restore_file(file, directory / "restored")) as other:
        assert [record async for record in kv.scan(prefix=b"")] == [record async for record in other.scan(prefix=b"")]
