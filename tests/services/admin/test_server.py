"""The parts of `deploy/server.sh` that run without root. `make verify NAME=one-machine` covers the rest."""

from __future__ import annotations

import itertools
import os
import re
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click
import pytest
from click.testing import CliRunner

import kvstore
from demo import run as demo
from services.admin.own_shop.layout import exit_if_installed, lock_shop
from services.admin.own_shop.server import _prompt_for_settings, build_environments, move_shop
from tests.repository.test_deploy import SECRETS
from tests.support.imports import ROOT


@pytest.fixture(autouse=True)
def no_sync(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "sync", lambda: None)  # a real sync would flush every other test's files too


def folders(path: Path) -> tuple[Path, Path]:
    for name in ("my-shop", "my-shop-backups"):
        (path / name).mkdir(parents=True)
        (path / name / "orders").write_text(name)
    return path / "my-shop", path / "shop"


def is_killed(step: int, source: Path, target: Path) -> bool:
    steps = itertools.count()

    def mortal(function: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any, **options: Any) -> Any:
            if next(steps) == step:
                raise KeyboardInterrupt
            return function(*arguments, **options)

        return call

    with pytest.MonkeyPatch.context() as patch:
        for name in ("mkdir", "chmod", "rename", "unlink", "rmdir", "symlink"):
            patch.setattr(os, name, mortal(getattr(os, name)))
        try:
            move_shop(source, target)
        except KeyboardInterrupt:
            return True
    return False


def test_a_move_that_is_killed_at_any_step_loses_nothing_and_leaves_one_shop(tmp_path: Path) -> None:
    for step in itertools.count():
        source, target = folders(path := tmp_path / str(step))
        was_killed = is_killed(step, source, target)
        if target.exists():
            with pytest.raises(SystemExit, match="is installed"):
                exit_if_installed(source)
        move_shop(source, target)
        assert source.resolve() == target
        left = {one.parent.resolve().name: one.read_text() for one in path.glob("*/orders")}
        assert left == {"shop": "my-shop", "shop-backups": "my-shop-backups"}
        if not was_killed:
            break
    assert step > 10


def test_neither_a_running_shop_nor_a_second_one_is_moved(tmp_path: Path) -> None:
    source, target = folders(tmp_path)
    with lock_shop(source), pytest.raises(kvstore.StartupError, match="stop it"):
        move_shop(source, target)
    target.mkdir()
    with pytest.raises(kvstore.StartupError, match="is a different shop"):
        move_shop(source, target)
    assert (source / "orders").exists()


def test_each_service_gets_only_its_own_secrets() -> None:
    more = {"users": {"MAIL_URL"}, "orders": {"MAIL_URL", "STRIPE_API_KEY"}, "worker": {"STRIPE_API_KEY"}}
    found = build_environments(dict.fromkeys({"SHOP_URL"}.union(*SECRETS.values(), *more.values()), "x"))
    for service, own in SECRETS.items():
        assert set(found[service]) - {"OPTIONS"} == {"SHOP_URL", *own, *more.get(service, ())}


@pytest.mark.parametrize(
    ("host", "backups"),
    [("https://a.example", ""), ("a.example {", ""), ("a.example", "."), ("a.example", "/tmp"), ("a.example", "/no")],
)
def test_a_wrong_host_or_directory_is_refused(host: str, backups: str) -> None:
    with pytest.raises(click.UsageError):
        _prompt_for_settings({}, host, backups, is_first=True)


def test_a_second_installation_asks_nothing_even_if_the_disk_is_missing() -> None:
    settings = {"SHOP_URL": "https://a.example", "BACKUP_DIRECTORY": "/no/disk"}
    assert _prompt_for_settings(settings, None, None, is_first=False) == settings


@pytest.mark.parametrize(
    ("earlier", "typed", "chosen"), [("/no/disk", "/usr", "/usr"), ("/no/disk", "", ""), ("/usr", "", "/usr")]
)
@pytest.mark.parametrize(
    ("url", "is_first"), [("https://a.example", True), ("http://127.0.0.1:8000", False)], ids=["first", "killed"]
)
def test_a_copied_shop_is_asked_for_its_backup_directory(
    earlier: str, typed: str, chosen: str, url: str, is_first: bool
) -> None:
    with CliRunner().isolation(f"{typed}\n"):
        answers = _prompt_for_settings(
            {"SHOP_URL": url, "BACKUP_DIRECTORY": earlier}, "a.example", None, is_first=is_first
        )
    assert answers["BACKUP_DIRECTORY"] == chosen


@pytest.mark.parametrize(("of_pages", "code"), [(ROOT, 0), (ROOT.parent, 1)], ids=["whole", "killed"])
def test_an_upgrade_that_was_killed_between_two_links_is_repeated(tmp_path: Path, of_pages: Path, code: int) -> None:
    (function,) = re.findall(r"(?ms)^is_built\(.*?^}", (ROOT / "deploy/server.sh").read_text())
    (tmp_path / "kvstore").symlink_to(ROOT)
    (tmp_path / "shop-pages").symlink_to(of_pages)
    script = f"checkout=kvstore; {function.replace('/opt/', '')}; is_built"
    assert subprocess.run(["sh", "-c", script], cwd=tmp_path).returncode == code


def test_the_demo_does_not_start_on_a_server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("demo.launch.SERVER_DIR", tmp_path)
    with pytest.raises(SystemExit, match="another machine"):
        demo.run([])
