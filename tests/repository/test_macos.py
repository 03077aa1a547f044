"""The store and the shop need nothing that only Linux has. These tests hide it; they do not run on a Mac."""

from __future__ import annotations

import ast
import errno
import fcntl
import os
import subprocess
import sys
from pathlib import Path

import pytest

from kvstore.system.files import disk
from services.shared.private_files import sync_file
from tests.support.fakes.macos.sitecustomize import F_FULLFSYNC, ONLY_LINUX, is_hidden
from tests.support.imports import ROOT, name_of, sources
from tests.support.patience import PATIENCE_S

# Only these files may name such a call. They choose by what the system has.
CHOOSERS = {"kvstore/system/files/disk.py", "services/shared/private_files.py"}
PROGRAM = """
import os, pathlib, resource, sitecustomize, kvstore
from kvstore.system.descriptors import raise_limit
from services.shared.private_files import secret

def is_durable(pattern):
    found = [path.stat().st_ino for path in pathlib.Path().glob(pattern)]
    return found and set(found) <= set(sitecustomize.full_syncs)

assert not hasattr(os, "fdatasync")
with kvstore.open_embedded_sync("store") as kv:
    kv.put(b"first", b"")
    sitecustomize.full_syncs.clear()
    kv.put(b"cups", b"3")
    assert is_durable("store/wal/*")
    kv.backup("backup")
    assert is_durable("backup")
with kvstore.open_embedded_sync("store") as kv:
    assert kv.get(b"cups").value == b"3"
secret("A_SECRET")
assert is_durable("data/secrets/*") and is_durable("data/secrets")
raise_limit()
assert resource.getrlimit(resource.RLIMIT_NOFILE)[0] > 256
"""


def test_a_store_is_durable_with_what_macos_has(tmp_path: Path) -> None:
    environment = os.environ | {"PYTHONPATH": f"{ROOT}/tests/support/fakes/macos:{ROOT}"}
    command = [sys.executable, "-c", PROGRAM]
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, timeout=3 * PATIENCE_S)
    assert (done.returncode, done.stderr.decode()) == (0, "")


def test_no_other_file_names_a_call_that_macos_lacks_or_that_is_not_durable_there() -> None:
    modules = {module.__name__: module for module in ONLY_LINUX}
    words = ["fsync", *" ".join(ONLY_LINUX.values()).split()]
    for path in sources("kvstore", "services", "examples"):
        text = path.read_text(encoding="utf-8")
        if name_of(path) in CHOOSERS or not any(word in text for word in words):
            continue
        for node in ast.walk(ast.parse(text)):
            if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name) and node.value.id in modules:
                is_wrong = node.attr == "fsync" or is_hidden(modules[node.value.id], node.attr)
                assert not is_wrong, f"{name_of(path)}:{node.lineno} uses {node.attr}: see kvstore/system/files/disk.py"


@pytest.mark.parametrize("sync", [disk.sync, disk.sync_data, sync_file])
def test_fsync_stands_in_for_a_full_sync_only_if_the_file_system_has_none(
    sync: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert callable(sync)
    errors, synced = [errno.EIO, errno.ENOTSUP], []

    def fail(fd: int, command: int) -> None:
        raise OSError(errors.pop(0), "failed")

    monkeypatch.setattr(disk, "_FULL_SYNC", F_FULLFSYNC)
    monkeypatch.setattr(fcntl, "F_FULLFSYNC", F_FULLFSYNC, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", fail)
    monkeypatch.setattr(os, "fsync", synced.append)
    with pytest.raises(OSError, match="failed"):
        sync(7)
    sync(8)
    assert synced == [8]


def test_without_fallocate_a_file_grows_only_if_there_is_room(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(os, "posix_fallocate", raising=False)
    path = tmp_path / "file"
    path.write_bytes(b"abc")
    with path.open("r+b") as file:
        disk.allocate(file.fileno(), 5)
        disk.allocate(file.fileno(), 2)
        with pytest.raises(OSError, match=os.strerror(errno.ENOSPC)):
            disk.allocate(file.fileno(), 2**62)
    assert path.read_bytes() == b"abc\0\0"
