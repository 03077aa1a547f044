"""`deploy/server.sh` keeps its backups on NFS, which maps root to nobody and ignores this machine's capabilities."""

from __future__ import annotations

import ctypes
import os
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import Mock

import pytest
from click.testing import CliRunner

from bench.rig.environment import ROOT
from bench.rig.patience import block_until
from bench.rig.process import Process, python
from services.admin.own_shop import backup, server
from services.admin.own_shop.layout import KEYS_FILE, as_user
from tests.services.admin.backup_machine import Machine, machine

__all__ = ["machine"]
pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(
        os.geteuid() != 0 or not all(map(os.path.exists, ("/dev/fuse", "/usr/lib/python3/dist-packages/fusepy.py"))),
        reason="needs root, FUSE and Debian's python3-fusepy",
    ),
]
_NEW_MOUNT_NAMESPACE = 0x20000
_NOBODY = 65534
_FIRST_UID = 61000


class Server:
    """A server with its own system users, and a share at `mount` whose files are really in `export`."""

    def __init__(self, machine: Machine, path: Path) -> None:
        self.machine = machine
        self.mount = path / "mount"
        self.export = path / "export"

    def assign_user_ids(self, first_id: int) -> None:
        ids = dict(enumerate(("shop-backup", "shop-admin", "shop-users", "kvstore"), first_id)) | {0: "root"}
        (self.machine.path / "passwd").write_text("".join(f"{name}:x:{n}:{n}::/:\n" for n, name in ids.items()))
        (self.machine.path / "group").write_text("".join(f"{name}:x:{n}:\n" for n, name in ids.items()))

    @contextmanager
    def install_and_run(self) -> Iterator[None]:
        """Prepare the directories as `install` does, and yield once the backup process has verified its backups."""
        os.chdir(shop_dir := self.machine.shop_dir)
        server._prepare_shop_dir(str(self.mount))
        os.chdir(self.machine.path)
        _setsid, *command = as_user("shop-backup", may_read_all=True)  # it would fork, and outlive the test
        command += ["env", f"BACKUP_DIRECTORY={self.mount}"]
        command += python(backup.__name__, f"--endpoints={self.machine.url}", f"--directory={shop_dir}")
        (log := self.machine.path / "backup.log").unlink(missing_ok=True)
        with self.machine.run_node(), Process(log, command, directory=shop_dir) as process:
            block_until(lambda: "backups verified" in process.log() or "Permission denied" in process.log())
            try:
                assert "Permission denied" not in process.log()
                yield
            finally:
                process.stop()  # lets it stop its follower

    def restore(self, *options: str) -> int:
        paths = [
            f"--my-shop={self.machine.shop_dir}",
            f"--from={self.mount}",
            f"--keys={self.machine.path / KEYS_FILE}",
        ]
        return CliRunner().invoke(server.restore, [*paths, *options], catch_exceptions=False).exit_code

    def permissions(self) -> dict[Path, tuple[int, int]]:
        return {path: (path.stat().st_gid, path.stat().st_mode) for path in (self.export, *self.export.glob("**/"))}


@pytest.fixture
def nfs(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> Iterator[Server]:
    monkeypatch.setattr(server, "SERVER_DIR", machine.shop_dir)
    monkeypatch.setattr(server, "_STATE_DIR", machine.path / "lib")
    monkeypatch.setattr(server, "_STORE", Mock(access=machine.shop_dir / "data/access"))
    monkeypatch.setattr(server, "_run", Mock())
    monkeypatch.setattr(server.install, "callback", Mock())
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.chdir(machine.path)
    machine.write("data/admin", "")
    for path in machine.shop_dir.glob("data/secrets/*"):
        path.chmod(0o600)
    assert ctypes.CDLL(None).unshare(_NEW_MOUNT_NAMESPACE) == 0
    subprocess.run(["mount", "--make-rprivate", "/"], check=True)
    with tempfile.TemporaryDirectory(dir="/tmp") as directory:  # other users cannot enter `tmp_path`
        os.chmod(directory, 0o755)
        nfs = Server(machine, Path(directory))
        nfs.mount.mkdir()
        nfs.export.mkdir()
        nfs.assign_user_ids(_FIRST_UID)
        command = ["/usr/bin/python3", "-I", Path(__file__).with_name("nfs_stand_in.py"), directory, nfs.mount]
        with subprocess.Popen(command) as daemon:
            try:
                block_until(lambda: os.path.ismount(nfs.mount))
                for name in ("passwd", "group"):
                    subprocess.run(["mount", "--bind", machine.path / name, f"/etc/{name}"], check=True)
                yield nfs
            finally:
                subprocess.run(["umount", "--lazy", "/etc/passwd", "/etc/group", nfs.mount], check=False)
                daemon.kill()


@pytest.mark.parametrize(
    ("owner", "mode"), [(0, 0o1777), (_NOBODY, 0o755), (_FIRST_UID, 0o700)], ids=["open", "nobody's", "private"]
)
def test_backups_and_restores_work_on_each_of_three_servers(nfs: Server, owner: int, mode: int) -> None:
    os.chown(nfs.export, owner, owner)
    nfs.export.chmod(mode)
    for next_id in (_FIRST_UID, _FIRST_UID - 1, _FIRST_UID + 100):  # the second gives our old id to another service
        with nfs.install_and_run():
            pass
        nfs.assign_user_ids(next_id)
        assert nfs.restore() == 0
    with nfs.install_and_run():
        expire = ["find", str(nfs.mount), "-mindepth", "2", "-path", "*.zip.age", "-delete"]
        subprocess.run([*as_user("shop-backup", may_read_all=True), *expire], check=True)
    assert not [path for path in nfs.export.rglob("*") if path.stat().st_mode & 0o007]


def test_backups_of_the_backup_user_restore_without_any_change(nfs: Server) -> None:
    nfs.export.chmod(0o777)
    (backups := nfs.export / nfs.machine.keys.shop).mkdir(0o700)
    os.chown(backups, _FIRST_UID, _FIRST_UID)
    with nfs.install_and_run():
        pass
    before = nfs.permissions()
    assert nfs.restore() == 0
    assert nfs.permissions() == before


def test_install_repairs_a_directory_that_root_created_as_nobody(nfs: Server) -> None:
    nfs.export.chmod(0o777)
    (nfs.mount / nfs.machine.keys.shop).mkdir(0o700)
    with nfs.install_and_run():
        pass


def test_rejected_restore_leaves_the_old_server_its_access(nfs: Server) -> None:
    os.chown(nfs.export, _NOBODY, _NOBODY)
    with nfs.install_and_run():
        before = nfs.permissions()
        nfs.assign_user_ids(_FIRST_UID + 100)
        assert nfs.restore() == 1
    assert nfs.restore("--at=2001-01-01T00:00:00Z") == 1
    assert nfs.permissions() == before
