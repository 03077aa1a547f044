"""Backups of a single-machine shop: the backup process, restores and alerts."""

from __future__ import annotations

import asyncio
import io
import os
import re
import shutil
import sys
from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path
from unittest.mock import AsyncMock, Mock, patch
from zipfile import ZipFile

import aiohttp
import pyrage
import pytest
from click.testing import CliRunner

import kvstore
from bench.rig.environment import ROOT
from bench.rig.patience import PATIENCE_S, until
from kvstore.backup.directory import DirectoryWriter
from kvstore.backup.encryption import Identity
from services.admin.own_shop import backup, restore, server
from services.admin.own_shop.archive import (
    ERASURES,
    MASTER_KEYS,
    ensure_keys,
    files_to_save,
    is_restorable,
    list_archives,
)
from services.admin.own_shop.layout import (
    KEYS_FILE,
    SETTINGS,
    TRIAL_MARKER,
    local_backups,
    lock_shop,
    read_settings,
    replaced_directories,
)
from services.admin.own_shop.start import _build_commands, load_settings, main
from services.admin.permissions import SHOP_BACKUP
from services.contracts.shop import AlertKind
from services.orders.records import backups
from services.orders.records.alerts import recent_alerts
from services.orders.records.backups import BACKUP_KEY, StoredBackup, read_backup, watch_backups
from services.orders.records.settings import alert_key
from services.shared.events.sending import ALL_NETWORKS, is_internal_address_error, webhook_session
from services.shared.store.ids import now_ms
from services.shared.store.records import encode
from tests.services.admin.backup_machine import (
    FIRST_KEY,
    ROTATED_KEY,
    Machine,
    machine,
    run_in_background,
    write_manifest,
)
from tests.services.clocks import DAY_S, YEAR_S, clock_ahead
from tests.services.full_store import QUOTA_BYTES, fill_store
from tests.support.shop import programs
from tests.support.stores import embedded_store

__all__ = ["machine"]


async def test_shop_can_be_restored_twice_with_its_original_keys(machine: Machine) -> None:
    shop_dir = machine.shop_dir
    async with machine.run() as store:
        await store.put("order", "good")
        timestamp = await machine.wait_for_backup()
        await store.put("order", "a mistake")
        machine.write(ERASURES, "first\nlater\n")
        machine.write("overlay/static/a.css", "a colour")
        await machine.wait_for_backup()
    first_generation = machine.generation
    machine.write(ERASURES, "never saved\n")

    (other_shop_dir := machine.path / "other").mkdir()
    ensure_keys(other_shop_dir)
    assert "has no backups for the keys" in machine.restore("--keys", str(other_shop_dir / KEYS_FILE), code=1)
    assert "is not a backup-keys file" in machine.restore("--keys", str(shop_dir / SETTINGS), code=1)
    assert "nothing was changed" in machine.restore("--at", "2001-01-01T00:00:00Z", code=1)
    with lock_shop(shop_dir):
        assert "stop it" in machine.restore(code=1)
    assert replaced_directories(shop_dir) == []

    machine.write("../shop.restoring/data/n1/half", "of a restore that was killed")
    machine.restore("--at", timestamp)
    assert len(replaced_directories(shop_dir)) == 1
    async with machine.run() as store:
        assert [record.text for record in (await store.range("order")).records] == ["good"]
        machine.write(MASTER_KEYS[0], f"{ROTATED_KEY}\n")
        timestamp = await machine.wait_for_backup()

    for directory in (shop_dir, *replaced_directories(shop_dir)):
        shutil.rmtree(directory)
    assert machine.restore().partition(" state at ")[2][:19] >= timestamp[:19]
    assert (shop_dir / ERASURES).read_text() == "first\nlater\nnever saved\n"
    assert (shop_dir / MASTER_KEYS[0]).read_text() == f"{ROTATED_KEY}\n{FIRST_KEY}\n"
    assert (shop_dir / "overlay/static/a.css").read_text() == "a colour"
    assert read_settings(shop_dir / SETTINGS) == {"BACKUP_DIRECTORY": str(machine.disk)}

    (base,) = first_generation.glob("store/*.base")
    assert base.read_bytes().startswith(b"age-encryption")
    base.write_bytes(base.read_bytes()[:-1])
    with pytest.raises(kvstore.StartupError, match="base is damaged"):
        await machine.backup.check(first_generation)


@pytest.mark.slow
async def test_intact_part_of_damaged_backup_can_be_restored(
    machine: Machine, capfd: pytest.CaptureFixture[str]
) -> None:
    def restore_from_scratch(*options: str) -> None:
        shutil.rmtree(machine.shop_dir)
        machine.restore(*options)
        assert (machine.shop_dir / "data/n1").exists()

    async with machine.run() as store:
        await machine.wait_for_backup()
        await store.put("order", "the last")
        await machine.wait_for_backup()
    write_keys = Identity(str(machine.shop_dir / KEYS_FILE)).write_keys[:1]
    with closing(DirectoryWriter(str(machine.generation / "store"), write_keys)) as writer:
        writer.start_chain((99, 0), now_ms(), 0)  # simulate a crash before this chain gets a base
        writer.commit()
    restore_from_scratch()

    base, segment = sorted(machine.generation.glob("store/0*"))
    segment.write_bytes(segment.read_bytes()[:-1])
    machine.restore(code=1)
    restore_from_scratch(*re.findall(r"(--revision) (\d+)", capfd.readouterr().err)[0])

    manifest = base.with_name("MANIFEST")
    manifest.write_text(manifest.read_text().replace('"time_ms":', '"time_ms":-'))
    assert "the last .base file" in machine.restore(code=1)
    restore_from_scratch("--from", str(base))
    assert read_settings(machine.shop_dir / SETTINGS) == {"BACKUP_DIRECTORY": str(machine.disk)}


@pytest.mark.slow
async def test_damaged_base_is_replaced_and_trial_restore_is_isolated(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The two scenarios share a test because both need a running node."""
    check = machine.backup.check
    trial = machine.path / "trial"

    async def damage_and_check(generation: Path) -> None:
        if generation.suffix != ".2":  # the first replacement is damaged too
            min(generation.glob("store/*.base")).write_bytes(b"damaged")
        await check(generation)

    monkeypatch.setattr(machine.backup, "check", damage_and_check)
    machine.write("settings.env", "MAIL_URL=smtp://hush PAYMENT_PROVIDERS=stripe ATTACKER_KEY=hush SHOP_LANGUAGE=de")
    machine.write("data/secrets/STRIPE_API_KEY", "hush")
    async with machine.run() as store:
        await until(lambda: is_restorable(machine.generation.with_suffix(".2")))
        assert (await read_backup(store))[0].has_failed
    assert "must not replace the shop" in machine.restore("--trial", code=1)
    machine.restore("--trial", "--directory", str(trial))
    assert read_settings(trial / SETTINGS) == {"SHOP_LANGUAGE": "de"}
    assert sorted(trial.glob("data/secrets/*")) == sorted(trial / name for name in MASTER_KEYS)

    monkeypatch.setattr(server, "SERVER_DIR", machine.path / "srv")
    monkeypatch.setattr(server, "check_ports", lambda *ports: None)
    assert "is a trial" in CliRunner().invoke(server.install, ["--my-shop", str(trial)]).output
    monkeypatch.chdir(trial)
    monkeypatch.setattr(sys, "path", [*sys.path])
    shutil.copy(machine.shop_dir / SETTINGS, trial)
    with patch.dict(os.environ):
        variables = await asyncio.to_thread(load_settings)
        assert variables["MAIL_URL"] == variables["PAYMENT_PROVIDERS"] == ""
        assert not {"worker", "backup"} & set(_build_commands(variables, "", 8000, 7411))
        async with webhook_session(ALL_NETWORKS) as session:
            with pytest.raises(aiohttp.ClientError) as raised:
                await session.post("http://0.0.0.0:1")
        assert is_internal_address_error(raised.value)

    (trial / ERASURES).write_text("only tried\n")
    machine.restore("--directory", str(trial))
    assert (trial / ERASURES).read_text() == "first\n"
    assert not (trial / TRIAL_MARKER).exists()


@pytest.mark.slow
async def test_syntax_error_in_saved_settings_does_not_block_restore(machine: Machine) -> None:
    machine.write("settings.env", "MAIL_URL=hush\nBANK_TRANSFER_INSTRUCTIONS='Ada's Lamps'")
    async with machine.run():
        await machine.wait_for_backup()
    machine.restore("--trial", "--directory", str(trial := machine.path / "trial"))
    assert read_settings(trial / SETTINGS) == {}
    assert "has a syntax error" in machine.restore()
    machine.write("settings.env", (machine.shop_dir / SETTINGS).read_text().replace("Ada's", "Ada"))
    assert read_settings(machine.shop_dir / SETTINGS)["BACKUP_DIRECTORY"] == str(machine.disk)


def test_non_utf8_file_name_is_reported(machine: Machine) -> None:
    machine.write("overlay/static/gr\udcfcn.png", "from an old zip file")
    assert "gr\\xfcn.png' is not UTF-8" in machine.backup.save_files(machine.backup.generation("cluster"))


@pytest.mark.parametrize("leftover_files", [(), ("data/admin", "data/access/admin")])
def test_lost_store_is_not_replaced_by_an_empty_shop(
    machine: Machine, monkeypatch: pytest.MonkeyPatch, leftover_files: tuple[str, ...]
) -> None:
    shutil.rmtree(machine.shop_dir / "data")
    for name in leftover_files:
        machine.write(name, "")
    monkeypatch.setattr(server, "SERVER_DIR", machine.shop_dir)
    for command, option in ((main, "--directory"), (server.install, "--my-shop")):
        result = CliRunner().invoke(command, [option, str(machine.shop_dir), "--email", "not an address"])
        assert "or restore the shop" in result.output


@pytest.mark.parametrize("name", ["SHOP_OVERLAY", "BACKUP_DIRECTORY"])
def test_setting_that_defeats_backups_is_rejected(machine: Machine, monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    machine.write("settings.env", f"{name}=inside")
    monkeypatch.chdir(machine.shop_dir)
    monkeypatch.setattr(sys, "path", [*sys.path])
    with patch.dict(os.environ), pytest.raises(kvstore.StartupError, match=name):
        load_settings()


def test_restore_rejects_backups_inside_the_shop_directory(machine: Machine) -> None:
    assert "move the backups out" in machine.restore("--from", str(machine.shop_dir / "backups"), code=1)


def test_restore_without_keys_explains_how_to_pass_them(machine: Machine) -> None:
    assert "--keys FILE" in machine.restore("--keys", str(machine.path / "missing"), code=1)


def test_server_restore_unsets_backup_dir_inaccessible_to_systemd(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    machine.write("settings.env", "BACKUP_DIRECTORY=/home/ada/copy\nSHOP_URL=https://lamps.example")
    monkeypatch.setattr(server, "SERVER_DIR", machine.shop_dir)
    monkeypatch.setattr(server, "_STATE_DIR", machine.path / "lib")
    monkeypatch.setattr(server, "_run", Mock())
    monkeypatch.setattr(server, "_restore_shop_dir", Mock())
    monkeypatch.setattr(server.install, "callback", Mock())
    result = CliRunner().invoke(server.restore, ["--my-shop", str(machine.shop_dir), "--from", "a", "--keys", "b"])
    assert "stay on the shop's disk" in result.output
    assert (
        server._prompt_for_settings(read_settings(machine.shop_dir / SETTINGS), None, None, is_first_install=False)[
            "BACKUP_DIRECTORY"
        ]
        == ""
    )


@pytest.mark.slow
@pytest.mark.skipif(os.geteuid() != 0 or sys.platform != "linux", reason="needs root on Linux to switch users")
async def test_server_restore_does_not_read_backups_as_root(
    machine: Machine, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    async with machine.run():
        timestamp = await machine.wait_for_backup()
    machine.write("later.py", "")
    for name, value in {
        "SERVER_DIR": machine.shop_dir,
        "_STATE_DIR": machine.path / "lib",
        "_BACKUP_USER": "daemon",
    }.items():
        monkeypatch.setattr(server, name, value)
    monkeypatch.setattr(server, "_run", systemctl := Mock())
    monkeypatch.setattr(server.install, "callback", Mock())
    monkeypatch.setattr(restore, "Keys", None)  # affects only this process, which runs as root
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.chdir(machine.path)
    options = ["--my-shop", "shop", "--keys", str(KEYS_FILE), "--at", timestamp, "--allow-older-files", "--from"]
    assert CliRunner().invoke(server.restore, [*options, "missing"]).exit_code == 1
    assert "has no backups" in capfd.readouterr().err
    assert (systemctl.call_args.args[1], (machine.shop_dir / "later.py").exists()) == ("start", True)
    result = CliRunner().invoke(server.restore, [*options, "disk"])
    assert (result.exit_code, (machine.shop_dir / "later.py").exists()) == (0, False), result.output
    assert {path.owner() for path in (machine.shop_dir, *machine.shop_dir.rglob("*"))} == {"root"}
    assert any((machine.shop_dir / "data/n1").iterdir())

    machine.write("kept.py", "")
    monkeypatch.setattr(restore, "read_shop_file", None)
    result = CliRunner().invoke(server.restore, [*options, "disk", "--keep-current-files"])
    assert (result.exit_code, (machine.shop_dir / "kept.py").exists()) == (0, True), result.output


@pytest.mark.slow
async def test_damaged_manifest_blocks_neither_backup_nor_restore(machine: Machine) -> None:
    async with machine.run():
        await machine.wait_for_backup()
    first_generation = machine.generation
    for path in (first_generation / "store/MANIFEST", *list_archives(first_generation)):
        path.write_bytes(b"damaged")
    (first_generation / "files-2000-01-01.zip.age").mkdir()  # reading it raises OSError, like a bad sector
    async with machine.run():
        await until(lambda: is_restorable(first_generation.with_suffix(".1")))
    machine.write("overlay/style.css", "the newest")
    assert machine.backup.save_files(first_generation.with_suffix(".2")) == ""  # simulate a crash before the first base
    assert machine.restore().count("skipping a damaged file") >= 3
    assert (machine.shop_dir / "overlay/style.css").read_text() == "the newest"


@pytest.mark.slow
async def test_failed_verification_is_still_reported_after_restart(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def reports_failure(store: kvstore.Client) -> bool:
        async with store.watch(BACKUP_KEY) as changes:
            await store.delete(BACKUP_KEY)
            while (record := await store.get(BACKUP_KEY)) is None:
                await asyncio.wait_for(anext(changes), PATIENCE_S)
        return backups.decode_backup(record.value).has_failed

    monkeypatch.setattr(machine.backup, "check", AsyncMock(side_effect=[OSError, None]))
    async with machine.run():
        await until(machine.generation.with_suffix(".1").exists)
    machine.backup = backup.Backup(machine.url, machine.shop_dir, machine.disk)
    async with machine.run() as store:
        assert await reports_failure(store)
        monkeypatch.setattr(backup, "_DAMAGE_REPORT_DURATION_S", 0)
        async with (
            run_in_background(machine.backup._verify_periodically(machine.generation)),
            asyncio.timeout(PATIENCE_S),
        ):
            while await reports_failure(store):
                pass


@pytest.mark.slow
async def test_failed_check_survives_a_restart_without_room_for_a_new_generation(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    statuses: list[StoredBackup] = []
    report_status = backup._report_status

    async def record_status(store: kvstore.Client, status: StoredBackup) -> None:
        await report_status(store, status)
        statuses.append(status)

    monkeypatch.setattr(backup, "_report_status", record_status)
    monkeypatch.setattr(backup, "_GENERATIONS_MAX", 1)
    monkeypatch.setattr(machine.backup, "check", AsyncMock(side_effect=OSError))
    async with machine.run():
        await until(lambda: any(status.has_failed for status in statuses))
    statuses.clear()
    machine.backup = backup.Backup(machine.url, machine.shop_dir, machine.disk)
    async with machine.run():
        await until(lambda: any(not status.has_failed for status in statuses))
    assert statuses[0].has_failed


async def test_replacement_generations_are_capped_on_a_failing_disk(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backup, "is_restorable", lambda _: True)
    monkeypatch.setattr(backup, "_DAMAGE_REPORT_DURATION_S", 0)
    monkeypatch.setattr(backup, "_DAY_S", 0.01)
    monkeypatch.setattr(machine.backup, "expire", lambda _: None)
    monkeypatch.setattr(machine.backup, "check", check := AsyncMock(side_effect=OSError))
    machine.backup.generation("cluster").mkdir(parents=True)
    for _ in range(3):
        with pytest.raises(OSError):
            await machine.backup._verify_periodically(machine.backup.generation("cluster"))
    async with run_in_background(machine.backup._verify_periodically(machine.backup.generation("cluster"))):
        await until(lambda: check.call_count > 5)
    assert sorted(path.suffix for path in machine.disk.glob("*/*")) == ["", ".1", ".2", ".3"]


@pytest.mark.parametrize("failing_method", ["check", "expire"])
async def test_generation_is_not_replaced_when_that_would_not_help(
    machine: Machine, monkeypatch: pytest.MonkeyPatch, failing_method: str
) -> None:
    """In the "check" case there is no room for a new base. In the "expire" case nothing is damaged."""
    write_manifest(generation := machine.backup.generation("cluster"), days_ago=1)
    assert machine.backup.save_files(generation) == ""
    (generation / "store/1.base").write_bytes(b"a base")
    monkeypatch.setattr(shutil, "disk_usage", lambda _: Mock(free=5 if failing_method == "check" else 500))
    monkeypatch.setattr(backup, "_DAY_S", 0.01)
    monkeypatch.setattr(machine.backup, "check", check := AsyncMock())
    monkeypatch.setattr(machine.backup, "expire", Mock())
    getattr(machine.backup, failing_method).side_effect = OSError
    async with run_in_background(machine.backup._verify_periodically(generation)):
        await until(lambda: check.call_count > 1 or generation.with_suffix(".1").exists())
    assert machine.backup.generation("cluster") == generation


@pytest.mark.parametrize("has_manifests", [True, False])
def test_damaged_generation_expires_despite_later_failures(machine: Machine, has_manifests: bool) -> None:
    series = [machine.disk / f"cluster-0123abcd{suffix}" for suffix in ("", ".1", ".2")]
    for generation, days_ago in zip(series, (15, 8, 2), strict=True):
        write_manifest(generation, days_ago)
        if not has_manifests and generation != series[-1]:
            base = (generation / "store/MANIFEST").rename(generation / "store/1.base")
            os.utime(base, (0, now_ms() / 1000 - days_ago * 86_400))
    for path in (series[0], series[0] / "store"):
        os.utime(path, (0, now_ms() / 1000 - 8 * 86_400))
    machine.backup.expire(series[-1])
    assert sorted(machine.disk.iterdir()) == series[1:]


def test_restore_fails_while_shop_is_still_running(machine: Machine) -> None:
    write_manifest(generation := machine.backup.generation("cluster"), days_ago=1)
    assert machine.backup.save_files(generation) == ""
    with patch("time.sleep", lambda _: write_manifest(generation, days_ago=0)):
        assert "the shop is still running" in machine.restore(code=1)


@pytest.mark.parametrize("is_in_fstab", [True, False])
async def test_nothing_is_written_while_backup_disk_is_unmounted(
    machine: Machine, store: kvstore.Client, monkeypatch: pytest.MonkeyPatch, is_in_fstab: bool
) -> None:
    monkeypatch.setattr(backup, "_FSTAB", fstab := machine.path / "fstab")
    (machine.path / "my link").symlink_to(machine.disk)
    fstab.write_text(f"#a:/b {machine.path}/my\\040link nfs x-systemd.requires=rpcbind.service\n\n/dev/a / ext4\n")
    backup.require_disk(machine.disk, local_backups(machine.shop_dir))
    if is_in_fstab:
        fstab.write_text(fstab.read_text()[1:])
    else:
        with patch("os.path.ismount", machine.disk.samefile):
            backup.require_disk(machine.disk, local_backups(machine.shop_dir))
    with pytest.raises(kvstore.StartupError, match="no disk is mounted"):
        await asyncio.wait_for(machine.backup._follow(store, machine.backup.generation("cluster")), PATIENCE_S)
    assert not any(machine.disk.iterdir())


def test_future_dated_backups_are_not_treated_as_newest(machine: Machine) -> None:
    old, new = map(machine.backup.generation, ("old", "new"))
    write_manifest(old, days_ago=-1)
    write_manifest(new, days_ago=0)
    assert "dated in the future" in machine.restore(code=1)
    (new / "files-2999-01-01.zip.age").write_bytes(machine.keys.pack(machine.shop_dir, []))
    assert machine.backup.save_files(new) == ""
    assert ERASURES in machine.keys.unpack(list_archives(new)[0])


def test_disk_mounted_late_uses_a_different_generation(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    before_mount = machine.backup.generation("cluster")
    monkeypatch.setattr(os.path, "ismount", machine.disk.samefile)
    assert machine.backup.generation("cluster") != before_mount


def test_only_old_backups_of_this_shop_expire(machine: Machine) -> None:
    shop_backups = machine.disk / machine.keys.shop
    recent, current, old = (shop_backups / f"{name}-0123abcd" for name in ("recent", "current", "old"))
    retained = [recent, current, shop_backups / "photos", machine.disk / "shop-other" / old.name]
    expired = [old, machine.path / "shop-backups" / shop_backups.name / current.name]
    for path in retained + expired:
        (path / "store").mkdir(parents=True)
        for directory in (path, path / "store"):
            os.utime(directory, (0, now_ms() / 1000 - 86_400 * (6.9 if path == recent else 7.1)))
    for day in range(10, 20):
        (current / f"files-2030-01-{day}.zip.age").touch()
    write_manifest(current, days_ago=6.9)
    machine.backup.expire(current)
    assert all(path.exists() for path in expired)
    write_manifest(current, days_ago=7.1)
    machine.backup.expire(current)
    assert [path for path in retained + expired if path.exists()] == retained
    assert list_archives(current)[-1].name == "files-2030-01-12.zip.age"


def test_generation_from_the_future_expires_a_week_after_it_was_replaced(machine: Machine) -> None:
    misdated, current = (machine.disk / machine.keys.shop / name for name in ("a-0123abcd", "a-0123abcd.1"))
    for generation in (misdated, current):
        (generation / "store").mkdir(parents=True)
    write_manifest(misdated, days_ago=14)
    os.utime(misdated, (0, now_ms() / 1000 + YEAR_S))
    for days_ago, is_kept in ((6.9, True), (7.1, False)):
        write_manifest(current, days_ago=days_ago)
        machine.backup.expire(current)
        assert misdated.exists() == is_kept


def test_files_are_archived_daily_after_the_clock_was_ahead(machine: Machine) -> None:
    contents = set()
    for ahead_s in (YEAR_S, 0, DAY_S):
        with clock_ahead(ahead_s):
            assert machine.backup.save_files(machine.disk) == ""
        contents.add(list_archives(machine.disk)[0].read_bytes())
    assert len(contents) == 3


def test_missing_key_is_reported_and_nothing_is_overwritten(machine: Machine) -> None:
    assert machine.backup.save_files(machine.disk) == ""
    (machine.shop_dir / MASTER_KEYS[0]).unlink()
    assert "MASTER_KEY is missing" in machine.backup.save_files(machine.disk)
    assert MASTER_KEYS[0] in machine.keys.unpack(list_archives(machine.disk)[0])
    machine.write("data/backup-cluster-id", "used")
    (machine.shop_dir / KEYS_FILE).unlink()
    with pytest.raises(kvstore.StartupError, match="restore your copy"):
        ensure_keys(machine.shop_dir)


async def test_each_backup_problem_raises_an_alert(store: kvstore.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    async def problems(**state: bool) -> set[AlertKind]:
        await store.put(BACKUP_KEY, encode(StoredBackup(**state)))
        return (await read_backup(store))[1]

    monkeypatch.setattr(backups, "_CHECK_INTERVAL_S", 0.01)
    monkeypatch.setattr(backups, "is_nearly_full", lambda free, total: False)
    assert (await read_backup(store))[1] == set()
    assert await problems() == {AlertKind.BACKUP_FAILED}  # the follower has never reported
    await store.note_backup(1, following=True)
    assert await problems(is_on_same_disk=True) == set()
    assert await problems(is_on_same_disk=True, has_directory=True) == {AlertKind.BACKUP_ON_SAME_DISK}
    assert await problems(has_failed=True) == {AlertKind.BACKUP_FAILED}
    assert await problems(is_disk_full=True) == {AlertKind.DISK_FULL}
    await store.note_backup(1, age_s=121, following=True)
    assert await problems() == {AlertKind.BACKUP_FAILED}
    async with store.watch(alert_key(AlertKind.BACKUP_FAILED)) as alerts, run_in_background(watch_backups(store)):
        await asyncio.wait_for(anext(alerts), PATIENCE_S)
    assert list(await recent_alerts(store)) == [AlertKind.BACKUP_FAILED]


async def test_manual_backup_does_not_hide_the_age_of_the_continuous_one(store: kvstore.Client) -> None:
    await store.put(BACKUP_KEY, encode(StoredBackup()))
    await store.note_backup(1, age_s=3600, following=True)
    await store.note_backup(1)
    assert (await read_backup(store))[0].age_seconds >= 3600


def test_links_in_overlay_are_not_backed_up(tmp_path: Path) -> None:
    (static := tmp_path / "overlay/static").mkdir(parents=True)
    (static / "logo.png").touch()
    (static / "secret").symlink_to(__file__)
    (tmp_path / "key").touch()
    os.link(tmp_path / "key", static / "hard")
    assert files_to_save(tmp_path) == [static / "logo.png"]


def test_file_replaced_by_link_after_listing_is_rejected(machine: Machine) -> None:
    machine.write("overlay/style.css", "")
    files = files_to_save(machine.shop_dir)
    (style := machine.shop_dir / "overlay/style.css").unlink()
    style.symlink_to(machine.shop_dir / MASTER_KEYS[0])
    with pytest.raises(OSError, match="link or a special file"):
        machine.keys.pack(machine.shop_dir, files)


@pytest.mark.parametrize("name", ["../outside/x", "overlay/../../outside/x", "{}/outside/x", "data/n1/x", "a/b.py"])
def test_restore_rejects_unexpected_paths_in_archive(machine: Machine, name: str) -> None:
    write_manifest(generation := machine.backup.generation("cluster"), days_ago=1)
    with ZipFile(buffer := io.BytesIO(), "w") as archive:
        archive.writestr(name.format(machine.path), "planted")
    forged_archive = pyrage.encrypt(buffer.getvalue(), [machine.keys._files_identity.to_public()])
    (generation / "files-2030-01-01.zip.age").write_bytes(forged_archive)
    output = machine.restore(code=1)
    assert not (machine.path / "outside").exists()
    assert "unexpected file" in output


@pytest.mark.parametrize("create_file", [os.mkfifo, partial(os.symlink, os.devnull)], ids=["pipe", "link"])
def test_restore_reports_special_file_in_backup(machine: Machine, create_file: Callable[[Path], None]) -> None:
    (store := machine.backup.generation("cluster") / "store").mkdir(parents=True)
    create_file(store / "1.base")
    assert "1.base is a link or a special file" in machine.restore(code=1)


async def test_backup_failure_is_reported_at_the_quota(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(programs, "_PROGRAMS", (SHOP_BACKUP,))
    async with embedded_store(tmp_path / "store", quota_bytes=QUOTA_BYTES) as store, programs.service_clients(store):
        await fill_store(store)
        for status in (StoredBackup(), StoredBackup(has_failed=True)):
            await backup._report_status(programs.client_for(store, SHOP_BACKUP), status)
            assert (await store.get(BACKUP_KEY)).value == encode(status)


def test_trial_keeps_the_quota_that_its_data_needs(tmp_path: Path) -> None:
    restore._convert_to_trial(tmp_path, {"KVSTORE_QUOTA": "32GiB", "KVSTORE_URL": "secret"})
    assert read_settings(tmp_path / SETTINGS) == {"KVSTORE_QUOTA": "32GiB"}


async def test_follower_has_exited_even_if_the_backup_is_cancelled_while_stopping_it(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    slow_to_stop = "trap 'echo stopping; read line; sleep 0.1; exit' TERM; echo ready; while :; do sleep 0.05; done"
    monkeypatch.setattr(backup, "KVSTORE_COMMAND", ("sh", "-c", slow_to_stop))
    started = asyncio.Future()

    async def start_and_stop() -> None:
        async with machine.backup._spawn_backup(output=asyncio.subprocess.PIPE) as child:
            await child.stdout.readline()
            started.set_result(child)

    task = asyncio.create_task(start_and_stop())
    child = await started
    assert await child.stdout.readline() == b"stopping\n"
    task.cancel()
    child.stdin.close()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert child.returncode is not None
