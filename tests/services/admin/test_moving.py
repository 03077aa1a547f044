"""The owner moves a shop to a server, or runs `git clean`, and later finds one shop with all its files."""

from __future__ import annotations

import importlib
import os
import shutil
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock, patch

import pytest
from click.testing import CliRunner, Result

from bench.rig.environment import ROOT
from services.admin.own_shop import layout, restore, rollback, server
from services.admin.own_shop import start as make_shop
from services.admin.own_shop.archive import MASTER_KEYS, Keys
from services.admin.own_shop.backup import Backup
from tests.services.admin.backup_machine import FIRST_KEY, write_manifest
from tests.services.pages.presentation.overlays import write_files


class Clone:
    """A clone of this repository, whose commands do everything except start processes."""

    def __init__(self, path: Path) -> None:
        self.path = write_files(path, {".gitignore": (ROOT / ".gitignore").read_text()})
        self.shop = path / "my-shop"
        self.backups = path / "my-shop-backups"
        self.git("init")
        self.git("add", ".")
        self.git("commit", "-m", "first")

    def git(self, *arguments: str) -> str:
        command = ["git", "-c", "user.name=Ada", "-c", "user.email=ada@example.com", *arguments]
        return subprocess.check_output(command, cwd=self.path, text=True, stderr=subprocess.DEVNULL)

    def run(self, module: str, *options: str) -> Result:
        os.chdir(self.path)
        with patch.dict(os.environ), patch("sys.path", [*sys.path]):
            command = importlib.import_module(f"services.admin.own_shop.{module}").main
            return CliRunner().invoke(command, options, catch_exceptions=False)

    def start(self, *options: str) -> Result:
        return self.run("start", "--email=owner@example.com", *options)

    def install(self, *options: str) -> Result:
        return self.run("server", "install", f"--my-shop={self.shop}", "--host=a.example", "--backups=", *options)

    def restore(self, origin: Clone, *options: str) -> Result:
        return self.run("restore", f"--from={origin.backups}", f"--keys={origin.shop}/backup-keys", *options)

    def sell(self) -> None:
        """Leave the files of a shop that has run and was backed up."""
        write_files(self.shop, {"data/admin": "", "data/n1/orders": "", **dict.fromkeys(MASTER_KEYS, FIRST_KEY)})
        backup = Backup("", self.shop, self.backups)
        write_manifest(generation := backup.generation("cluster"), 0)
        assert backup.save_files(generation) == ""

    def copy_to(self, other: Clone) -> None:
        shutil.rmtree(other.shop, ignore_errors=True)
        shutil.copytree(self.shop, other.shop)

    def downgrade(self) -> None:
        """Remove what 3.6.0 did not write."""
        (self.shop / "origin").unlink(missing_ok=True)
        for repository in self.path.glob("my-shop*/.git"):
            shutil.rmtree(repository)

    def files(self) -> set[Path]:
        return {path for path in self.path.glob("my-shop*/**/*") if ".git" not in path.parts}


@pytest.fixture
def laptop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Clone:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(os, "sync", lambda: None)  # a real sync would flush every other test's files too
    monkeypatch.setattr(make_shop, "supervise", Mock(return_value=0))
    monkeypatch.setattr(make_shop, "validate_environment", lambda: dict(os.environ))
    for module in (make_shop, server):
        monkeypatch.setattr(module, "check_ports", Mock())
    monkeypatch.setattr(server, "SERVER_DIR", tmp_path / "shop")
    for name in ("_prepare_shop_dir", "_stage_and_validate", "_write_configuration"):
        monkeypatch.setattr(server, name, Mock())
    for name in ("_run", "_spawn", "_watch_units", "_wait"):
        monkeypatch.setattr(server, name, Mock())
    end = "2030-01-31T13:00:00Z"
    monkeypatch.setattr(restore, "_restore_store", Mock(return_value={"time": end, "backup_end": end, "label": "1"}))
    monkeypatch.setattr(restore, "_WATCH_DURATION_S", 0)
    clone = Clone(tmp_path / "laptop")
    assert clone.start().exit_code == 0
    clone.sell()
    return clone


@pytest.fixture
def remote(tmp_path: Path) -> Clone:
    return Clone(tmp_path / "server")


@pytest.mark.parametrize("is_from_3_6", [False, True])
def test_only_a_retired_shop_is_installed_elsewhere(laptop: Clone, remote: Clone, is_from_3_6: bool) -> None:
    if is_from_3_6:
        laptop.downgrade()
    laptop.copy_to(remote)
    before = remote.files()
    assert "[shop_not_retired]" in remote.install().output
    assert (remote.files(), server.SERVER_DIR.exists()) == (before, False)
    assert remote.start().exit_code == remote.run("moving").exit_code == 0
    assert "[shop_not_retired]" in remote.install().output, "neither starting nor retiring the copy is enough"

    assert laptop.run("moving").exit_code == 0
    laptop.copy_to(remote)
    assert remote.install().exit_code == 0
    assert "[shop_retired]" in laptop.start().output


@pytest.mark.parametrize("is_retired", [False, True])
@pytest.mark.parametrize("is_from_3_6", [False, True])
def test_move_on_one_machine_needs_only_install(laptop: Clone, is_from_3_6: bool, is_retired: bool) -> None:
    if is_from_3_6:
        laptop.downgrade()
    if is_retired:
        laptop.run("moving")
    assert laptop.install().exit_code == 0
    assert not (layout.local_backups(server.SERVER_DIR) / ".git").exists(), "a service can write there"


@pytest.mark.parametrize("is_laptop_gone", [False, True])
def test_only_a_copy_of_unknown_age_waits_for_the_old_backups(
    laptop: Clone, remote: Clone, is_laptop_gone: bool
) -> None:
    rollback.arm(laptop.shop, laptop.backups / "shop-id/generation")
    if not is_laptop_gone:
        laptop.run("moving")
    laptop.copy_to(remote)
    assert remote.install(*["--only-copy"] * is_laptop_gone).exit_code == 0
    assert (server.SERVER_DIR / layout.ARMED_MARKER).exists() == is_laptop_gone


def test_copy_of_an_installed_shop_does_not_pass_as_retired(laptop: Clone, remote: Clone, tmp_path: Path) -> None:
    laptop.run("moving")
    laptop.copy_to(remote)
    remote.install()
    server.SERVER_DIR.rename((second := Clone(tmp_path / "second")).shop)
    assert "[shop_not_retired]" in second.install().output


def test_abandoned_move_brings_back_the_shop_and_its_backups(laptop: Clone, remote: Clone) -> None:
    laptop.run("moving")
    assert laptop.start("--only-copy").exit_code == laptop.start().exit_code == 0
    laptop.sell()
    assert laptop.restore(laptop).exit_code == 0
    laptop.sell()
    laptop.copy_to(remote)
    assert "[shop_not_retired]" in remote.install().output


def test_restore_does_not_revive_the_old_copy(laptop: Clone, remote: Clone) -> None:
    laptop.run("moving")
    for clone in (laptop, remote):
        assert "[shop_retired]" in clone.restore(laptop).output
    assert remote.restore(laptop, "--trial").exit_code == 0
    assert laptop.restore(laptop, "--only-copy").exit_code == 0
    assert not (laptop.shop / "retired").exists()


def test_running_or_missing_shop_is_not_retired(laptop: Clone, remote: Clone) -> None:
    with layout.lock_shop(laptop.shop):
        assert "stop it" in laptop.run("moving").output
    assert laptop.start().exit_code == 0
    assert "no shop to move" in remote.run("moving").output


def test_lost_backup_disk_does_not_prevent_the_move(laptop: Clone) -> None:
    layout.set_setting(laptop.shop / layout.SETTINGS, "BACKUP_DIRECTORY", str(laptop.path / "unmounted"))
    assert "mount their disk" in laptop.run("moving").output
    assert "[shop_retired]" in laptop.start().output


@pytest.mark.parametrize("history", ["new", "from 3.6.0", "restored"])
def test_git_leaves_the_shop_alone(laptop: Clone, history: str) -> None:
    if history != "new":
        laptop.downgrade()
        assert (laptop.restore(laptop) if history == "restored" else laptop.start()).exit_code == 0
    before = laptop.files()
    assert laptop.backups / Keys(laptop.shop / "backup-keys").shop in before
    for command in ("add -A", "stash --all", "clean -fdx", "clean -fdX", "clean -fdx my-shop my-shop-backups"):
        laptop.git(*command.split())
        assert (laptop.files(), laptop.git("status", "--short")) == (before, ""), command
    with pytest.raises(subprocess.CalledProcessError):
        laptop.git("-C", "my-shop", "clean", "-fdx")


def test_git_leaves_other_backups_in_the_clone_and_the_owners_repository_alone(laptop: Clone) -> None:
    laptop.downgrade()
    laptop.git("-C", "my-shop", "init")
    write_files(laptop.path, {"copies/backup": ""})
    layout.set_setting(laptop.shop / layout.SETTINGS, "BACKUP_DIRECTORY", "../copies")
    laptop.start()
    laptop.git("clean", "-fdx")
    assert (laptop.path / "copies/backup").exists()
    assert "settings.env" in laptop.git("-C", "my-shop", "status", "--short")


def test_deleted_link_on_a_server_is_harmless(laptop: Clone, monkeypatch: pytest.MonkeyPatch) -> None:
    laptop.install()
    monkeypatch.setattr(layout, "SERVER_DIR", server.SERVER_DIR)
    laptop.git("clean", "-fdx")
    assert "is installed on this server" in laptop.start().output
    assert laptop.install().exit_code == 0
    assert (laptop.shop / "data/n1/orders").exists()
