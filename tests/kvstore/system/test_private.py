"""Other users of the machine cannot read or modify data and secrets, regardless of the umask."""

from __future__ import annotations

import ast
import asyncio
import os
import re
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

import kvstore
from demo.sandbox.books import Books
from kvstore.cli.main import cli, run
from services.__main__ import main as services
from services.admin.supervisor import _Process, _stop
from services.shared.emails.mailers import EmailMessage, FileMailer
from tests.kvstore.cli.commands import walk_options
from tests.support.imports import relative_path, sources

HELPER_MODULES = {"kvstore/system/files/private.py", "services/shared/private_files.py"}
# This module copies only public assets, for a proxy that runs as another user.
EXEMPT_MODULES = {"services/pages/serving/proxy_files.py"}
FILE_CREATION_PATTERN = re.compile(r"open\(|mkdir\(|makedirs\(|touch\(|write_text\(|write_bytes\(|copy\w+\(")


@pytest.fixture
def workdir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    monkeypatch.chdir(tmp_path)
    old_umask = os.umask(0)
    yield tmp_path
    os.umask(old_umask)


def exposed_entries(directory: Path) -> list[str]:
    """Return the entries of `directory` that other users can access, without recursing."""
    return sorted(path.name for path in directory.iterdir() if path.stat().st_mode & 0o077)


async def test_store_backup_and_restored_data_are_private(workdir: Path, capsys: pytest.CaptureFixture[str]) -> None:
    existing_dir = workdir / "data"
    existing_dir.mkdir()
    async with kvstore.open_embedded("data") as kv:
        await kv.put(b"password", b"secret")
        Path("file").touch()
        await kv.backup("file", overwrite=True)
        async with kvstore.open_embedded("new/below/it"):
            assert exposed_entries(workdir / "data") == []
    assert exposed_entries(workdir) == ["data"]
    Path("file").chmod(0o644)  # as after a careless copy
    assert await asyncio.to_thread(run, ["restore", "file", "--data-dir", "restored"]) == 0
    assert exposed_entries(workdir) == ["data", "file"]
    assert "warning: other users of this machine can read" in capsys.readouterr().err


async def test_emails_payments_and_logs_are_private(workdir: Path) -> None:
    for name in ("mail", "data", "data/logs"):
        (workdir / name).mkdir()
    (workdir / "data/logs/users.log").touch()
    await FileMailer("mail").send(EmailMessage("reset/7/ab", "reset", "ada@example.com", "7.token", "Subject", "Text"))
    await Books(Path("new/books")).close()
    process = _Process("echo a line", {}, Path("data/logs/users.log"))
    process.reader.join()
    _stop({"users": process})
    assert exposed_entries(workdir) == ["data", "mail"]
    assert exposed_entries(workdir / "mail") == exposed_entries(workdir / "data/logs") == []


def test_every_file_is_written_by_a_helper_that_keeps_it_private() -> None:
    violations = [
        f"{relative_path(path)}:{call.lineno}: {ast.unparse(call)}"
        for path in sources("kvstore", "services")
        if relative_path(path) not in HELPER_MODULES | EXEMPT_MODULES
        and FILE_CREATION_PATTERN.search(source := path.read_text())
        for call in ast.walk(ast.parse(source))
        if isinstance(call, ast.Call) and relies_on_umask(call)
    ]
    assert violations == []


def relies_on_umask(call: ast.Call) -> bool:
    """Return whether the call creates a file or directory whose permissions depend on the umask."""
    name = call.func.attr if isinstance(call.func, ast.Attribute) else getattr(call.func, "id", "")
    if name in {"mkdir", "makedirs", "touch", "copyfile", "copy2", "copytree"}:
        return [ast.unparse(mode) for mode in call.args[1:]] != [str(0o700)]
    if name in {"write_text", "write_bytes"}:
        return isinstance(call.func, ast.Attribute)  # the plain function `write_bytes` only prints
    if ast.unparse(call.func) == "archive.open":  # a member of a ZIP archive
        return False
    if name == "open" and ast.unparse(call.func) == "os.open":
        return "O_CREAT" in ast.unparse(call) and [ast.unparse(mode) for mode in call.args[2:]] != [str(0o600)]
    modes = [
        value.value for value in [*call.args[:2], *(keyword.value for keyword in call.keywords)] if is_write_mode(value)
    ]
    return name == "open" and bool(modes) and not any(keyword.arg == "opener" for keyword in call.keywords)


def is_write_mode(value: ast.expr) -> bool:
    return isinstance(value, ast.Constant) and re.fullmatch(r"[rbt]*[wax+][rbt+]*", str(value.value)) is not None


def test_no_command_takes_a_secret_as_an_argument() -> None:
    """Process arguments are visible to all local users.

    The cluster token is not a secret: it only distinguishes clusters, and any client can read the id derived from it.
    """
    names = [
        name
        for command, program in ((cli, "kvstore"), (services, "services"))
        for name, option in walk_options(command, program)
        if isinstance(option, click.Option) and not option.is_flag and not isinstance(option.type, click.Path)
        if re.search("password|secret|token|api_key", str(option.name))
    ]
    assert names == ["kvstore restore cluster_token", "kvstore serve cluster_token"]
