"""After a break-in, the newest backed-up files are the intruder's."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import Mock, patch

import pytest

import kvstore
from bench.rig.process import python
from kvstore.unstable import format_time
from services.admin.own_shop import restore, welcome
from services.admin.own_shop.archive import ERASURES, MASTER_KEYS, files_to_save
from services.admin.own_shop.layout import KEYS_FILE, SETTINGS, TRIAL_MARKER, read_settings, replaced_directories
from services.shared.store.ids import now_ms
from tests.services.admin.backup_machine import FIRST_KEY, ROTATED_KEY, Machine, machine, write_manifest
from tests.services.restoring import restore_backup
from tests.services.users.erasure import erase
from tests.support.shop.shop import Shop, sync_erased_list
from tests.support.stores import embedded_store

__all__ = ["machine"]

KEY_FILE = MASTER_KEYS[0]
KEY_NAME = Path(KEY_FILE).name
OWNERS_FILES = {
    "provider.py": "owner",
    "overlay/style.css": "owner",
    "data/secrets/PAGES_SECRET": "owner",
    "data/access/orders": "orders:owner",
    "data/token": "owner",
}


@pytest.fixture(autouse=True)
def _skip_the_store(monkeypatch: pytest.MonkeyPatch) -> None:
    """`test_rollback.py` restores a real store with the same option."""
    now = format_time(now_ms())
    monkeypatch.setattr(restore, "_restore_store", Mock(return_value={"time": now, "backup_end": now, "label": "1"}))


def break_in_and_roll_back(machine: Machine, planted: dict[str, str]) -> None:
    shutil.copytree(machine.shop_dir, image := machine.path / "image")
    for name, text in planted.items():
        machine.write(name, text)
    write_manifest(generation := machine.backup.generation("cluster"), days_ago=0)
    assert machine.backup.save_files(generation) == ""
    shutil.rmtree(machine.shop_dir)
    image.rename(machine.shop_dir)


def read_files(shop_dir: Path) -> dict[str, str]:
    return {str(path.relative_to(shop_dir)): path.read_text() for path in files_to_save(shop_dir)}


def test_only_master_keys_and_erasures_come_from_the_backups(machine: Machine) -> None:
    machine.write("settings.env", f"BANK_TRANSFER_INSTRUCTIONS=owner\nBACKUP_DIRECTORY={machine.disk}\n")
    for name, text in OWNERS_FILES.items():
        machine.write(name, text)
    before = read_files(machine.shop_dir)
    new_names = "sitecustomize.py", "overlay/static/pay.png", "data/secrets/MAIL_URL"
    planted = dict.fromkeys([*OWNERS_FILES, *new_names], "intruder") | {
        "settings.env": "BANK_TRANSFER_INSTRUCTIONS=intruder USERS_KEY_SERVICE=provider:key",
        KEY_FILE: f"{ROTATED_KEY}\ntoo-short\n{FIRST_KEY}\0\n",
        ERASURES: "later\n",
    }
    break_in_and_roll_back(machine, planted)
    for _ in range(2):
        machine.restore("--keep-current-files")
        merged = {KEY_FILE: f"{FIRST_KEY}\n{ROTATED_KEY}\n", ERASURES: "first\nlater\n"}
        assert read_files(machine.shop_dir) == before | merged


@pytest.mark.parametrize("is_in_settings", [True, False])
@pytest.mark.parametrize(
    "planted", [{"settings.env": f"{KEY_NAME}='{ROTATED_KEY} {FIRST_KEY}'\nsyntax 'error"}, {KEY_FILE: ROTATED_KEY}]
)
def test_saved_master_keys_follow_the_one_in_use(
    machine: Machine, planted: dict[str, str], is_in_settings: bool
) -> None:
    if is_in_settings:
        machine.write("settings.env", f"{KEY_NAME}={FIRST_KEY}")
    break_in_and_roll_back(machine, planted)
    machine.restore("--keep-current-files")
    keys = read_settings(machine.shop_dir / SETTINGS).get(KEY_NAME) or (machine.shop_dir / KEY_FILE).read_text()
    assert keys.split() == [FIRST_KEY, ROTATED_KEY]


def test_planted_key_cannot_overflow_the_environment(machine: Machine) -> None:
    break_in_and_roll_back(machine, {KEY_FILE: "x" * 140_000})
    assert "implausibly long" in machine.restore("--keep-current-files")
    assert (machine.shop_dir / KEY_FILE).read_text().split() == [FIRST_KEY]


@pytest.mark.parametrize("is_trial", [True, False])
def test_files_cannot_be_kept_without_a_real_shop(machine: Machine, is_trial: bool) -> None:
    break_in_and_roll_back(machine, {})
    if is_trial:
        machine.write(str(TRIAL_MARKER), "")
    else:
        shutil.rmtree(machine.shop_dir)
    assert "[no_current_shop]" in machine.restore("--keep-current-files", code=1)
    assert (machine.shop_dir.exists(), replaced_directories(machine.shop_dir)) == (is_trial, [])


@pytest.mark.integration
@pytest.mark.usefixtures("cheap_hashes")
async def test_owner_learns_how_many_accounts_were_erased_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    async def report(store: kvstore.Client) -> str:
        with patch.object(kvstore, "connect", lambda _: nullcontext(store)):
            await welcome.report_repeated_erasures(Mock())
        return capsys.readouterr().out

    monkeypatch.setattr(welcome, "ERASURES", erasures := tmp_path / "erased")
    async with embedded_store(tmp_path / "store") as store, Shop(store) as shop:
        await erase(shop, await shop.register())
        owner = await shop.register()
        await store.backup(tmp_path / "backup")
        await erase(shop, owner)
        await sync_erased_list(store, erasures)
        assert "erased again" not in await report(store)
    async with embedded_store(await restore_backup(tmp_path / "backup")) as store:
        assert "after the restored time: 1." in await report(store)
        await sync_erased_list(store, erasures)
        assert "after the restored time: 1." in await report(store)


@pytest.mark.parametrize(
    ("pattern", "mode"),
    [
        ("disk", 0),
        ("disk/shop-*", 0),
        ("disk/*/newer-*", 0o100),  # `glob` would find only the older generation's archive
        ("disk/*/newer-*/files-*", 0),
        (str(KEYS_FILE), 0),
    ],
)
def test_unreadable_part_of_the_backups_is_reported(machine: Machine, pattern: str, mode: int) -> None:
    for name, days_ago in ("older", 1), ("newer", 0):
        write_manifest(generation := machine.backup.generation(name), days_ago)
        assert machine.backup.save_files(generation) == ""
    (unreadable,) = machine.path.glob(pattern)
    unreadable.chmod(mode)
    prefix = ["setpriv", "--bounding-set=-all"] if os.geteuid() == 0 else []  # subjects root to the files' modes
    command = [*prefix, *python(restore.__name__, "--from=disk", f"--keys={KEYS_FILE}")]
    stderr = subprocess.run(command, cwd=machine.path, capture_output=True, text=True).stderr
    unreadable.chmod(0o700)
    assert re.search(f"cannot read .*{unreadable.name}.*: Permission denied", stderr), stderr
