"""A relative path keeps its meaning when the working directory changes."""

from __future__ import annotations

from pathlib import Path

import click
import pytest

import kvstore
from demo.sandbox.books import Books
from kvstore.cli.main import cli
from kvstore.cli.shared.options import AbsolutePath
from kvstore.protocol.errors import StartupError
from kvstore.system.files.paths import absolute_path
from services.shared.emails.mailers import EmailMessage, FileMailer
from tests.kvstore.cli.commands import walk_options


@pytest.fixture
def other_dir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Change to the directory `a`, and return its sibling `b`."""
    for name in ("a", "b"):
        (tmp_path / name).mkdir()
    monkeypatch.chdir(tmp_path / "a")
    return tmp_path / "b"


async def test_store_keeps_its_directory_after_chdir(other_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with kvstore.open_embedded(other_dir / "shop.data") as theirs:
        await theirs.put(b"whose", b"theirs")
    store = kvstore.open_embedded("shop.data")
    monkeypatch.chdir(other_dir)
    async with store:
        await store.put(b"whose", b"ours")
    async with kvstore.open_embedded("shop.data") as theirs:
        record = await theirs.get(b"whose")
        assert record is not None
        assert record.value == b"theirs"
    assert (other_dir.parent / "a" / "shop.data" / "META").is_file()


async def test_mailer_and_payment_sandbox_keep_directories_after_chdir(
    other_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    mailer = FileMailer("mail")
    books = Books(Path("books"))
    monkeypatch.chdir(other_dir)
    await mailer.send(EmailMessage("1", "notice", "ada@example.com", "", "Subject", "Text"))
    await books.close()
    assert list(other_dir.iterdir()) == []
    assert sorted(path.name for path in (other_dir.parent / "a").iterdir()) == ["books", "mail"]


def test_every_cli_path_is_made_absolute() -> None:
    paths = {name: option.type for name, option in walk_options(cli, "kvstore") if isinstance(option.type, click.Path)}
    assert "kvstore serve data_dir" in paths
    assert [name for name, type in paths.items() if not isinstance(type, AbsolutePath)] == []


def test_tilde_is_expanded_unless_the_literal_path_exists(other_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(other_dir))
    assert absolute_path("~/shop.data") == str(other_dir / "shop.data")
    literal = Path("~/shop.data")  # created by a version that did not expand `~`
    literal.mkdir(parents=True)
    assert absolute_path("~/shop.data") == str(literal.absolute())


def test_empty_path_or_deleted_working_directory_is_rejected(other_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(StartupError, match="the path is empty"):
        kvstore.open_embedded("")
    monkeypatch.chdir(other_dir)
    other_dir.rmdir()
    with pytest.raises(StartupError, match="the working directory was deleted"):
        absolute_path("shop.data")
    assert absolute_path("/shop.data") == "/shop.data"
