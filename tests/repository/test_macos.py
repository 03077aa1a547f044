"""The fallbacks for macOS, tested on Linux by patching the system calls that differ."""

from __future__ import annotations

import ast
import errno
import fcntl
import os
import resource
import select
import signal
import socket
import time
from pathlib import Path
from unittest.mock import Mock

import pytest

import kvstore
from kvstore.system.descriptors import raise_limit
from kvstore.system.files import disk
from services.shared.private_files import load_secret
from tests.support.imports import relative_path, sources

F_FULLFSYNC = 51
# Prefixes of the names that macOS lacks.
LINUX_ONLY = {
    os: "fdatasync posix_fallocate posix_fadvise POSIX_FADV_ sched_getaffinity sched_setaffinity sched_getparam "
    "sched_setparam sched_getscheduler sched_setscheduler SCHED_BATCH SCHED_IDLE pipe2 eventfd memfd_create pidfd_open "
    "copy_file_range splice getrandom getxattr setxattr listxattr removexattr getresuid setresuid unshare setns "
    "O_DIRECT O_NOATIME O_PATH O_TMPFILE RWF_",
    socket: "TCP_KEEPIDLE TCP_USER_TIMEOUT TCP_CORK TCP_QUICKACK TCP_INFO TCP_DEFER_ACCEPT SO_PEERCRED SO_MARK "
    "SO_PRIORITY SOCK_CLOEXEC SOCK_NONBLOCK MSG_MORE AF_NETLINK AF_PACKET",
    resource: "prlimit RUSAGE_THREAD RLIMIT_NICE RLIMIT_RTPRIO",
    select: "epoll EPOLL",
    signal: "SIGRTMIN SIGRTMAX SIGPWR sigtimedwait sigwaitinfo pidfd_send_signal",
    fcntl: "F_SETPIPE_SZ F_GETPIPE_SZ F_SETLEASE F_NOTIFY",
    time: "CLOCK_BOOTTIME CLOCK_TAI pthread_getcpuclockid",
}
# Only these files may use such calls, because they check what the platform supports.
PLATFORM_AWARE_FILES = {"kvstore/system/files/disk.py"}


def test_writes_backups_and_secrets_get_a_full_sync(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    synced_inodes: set[int] = set()

    def full_sync(fd: int, command: int) -> None:
        assert command == F_FULLFSYNC
        synced_inodes.add(os.fstat(fd).st_ino)

    def is_durable(pattern: str) -> bool:
        inodes = {path.stat().st_ino for path in tmp_path.glob(pattern)}
        return bool(inodes) and inodes <= synced_inodes

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(disk, "_FULL_SYNC", F_FULLFSYNC)
    monkeypatch.setattr(fcntl, "fcntl", full_sync)
    for name in ("fsync", "fdatasync", "posix_fallocate", "posix_fadvise"):
        monkeypatch.delattr(os, name)

    with kvstore.open_embedded_sync("store") as kv:
        kv.put(b"first", b"")
        synced_inodes.clear()
        kv.put(b"cups", b"3")
        assert is_durable("store/wal/*")
        kv.backup("backup")
        assert is_durable("backup")
    with kvstore.open_embedded_sync("store") as kv:
        assert kv.get(b"cups").value == b"3"
    load_secret("A_SECRET")
    assert is_durable("data/secrets/*")
    assert is_durable("data/secrets")


def test_rejected_descriptor_limit_falls_back_to_open_max(monkeypatch: pytest.MonkeyPatch) -> None:
    setrlimit = Mock(side_effect=[ValueError("current limit exceeds maximum limit"), None])
    monkeypatch.setattr(resource, "getrlimit", lambda _: (256, resource.RLIM_INFINITY))
    monkeypatch.setattr(resource, "setrlimit", setrlimit)
    raise_limit()
    setrlimit.assert_called_with(resource.RLIMIT_NOFILE, (10_240, resource.RLIM_INFINITY))


def test_only_platform_aware_files_use_fsync_or_linux_only_calls() -> None:
    modules = {module.__name__: module for module in LINUX_ONLY}
    words = ["fsync", *" ".join(LINUX_ONLY.values()).split()]
    for path in sources("kvstore", "services", "examples"):
        text = path.read_text(encoding="utf-8")
        if relative_path(path) in PLATFORM_AWARE_FILES or not any(word in text for word in words):
            continue
        for node in ast.walk(ast.parse(text)):
            if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name) and node.value.id in modules:
                prefixes = tuple(LINUX_ONLY[modules[node.value.id]].split())
                is_unportable = node.attr == "fsync" or (node.attr.startswith(prefixes) and node.attr != "O_DIRECTORY")
                assert not is_unportable, (
                    f"{relative_path(path)}:{node.lineno} uses {node.attr}: see kvstore/system/files/disk.py"
                )


@pytest.mark.parametrize("sync", [disk.sync, disk.sync_data])
def test_full_sync_falls_back_to_fsync_only_if_unsupported(sync: object, monkeypatch: pytest.MonkeyPatch) -> None:
    assert callable(sync)
    errors = [errno.EIO, errno.ENOTSUP]
    synced = []

    def fail(fd: int, command: int) -> None:
        raise OSError(errors.pop(0), "failed")

    monkeypatch.setattr(disk, "_FULL_SYNC", F_FULLFSYNC)
    monkeypatch.setattr(fcntl, "fcntl", fail)
    monkeypatch.setattr(os, "fsync", synced.append)
    with pytest.raises(OSError, match="failed"):
        sync(7)
    sync(8)
    assert synced == [8]


def test_allocate_without_fallocate_checks_free_space(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(os, "posix_fallocate", raising=False)
    path = tmp_path / "file"
    path.write_bytes(b"abc")
    with path.open("r+b") as file:
        disk.allocate(file.fileno(), 5)
        disk.allocate(file.fileno(), 2)
        with pytest.raises(OSError, match=os.strerror(errno.ENOSPC)):
            disk.allocate(file.fileno(), 2**62)
    assert path.read_bytes() == b"abc\0\0"
