"""`python -m services --shop DIR` runs a command in a shop's directory, with its settings."""

from __future__ import annotations

import asyncio
import os
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import AsyncMock, patch

import click
import pytest
from click.testing import CliRunner, Result

import kvstore
from services.__main__ import main
from services.admin.own_shop import restore
from services.admin.own_shop import start as own_shop
from services.shared.private_files import ADMIN, access_key
from tests.services.admin.backup_machine import Machine, machine

__all__ = ["machine"]


@pytest.fixture
def shop_dir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    access_key(tmp_path / "my-shop/data/access", ADMIN)
    (tmp_path / "my-shop/settings.env").write_text("OWN_KEY='from the settings'")
    with patch.dict(os.environ):
        yield tmp_path / "my-shop"


def test_command_gets_the_settings_and_modules(shop_dir: Path) -> None:
    (shop_dir / "own_key.py").write_text("import os\ndef show(session): raise ValueError(os.environ['OWN_KEY'])")
    assert "from the settings" in CliRunner().invoke(main, "--shop my-shop check-provider own_key:show").output


def test_store_is_the_shops_and_paths_are_the_callers(shop_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("services.admin.import_export.run_export", run_export := AsyncMock())
    monkeypatch.setattr("services.shared.local_shop.LocalStore.require_running", lambda _: None)
    CliRunner(env={"KVSTORE_URL": "kvstore://elsewhere:7421"}).invoke(main, "--shop my-shop export products.csv")
    url, file, _ = run_export.call_args.args
    assert url.endswith(f"secret_file={shop_dir}/data/access/orders")
    assert file == shop_dir.parent / "products.csv"


@pytest.mark.usefixtures("shop_dir")
async def test_command_requires_this_shops_own_store(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("services.admin.import_export.run_export", run_export := AsyncMock())

    async def export(directory: Path) -> Result:
        return await asyncio.to_thread(CliRunner().invoke, main, f"--shop {directory} export products.csv")

    with machine.run_node():
        async with kvstore.connect(machine.url) as store:
            await store.get("ready")
        shutil.copytree(machine.shop_dir, copy := machine.path / "copy", ignore=shutil.ignore_patterns("*tmp"))
        assert f"{copy}/data is not running" in (await export(copy)).output
        assert (await export(machine.shop_dir)).exit_code == 0
    assert "is not running" in (await export(machine.shop_dir)).output
    assert run_export.call_count == 1


@pytest.mark.parametrize(
    ("arguments", "code"),
    [("audit", 2), ("users finish-upgrade", 2), ("audit --list-checks", 0), ("import -h", 0), ("users --help", 0)],
)
def test_stopped_shop_rejects_only_commands_that_need_its_store(shop_dir: Path, arguments: str, code: int) -> None:
    result = CliRunner().invoke(main, f"--shop my-shop {arguments}")
    assert (result.exit_code, "is not running" in result.output) == (code, bool(code))


def test_other_directory_is_rejected_and_left_unchanged(shop_dir: Path) -> None:
    assert "settings.env does not exist" in CliRunner().invoke(main, "--shop . audit").output
    assert list(shop_dir.parent.iterdir()) == [shop_dir]


def test_root_is_referred_to_the_servers_script(shop_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("services.admin.own_shop.layout.SERVER_DIR", shop_dir)
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    assert "deploy/server.sh run" in CliRunner().invoke(main, "--shop my-shop audit").output


@pytest.mark.parametrize(
    ("command", "arguments"), [(main, "--shop my-shop audit"), (own_shop.main, ""), (restore.main, "--from a --keys b")]
)
def test_root_is_rejected_in_a_users_shop(shop_dir: Path, command: click.Command, arguments: str) -> None:
    if os.geteuid() == 0:
        os.chown(shop_dir, 1000, 1000)
    with patch("os.geteuid", return_value=0):
        assert "without sudo" in CliRunner().invoke(command, arguments).output
    assert list(shop_dir.parent.iterdir()) == [shop_dir]


@pytest.mark.parametrize("arguments", ["start --email ada@example.com", "restore --from a --keys b"])
def test_directory_with_other_files_does_not_become_a_shop(tmp_path: Path, arguments: str) -> None:
    (tmp_path / "thesis.txt").touch()
    result = CliRunner().invoke(main, ["--shop", str(tmp_path), *arguments.split()])
    assert f"{tmp_path} contains other files" in result.output
    assert list(tmp_path.iterdir()) == [tmp_path / "thesis.txt"]


@pytest.mark.parametrize(
    ("email", "file", "message"),
    [
        ("", "notes.txt", "add --email you@example.com"),
        ("ada.example.com", "notes.txt", "is not a valid email address"),
        ("ada@example.com", "settings.env", "cd .."),
    ],
)
def test_no_shop_is_created_by_mistake(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, email: str, file: str, message: str
) -> None:
    monkeypatch.chdir(tmp_path)
    Path(file).touch()
    assert message in CliRunner().invoke(main, ["start", "--email", email]).output
    assert not Path("my-shop").exists()


def test_demo_does_not_run_in_a_shop(tmp_path: Path) -> None:
    assert "cannot be used with --shop" in CliRunner().invoke(main, ["--shop", str(tmp_path), "demo"]).output
