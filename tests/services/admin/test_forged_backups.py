"""Attacks on a single-machine shop by someone with write access to its backups."""

from __future__ import annotations

import asyncio
import hashlib
import os
import shutil
from pathlib import Path

import pyrage
import pytest

import kvstore
from services.admin.own_shop import backup
from services.admin.own_shop.archive import ERASURES, Generation, list_archives
from services.admin.own_shop.layout import SETTINGS, replaced_directories
from services.shared.store.ids import now_ms
from tests.services.admin.test_backups import Machine, machine, write_manifest
from tests.support.forgery import Forger
from tests.support.patience import PATIENCE_S

__all__ = ["machine"]


async def test_an_appended_step_is_refused(machine: Machine, capfd: pytest.CaptureFixture[str]) -> None:
    async with machine.run():
        await machine.saved()
    Forger(machine.generation / "store").append_admin()
    machine.restore(code=1)
    assert "backup_unauthenticated" in capfd.readouterr().err
    assert replaced_directories(machine.folder) == []
    with pytest.raises(kvstore.StartupError, match="backup_unauthenticated"):
        await machine.backup.check(machine.generation)


@pytest.mark.slow
async def test_only_the_newest_archive_is_restored(machine: Machine) -> None:
    async with machine.run():
        await machine.saved()
        older = list_archives(machine.generation)[0].read_bytes()
        machine.write(ERASURES, "first\nlater\n")
        await machine.saved()
    planted = machine.generation / "files-2999-01-01.zip.age"
    planted.write_bytes(older)
    assert "is not the newest archive" in machine.restore(code=1)
    with pytest.raises(kvstore.StartupError, match="missing or old"):
        await machine.backup.check(machine.generation)
    planted.write_bytes(machine.keys.pack(machine.folder, [machine.folder / SETTINGS], now_ms() - 2 * 86_400_000))
    base = str(max(machine.generation.glob("store/*.base")))
    assert "is not the newest archive" in machine.restore("--from", base, code=1)
    assert "their files were saved at 2" in machine.restore("--allow-older-files")

    planted.write_bytes(pyrage.encrypt(b"", [pyrage.x25519.Recipient.from_str(machine.keys.recipient)]))
    assert "is damaged" in machine.restore("--allow-older-files", "--allow-unauthenticated", code=1)


def test_the_generation_of_an_earlier_release_is_not_continued(machine: Machine) -> None:
    place = hashlib.sha256(bytes(backup._mount_point(machine.disk)) + bytes(machine.disk)).hexdigest()[:8]
    (old := machine.disk / machine.keys.shop / f"cluster-{place}").mkdir(parents=True)
    assert machine.backup.generation("cluster").stem != old.stem


@pytest.mark.parametrize("linked", ["..", ".", "store"])
async def test_nothing_is_written_through_a_linked_directory(
    machine: Machine, store: kvstore.Client, linked: str
) -> None:
    generation = machine.backup.generation("cluster")
    (link := (generation / linked).resolve()).parent.mkdir(parents=True, exist_ok=True)
    (home := machine.path / "home").mkdir()
    link.symlink_to(home)
    with pytest.raises(kvstore.StartupError, match="is a link"):
        await asyncio.wait_for(machine.backup._follow(store, generation), PATIENCE_S)
    assert not any(home.iterdir())


def test_no_archive_is_written_through_a_link_that_is_planted_meanwhile(machine: Machine) -> None:
    (victim := machine.path / "victim").mkdir()
    generation = machine.backup.generation("cluster")
    generation.parent.symlink_to(victim)
    assert "link or a special file" in machine.backup.save_files(generation)
    assert not any(victim.iterdir())


def test_nothing_expires_through_a_link_that_is_planted_meanwhile(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_manifest(generation := machine.backup.generation("cluster"), days_ago=8)
    (victim := machine.path / "home/old-0123abcd").mkdir(parents=True)
    (victim.parent / generation.name).mkdir()
    os.utime(victim, (0, 0))

    def plant(_: Path) -> bool:
        shutil.rmtree(generation.parent)
        generation.parent.symlink_to(victim.parent)
        return True

    monkeypatch.setattr(backup, "_covers_retention_period", plant)
    with pytest.raises(OSError, match="is a link"):
        machine.backup.expire(generation)
    assert victim.exists()


@pytest.mark.parametrize("name", ["files-2030-01-01.zip.age", "store/MANIFEST"])
def test_neither_a_huge_file_nor_a_named_pipe_is_read(machine: Machine, name: str) -> None:
    write_manifest(generation := machine.backup.generation("cluster"), days_ago=1)
    assert machine.backup.save_files(generation) == ""
    with (path := generation / name).open("wb") as file:
        file.truncate(201 * 2**20)
    assert "too large" in machine.restore(code=1)
    path.unlink()
    os.mkfifo(path)
    with pytest.raises(kvstore.StartupError, match="backup_damaged"):
        Generation.read(generation) if path.name == "MANIFEST" else machine.keys.unpack(path)


@pytest.mark.parametrize(
    "body",
    [b"{}", b"no JSON", b'{"a":' + b"[" * 100_000, b'{"chains":[{"time_ms":%d,"bases":[{"time_ms":1}]}]}' % 2**62],
    ids=["empty", "text", "deep", "no date"],
)
async def test_a_malformed_manifest_is_replaced(machine: Machine, store: kvstore.Client, body: bytes) -> None:
    write_manifest(generation := machine.backup.generation("cluster"), days_ago=1)
    (generation / "store/MANIFEST").write_bytes(hashlib.sha256(body).hexdigest().encode() + b"\n" + body)
    assert "is missing or damaged" in machine.restore(code=1)
    with pytest.raises(kvstore.StartupError, match="backup_damaged"):
        await machine.backup._follow(store, generation)
    assert machine.backup.generation("cluster") == generation.with_suffix(".1")
