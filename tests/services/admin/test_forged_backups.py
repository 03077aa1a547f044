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
from bench.rig.patience import PATIENCE_S
from kvstore.backup.take import back_up_to_file
from kvstore.cli.main import run
from services.admin.own_shop import backup
from services.admin.own_shop.archive import ERASURES, Generation, Keys, ensure_keys, list_archives
from services.admin.own_shop.layout import KEYS_FILE, SETTINGS, replaced_directories
from services.shared.store.ids import now_ms
from tests.services.admin.backup_machine import Machine, machine, write_manifest
from tests.support.forgery import Forger

__all__ = ["machine"]


async def test_forged_step_appended_to_backup_is_rejected(machine: Machine, capfd: pytest.CaptureFixture[str]) -> None:
    async with machine.run():
        await machine.wait_for_backup()
    Forger(machine.generation / "store").append_admin()
    machine.restore(code=1)
    assert "backup_unauthenticated" in capfd.readouterr().err
    assert replaced_directories(machine.shop_dir) == []
    with pytest.raises(kvstore.StartupError, match="backup_unauthenticated"):
        await machine.backup.check(machine.generation)


async def test_signing_shop_refuses_allow_unauthenticated(
    machine: Machine, store: kvstore.Client, capfd: pytest.CaptureFixture[str]
) -> None:
    async with machine.run():
        await machine.wait_for_backup()
    forged = max(machine.generation.glob("store/*.base"))
    await back_up_to_file(store, forged, overwrite=True, progress=lambda *_: None)  # the attacker's own store
    options = ("--from", str(forged), "--allow-unauthenticated", "--allow-older-files")
    on_new_machine = (*options, "--directory", str(machine.path / "new"))
    assert "signs its backups" in machine.restore(*options, code=1)

    owners_copy = machine.path / KEYS_FILE
    for command in (["backup", "--check"], ["restore", "--data-dir", str(machine.path / "restored")]):
        assert run([*command, str(forged), "--identity", str(owners_copy), "--allow-unauthenticated"]) == 1
        assert "its backups are signed" in capfd.readouterr().err

    # Keys from 3.1.0 have no mark, but the archive has a timestamp.
    owners_copy.write_text(owners_copy.read_text().replace("# signed-backups-only\n", ""))
    assert "signs its backups" in machine.restore(*on_new_machine, code=1)

    # The attacker replays an archive from 2.0.0, but the upgrade has marked the keys on the machine.
    shutil.copy(owners_copy, machine.shop_dir)
    ensure_keys(machine.shop_dir)
    old_archive = machine.keys.pack(machine.shop_dir, [machine.shop_dir / SETTINGS])
    list_archives(machine.generation)[0].write_bytes(old_archive)
    assert "signs its backups" in machine.restore(*options, code=1)
    assert replaced_directories(machine.shop_dir) == []

    # With neither, it is indistinguishable from a shop of 2.0.0, which must stay restorable.
    assert "Restored" in machine.restore(*on_new_machine)


@pytest.mark.slow
async def test_only_the_newest_archive_is_restored(machine: Machine) -> None:
    async with machine.run():
        await machine.wait_for_backup()
        older_archive = list_archives(machine.generation)[0].read_bytes()
        machine.write(ERASURES, "first\nlater\n")
        await machine.wait_for_backup()
    planted_archive = machine.generation / "files-2999-01-01.zip.age"
    planted_archive.write_bytes(older_archive)
    assert "is not the newest archive" in machine.restore(code=1)
    with pytest.raises(kvstore.StartupError, match="missing or out of date"):
        await machine.backup.check(machine.generation)
    planted_archive.write_bytes(
        machine.keys.pack(machine.shop_dir, [machine.shop_dir / SETTINGS], now_ms() - 2 * 86_400_000)
    )
    base = str(max(machine.generation.glob("store/*.base")))
    assert "is not the newest archive" in machine.restore("--from", base, code=1)
    assert "their files were saved at 2" in machine.restore("--allow-older-files")

    planted_archive.write_bytes(pyrage.encrypt(b"", [pyrage.x25519.Recipient.from_str(machine.keys.recipient)]))
    assert "is damaged" in machine.restore("--allow-older-files", "--allow-unauthenticated", code=1)


def test_generation_from_earlier_release_is_not_reused(machine: Machine) -> None:
    location_hash = hashlib.sha256(bytes(backup._mount_point(machine.disk)) + bytes(machine.disk)).hexdigest()[:8]
    (old := machine.disk / machine.keys.shop / f"cluster-{location_hash}").mkdir(parents=True)
    assert machine.backup.generation("cluster").stem != old.stem


@pytest.mark.parametrize("link_location", ["..", ".", "store"])
async def test_nothing_is_written_through_a_linked_directory(
    machine: Machine, store: kvstore.Client, link_location: str
) -> None:
    generation = machine.backup.generation("cluster")
    (link := (generation / link_location).resolve()).parent.mkdir(parents=True, exist_ok=True)
    (home := machine.path / "home").mkdir()
    link.symlink_to(home)
    with pytest.raises(kvstore.StartupError, match="is a link"):
        await asyncio.wait_for(machine.backup._follow(store, generation), PATIENCE_S)
    assert not any(home.iterdir())


def test_archive_is_not_written_through_a_newly_planted_link(machine: Machine) -> None:
    (victim := machine.path / "victim").mkdir()
    generation = machine.backup.generation("cluster")
    generation.parent.symlink_to(victim)
    assert "link or a special file" in machine.backup.save_files(generation)
    assert not any(victim.iterdir())


def test_expiry_does_not_delete_through_a_newly_planted_link(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    write_manifest(generation := machine.backup.generation("cluster"), days_ago=8)
    (victim := machine.path / "home/old-0123abcd").mkdir(parents=True)
    (victim.parent / generation.name).mkdir()
    os.utime(victim, (0, 0))

    def replace_with_link(_: Path) -> bool:
        shutil.rmtree(generation.parent)
        generation.parent.symlink_to(victim.parent)
        return True

    monkeypatch.setattr(backup, "_covers_retention_period", replace_with_link)
    with pytest.raises(OSError, match="is a link"):
        machine.backup.expire(generation)
    assert victim.exists()


@pytest.mark.parametrize("name", ["files-2030-01-01.zip.age", "store/MANIFEST"])
def test_oversized_file_and_named_pipe_are_rejected(machine: Machine, name: str) -> None:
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
async def test_malformed_manifest_starts_a_new_generation(machine: Machine, store: kvstore.Client, body: bytes) -> None:
    write_manifest(generation := machine.backup.generation("cluster"), days_ago=1)
    (generation / "store/MANIFEST").write_bytes(hashlib.sha256(body).hexdigest().encode() + b"\n" + body)
    assert "is missing or damaged" in machine.restore(code=1)
    with pytest.raises(kvstore.StartupError, match="backup_damaged"):
        await machine.backup._follow(store, generation)
    assert machine.backup.generation("cluster") == generation.with_suffix(".1")


@pytest.mark.parametrize("is_marked", [True, False])
def test_keys_file_may_have_a_byte_order_mark(tmp_path: Path, is_marked: bool) -> None:
    path = tmp_path / KEYS_FILE
    ensure_keys(tmp_path)
    keys = Keys(path)
    mark, _comment, *key_lines = path.read_text().splitlines()
    path.write_text("\r\n".join([mark, *key_lines] if is_marked else key_lines), encoding="utf-8-sig")
    assert Keys(path).shop == keys.shop
    assert keys.are_marked_as_signing(path) == is_marked
    ensure_keys(tmp_path)
    assert keys.are_marked_as_signing(path)
