"""Server commands that run as root must not trust files written by other users.

`make verify NAME=one-machine` covers the real system accounts.
"""

from __future__ import annotations

import os
import pwd
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from unittest.mock import Mock, patch

import pytest
from click.testing import CliRunner

from bench.rig.environment import ROOT
from services.admin.own_shop import layout, server
from services.admin.own_shop.backup import require_disk
from tests.services.pages.presentation.overlays import write_files

needs_root = pytest.mark.skipif(
    os.geteuid() != 0 or sys.platform != "linux", reason="needs root on Linux to switch users"
)
CreateLink = Callable[[Path, Path], None]


@pytest.fixture
def shop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Yield the directory of an installed shop.

    Instead of switching users, commands append the user name to the sibling file `users`.
    """
    files = {"settings.env": "SHOP_URL=https://a.example\n", "overlay/static/a.png": "ours", "data/key": "secret"}
    path = write_files(tmp_path / "shop", files)
    monkeypatch.setattr(server, "SERVER_DIR", path)
    monkeypatch.setattr(server, "_STAGING_DIR", tmp_path / "staged")
    monkeypatch.setattr(
        server,
        "as_user",
        lambda user, **_: ["sh", "-c", 'echo "$0" >> "$1"; shift; exec "$@"', user, f"{tmp_path}/users"],
    )
    monkeypatch.setattr(os, "sync", lambda: None)  # a real sync would flush every other test's files too
    monkeypatch.chdir(path)
    with patch.dict(os.environ, PYTHONPATH=str(ROOT)):
        yield path


def test_owner_code_and_settings_are_loaded_only_without_privileges(shop: Path) -> None:
    provider = "import os, sys\nopen(os.environ['REPORT'], 'w').write(f'{os.getpid()} {os.getcwd()}')\nsys.exit(7)"
    settings = f"SHOP_URL=https://a.example PAYMENT_PROVIDERS=own:open REPORT={shop}/report"
    write_files(
        shop, {"own.py": provider, "settings.env": settings, "overlay/static/old~/b.png": "", "overlay/.git/a": ""}
    )
    assert CliRunner().invoke(server.main, ["check"]).exit_code == 7
    pid, directory = (shop / "report").read_text().split()
    assert int(pid) != os.getpid()
    assert "REPORT" not in os.environ
    assert (shop.parent / "users").read_text() == "shop-orders\n"
    staged_files = {
        str(path.relative_to(directory)) for path in Path(directory).rglob("*") if path.suffix in (".png", ".py")
    }
    assert staged_files == {"own.py", "overlay/static/a.png"}


@pytest.mark.parametrize(("create_link", "name"), [(os.symlink, "fonts~"), (os.symlink, "a.mo"), (os.link, "key")])
def test_link_in_overlay_is_neither_installed_nor_moved(shop: Path, create_link: CreateLink, name: str) -> None:
    create_link(shop / "data/key", shop / "overlay/static" / name)
    result = CliRunner().invoke(server.main, ["check"])
    assert (result.exit_code, f"static/{name}" in result.output) == (1, True)
    with pytest.raises(OSError, match="link or a special file"):
        server.move_shop(shop, shop.parent / "moved")
    assert not (shop / layout.MOVED_MARKER).exists()


def test_symlinked_overlay_is_neither_installed_nor_moved(shop: Path) -> None:
    (shop / "overlay").rename(shop / "old")
    (shop / "overlay").symlink_to("data")
    assert CliRunner().invoke(server.main, ["check"]).exit_code == 1
    assert not (shop.parent / "staged/overlay/key").exists()
    with pytest.raises(OSError, match="link or a special file"):
        server.move_shop(shop, shop.parent / "moved")


def test_move_follows_only_the_owners_links(shop: Path) -> None:
    layout.local_backups(shop).mkdir()
    for link in (shop / "own", shop / "overlay/.hidden", layout.local_backups(shop) / "planted"):
        link.symlink_to(shop / "data/key")
    server.move_shop(shop, target_dir := shop.parent / "moved")
    assert (target_dir / "own").read_text() == "secret"
    assert [*(target_dir / "overlay").iterdir(), *layout.local_backups(target_dir).iterdir()] == [
        target_dir / "overlay/static"
    ]


@pytest.mark.parametrize("create_link", [os.symlink, os.link])
def test_linked_mount_point_list_does_not_expose_its_target(tmp_path: Path, create_link: CreateLink) -> None:
    write_files(tmp_path, {"shadow": "secret", "local/a": "", "disk/a": ""})
    create_link(tmp_path / "shadow", mount_points := tmp_path / "local/mount-points")
    require_disk(tmp_path / "disk", tmp_path / "local")
    assert ("secret" in mount_points.read_text(), (tmp_path / "shadow").read_text()) == (False, "secret")


def test_restore_does_not_delete_through_a_link(shop: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    state = write_files(shop.parent / "lib", {"shop/users/data/users-cluster-id": "", "kvstore-backup/a": ""})
    (state / "kvstore-backup/data").symlink_to(other := write_files(shop.parent / "other", {"own-cluster-id": ""}))
    run = server._run
    monkeypatch.setattr(server, "_run", lambda *args: "" if args[0] == "systemctl" else run(*args))
    monkeypatch.setattr(server, "_STATE_DIR", state)
    monkeypatch.setattr(server, "_restore_shop_dir", Mock())
    monkeypatch.setattr(server.install, "callback", Mock())
    assert CliRunner().invoke(server.restore, ["--my-shop", str(shop), "--from", "a", "--keys", "b"]).exit_code == 0
    assert [*state.glob("shop/users/data/*"), *other.iterdir()] == [other / "own-cluster-id"]


@needs_root
@pytest.mark.parametrize("create_link", [os.symlink, os.link])
def test_chown_tree_rejects_links(tmp_path: Path, create_link: CreateLink) -> None:
    write_files(tmp_path, {"shadow": "", "share/own/store/a": ""})
    create_link(tmp_path / "shadow", link := tmp_path / "share/own/store/link")
    with pytest.raises(OSError, match="store/link"):
        server._chown_tree("daemon", tmp_path / "share/own")
    link.unlink()
    server._chown_tree("daemon", tmp_path / "share/own")
    assert [(tmp_path / name).owner() for name in ("shadow", "share/own/store/a")] == ["root", "daemon"]


@needs_root
@pytest.mark.parametrize("may_read_all", [False, True])
def test_unprivileged_command_cannot_write_files_owned_by_root(tmp_path: Path, may_read_all: bool) -> None:
    (file := tmp_path / "private").touch(0o600)
    script = 'id -u; id -G; cat "$0" && echo read; (echo > "$0") && echo written; grep NoNewPrivs /proc/self/status'
    command = [*layout.as_user("daemon", may_read_all=may_read_all), "sh", "-c", script, str(file)]
    user = pwd.getpwnam("daemon")
    expected = [str(user.pw_uid), str(user.pw_gid), *["read"] * may_read_all, "NoNewPrivs:", "1"]
    assert subprocess.run(command, capture_output=True, text=True).stdout.split() == expected
