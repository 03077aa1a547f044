"""A shop on one machine, and somebody who can write to its backups."""

from __future__ import annotations

import hashlib

import pyrage
import pytest

import kvstore
from services.admin.own_shop import backup
from services.admin.own_shop.archive import ERASURES, archives_in
from services.admin.own_shop.folder import SETTINGS, set_aside
from services.shared.store.ids import now_ms
from tests.services.admin.test_backups import Machine, machine
from tests.support.forgery import Forger

__all__ = ["machine"]


async def test_an_appended_step_is_refused(machine: Machine, capfd: pytest.CaptureFixture[str]) -> None:
    async with machine.run():
        await machine.saved()
    Forger(machine.generation / "store").append_admin()
    machine.restore(code=1)
    assert "backup_unauthenticated" in capfd.readouterr().err
    assert set_aside(machine.folder) == []
    with pytest.raises(kvstore.StartupError, match="backup_unauthenticated"):
        await machine.backup.check(machine.generation)


async def test_only_the_newest_archive_is_restored(machine: Machine) -> None:
    async with machine.run():
        await machine.saved()
        older = archives_in(machine.generation)[0].read_bytes()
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
