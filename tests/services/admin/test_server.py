"""The parts of `deploy/server.sh` that run without root. `make verify NAME=one-machine` covers the rest."""

from __future__ import annotations

import itertools
import os
import re
import subprocess
from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import click
import pytest
from click.testing import CliRunner

import kvstore
from bench.rig.environment import ROOT
from demo import run as demo
from services.admin.own_shop import server
from services.admin.own_shop.layout import exit_if_installed, lock_shop
from services.admin.own_shop.server import _prompt_for_settings, build_environments, move_shop
from services.shared.local_shop import LocalStore
from tests.repository.deployment import SECRETS


@pytest.fixture(autouse=True)
def no_sync(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "sync", lambda: None)  # a real sync would flush every other test's files too


def test_redirect_hosts_omit_repeated_names_and_the_shop_itself() -> None:
    settings = {"SHOP_URL": "https://a.example"}
    assert server.redirect_hosts(settings) == []
    settings["SHOP_REDIRECT_HOSTS"] = "www.a.example a.example\nwww.a.example xn--strae-oqa.example"
    assert server.redirect_hosts(settings) == ["www.a.example", "xn--strae-oqa.example"]


@pytest.mark.parametrize(
    "hosts", ["www", "https://b.example", "*.example", "b.example {", "xn--9.example", "xn--a-.de"]
)
def test_malformed_redirect_hosts_are_rejected(hosts: str) -> None:
    with pytest.raises(kvstore.StartupError, match="SHOP_REDIRECT_HOSTS"):
        server.redirect_hosts({"SHOP_URL": "https://a.example", "SHOP_REDIRECT_HOSTS": hosts})


def prepare_move(path: Path) -> tuple[Path, Path]:
    for name in ("my-shop", "my-shop-backups"):
        (path / name).mkdir(parents=True)
        (path / name / "orders").write_text(name)
    return path / "my-shop", path / "shop"


def interrupt_move(step: int, source: Path, target: Path) -> bool:
    steps = itertools.count()

    def interruptible(function: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any, **options: Any) -> Any:
            if next(steps) == step:
                raise KeyboardInterrupt
            return function(*arguments, **options)

        return call

    with pytest.MonkeyPatch.context() as patch:
        for name in ("mkdir", "chmod", "rename", "unlink", "rmdir", "symlink"):
            patch.setattr(os, name, interruptible(getattr(os, name)))
        try:
            move_shop(source, target)
        except KeyboardInterrupt:
            return True
    return False


def test_move_interrupted_at_any_step_resumes_without_data_loss(tmp_path: Path) -> None:
    for step in itertools.count():
        source, target = prepare_move(path := tmp_path / str(step))
        was_interrupted = interrupt_move(step, source, target)
        if target.exists():
            with pytest.raises(SystemExit, match="is installed"):
                exit_if_installed(source)
        move_shop(source, target)
        assert source.resolve() == target
        contents = {file.parent.resolve().name: file.read_text() for file in path.glob("*/orders")}
        assert contents == {"shop": "my-shop", "shop-backups": "my-shop-backups"}
        if not was_interrupted:
            break
    assert step > 10


def test_move_fails_if_shop_is_running_or_target_exists(tmp_path: Path) -> None:
    source, target = prepare_move(tmp_path)
    with lock_shop(source), pytest.raises(kvstore.StartupError, match="stop it"):
        move_shop(source, target)
    target.mkdir()
    with pytest.raises(kvstore.StartupError, match="is a different shop"):
        move_shop(source, target)
    assert (source / "orders").exists()


def test_each_service_gets_only_its_own_secrets() -> None:
    extra_secrets = {"users": {"MAIL_URL"}, "orders": {"MAIL_URL", "STRIPE_API_KEY"}, "worker": {"STRIPE_API_KEY"}}
    environments = build_environments(
        dict.fromkeys({"SHOP_URL"}.union(*SECRETS.values(), *extra_secrets.values()), "x")
    )
    for service, secrets in SECRETS.items():
        assert set(environments[service]) - {"OPTIONS"} == {"SHOP_URL", *secrets, *extra_secrets.get(service, ())}


@pytest.mark.parametrize(
    ("host", "backups"),
    [("https://a.example", ""), ("a.example {", ""), ("a.example", "."), ("a.example", "/tmp"), ("a.example", "/no")],
)
def test_invalid_host_or_backup_directory_is_rejected(host: str, backups: str) -> None:
    with pytest.raises(click.UsageError):
        _prompt_for_settings({}, host, backups, is_first_install=True)


def test_reinstall_does_not_prompt_even_if_backup_disk_is_missing() -> None:
    settings = {"SHOP_URL": "https://a.example", "BACKUP_DIRECTORY": "/no/disk"}
    assert _prompt_for_settings(settings, None, None, is_first_install=False) == settings


@pytest.mark.parametrize(
    ("previous_dir", "user_input", "expected"),
    [("/no/disk", "/usr", "/usr"), ("/no/disk", "", ""), ("/usr", "", "/usr")],
)
@pytest.mark.parametrize(
    ("url", "is_first_install"),
    [("https://a.example", True), ("http://127.0.0.1:8000", False)],
    ids=["first", "killed"],
)
def test_installing_a_copied_shop_prompts_for_backup_directory(
    previous_dir: str, user_input: str, expected: str, url: str, is_first_install: bool
) -> None:
    with CliRunner().isolation(f"{user_input}\n"):
        answers = _prompt_for_settings(
            {"SHOP_URL": url, "BACKUP_DIRECTORY": previous_dir}, "a.example", None, is_first_install=is_first_install
        )
    assert answers["BACKUP_DIRECTORY"] == expected


@pytest.mark.parametrize(("pages_target", "code"), [(ROOT, 0), (ROOT.parent, 1)], ids=["whole", "killed"])
def test_upgrade_interrupted_between_symlinks_counts_as_unbuilt(tmp_path: Path, pages_target: Path, code: int) -> None:
    (function,) = re.findall(r"(?ms)^is_built\(.*?^}", (ROOT / "deploy/server.sh").read_text())
    (tmp_path / "kvstore").symlink_to(ROOT)
    (tmp_path / "shop-pages").symlink_to(pages_target)
    script = f"checkout=kvstore; {function.replace('/opt/', '')}; is_built"
    assert subprocess.run(["sh", "-c", script], cwd=tmp_path).returncode == code


def test_demo_does_not_start_on_a_server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("demo.launch.SERVER_DIR", tmp_path)
    with pytest.raises(SystemExit, match="another machine"):
        demo.run_procfile(demo.find_procfile(), 1)


async def test_wait_for_the_backup_grows_with_the_store(store: kvstore.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kvstore, "connect", lambda _: nullcontext(store))
    monkeypatch.setattr(server, "_STORE", Mock())
    monkeypatch.setattr(server, "_BACKUP_BYTES_PER_S_MIN", 1000, raising=False)

    async def wait_for_slow_backup() -> None:
        monkeypatch.setattr(server, "time", Mock(time=Mock(side_effect=[0, 300])))
        await store.note_backup((await store.put(b"sale", b"")).revision, following=True)
        await server._wait_until_backed_up("")

    with pytest.raises(click.ClickException, match="no current backup"):
        await wait_for_slow_backup()
    await store.put(b"orders", bytes(300_000))
    await wait_for_slow_backup()


async def test_wait_for_the_backup_sends_no_key_while_the_node_is_stopped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(kvstore, "connect", Mock(side_effect=AssertionError("connected")))
    monkeypatch.setattr(server, "_STORE", LocalStore(tmp_path, "127.0.0.1:1"))
    with pytest.raises(click.ClickException, match=r"is not running.*Nothing was upgraded"):
        await server._wait_until_backed_up("Nothing was upgraded")


@pytest.mark.parametrize("crashes_again", [False, True])
def test_install_reports_only_crashes_since_its_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, crashes_again: bool
) -> None:
    restarts = 7  # like systemd, keep the count when a unit is restarted during a crash loop

    def run(*command: str) -> str:
        nonlocal restarts
        if "reset-failed" in command:
            restarts = 0
        elif "restart" in command and "caddy" in command:  # the slowest restart
            restarts += crashes_again
        return f"ActiveState=active\nNRestarts={restarts}"

    (tmp_path / "settings.env").write_text("SHOP_URL=https://a.example BACKUP_DIRECTORY=")
    (tmp_path / "data").mkdir()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(server, "SERVER_DIR", tmp_path)
    monkeypatch.setattr(server, "_run", run)
    monkeypatch.setattr(server, "_spawn", Mock(return_value=Mock(poll=Mock(side_effect=[None, 0]))))
    for name in ("_prepare_shop_dir", "_stage_and_validate", "_write_configuration", "_wait", "time"):
        monkeypatch.setattr(server, name, Mock())
    result = CliRunner().invoke(server.install, ["--my-shop", str(tmp_path), "--email", "owner@example.com"])
    assert (result.exit_code, "stopped" in result.output) == (int(crashes_again), crashes_again)
