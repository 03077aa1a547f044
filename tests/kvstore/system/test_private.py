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
from tests.kvstore.system.test_paths import options_of
from tests.support.imports import relative_path, sources

HELPERS = {"kvstore/system/files/private.py", "services/shared/private_files.py"}
PUBLIC = {
    "services/pages/serving/proxy_files.py"
}  # it copies only what anybody may download, for a proxy with another user
MAKES = re.compile(r"open\(|mkdir\(|makedirs\(|touch\(|write_text\(|write_bytes\(|copy\w+\(")


@pytest.fixture
def working(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Change to an empty directory and clear the umask."""
    monkeypatch.chdir(tmp_path)
    before = os.umask(0)
    yield tmp_path
    os.umask(before)


def exposed(directory: Path) -> list[str]:
    """Return the entries of `directory` that other users can access, without recursing."""
    return sorted(path.name for path in directory.iterdir() if path.stat().st_mode & 0o077)


async def test_others_cannot_read_a_store_its_backup_or_what_is_restored_from_it(
    working: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    made_by_an_operator = working / "data"
    made_by_an_operator.mkdir()
    async with kvstore.open_embedded("data") as kv:
        await kv.put(b"password", b"secret")
        Path("file").touch()
        await kv.backup("file", overwrite=True)
        async with kvstore.open_embedded("new/below/it"):
            assert exposed(working / "data") == []
    assert exposed(working) == ["data"]
    Path("file").chmod(0o644)  # as after a careless copy
    assert await asyncio.to_thread(run, ["restore", "file", "--data-dir", "restored"]) == 0
    assert exposed(working) == ["data", "file"]
    assert "warning: other users of this machine can read" in capsys.readouterr().err


async def test_others_cannot_read_emails_payments_and_logs(working: Path) -> None:
    for name in ("mail", "data", "data/logs"):
        (working / name).mkdir()
    (working / "data/logs/users.log").touch()
    await FileMailer("mail").send(EmailMessage("reset/7/ab", "reset", "ada@example.com", "7.token", "Subject", "Text"))
    await Books(Path("new/books")).close()
    process = _Process("echo a line", {}, Path("data/logs/users.log"))
    process.reader.join()
    _stop({"users": process})
    assert exposed(working) == ["data", "mail"]
    assert exposed(working / "mail") == exposed(working / "data/logs") == []


def test_every_file_is_written_by_a_helper_that_keeps_it_private() -> None:
    found = [
        f"{relative_path(path)}:{call.lineno}: {ast.unparse(call)}"
        for path in sources("kvstore", "services")
        if relative_path(path) not in HELPERS | PUBLIC and MAKES.search(source := path.read_text())
        for call in ast.walk(ast.parse(source))
        if isinstance(call, ast.Call) and makes_an_open_file(call)
    ]
    assert found == []


def makes_an_open_file(call: ast.Call) -> bool:
    """Return whether the call creates a file or directory whose permissions depend on the umask."""
    name = call.func.attr if isinstance(call.func, ast.Attribute) else getattr(call.func, "id", "")
    if name in {"mkdir", "makedirs", "touch", "copyfile", "copy2", "copytree"}:
        return [ast.unparse(mode) for mode in call.args[1:]] != [str(0o700)]
    if name in {"write_text", "write_bytes"}:
        return isinstance(call.func, ast.Attribute)  # cli/shared/text.py has a function of that name, which prints
    if ast.unparse(call.func) == "archive.open":  # a member of a ZIP archive
        return False
    if name == "open" and ast.unparse(call.func) == "os.open":
        return "O_CREAT" in ast.unparse(call) and [ast.unparse(mode) for mode in call.args[2:]] != ["384"]
    modes = [value.value for value in [*call.args[:2], *(one.value for one in call.keywords)] if is_mode(value)]
    return name == "open" and bool(modes) and not any(one.arg == "opener" for one in call.keywords)


def is_mode(value: ast.expr) -> bool:
    """Return whether `value` is a literal `open` mode that allows writing."""
    return isinstance(value, ast.Constant) and re.fullmatch(r"[rbt]*[wax+][rbt+]*", str(value.value)) is not None


def test_no_command_takes_a_secret_as_an_argument() -> None:
    """Process arguments are visible to all local users.

    The cluster token is not a secret: it only distinguishes clusters, and any client can read the id derived from it.
    """
    found = [
        name
        for command, program in ((cli, "kvstore"), (services, "services"))
        for name, option in options_of(command, program)
        if isinstance(option, click.Option) and not option.is_flag and not isinstance(option.type, click.Path)
        if re.search("password|secret|token|api_key", str(option.name))
    ]
    assert found == ["kvstore restore cluster_token", "kvstore serve cluster_token"]
