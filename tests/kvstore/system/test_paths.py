"""A relative path keeps its meaning when the working directory changes."""

from __future__ import annotations

from collections.abc import Iterator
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


@pytest.fixture
def elsewhere(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Change to the directory `a`, and return its sibling `b`."""
    for name in ("a", "b"):
        (tmp_path / name).mkdir()
    monkeypatch.chdir(tmp_path / "a")
    return tmp_path / "b"


async def test_a_store_stays_in_its_directory(elsewhere: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with kvstore.open_embedded(elsewhere / "shop.data") as theirs:
        await theirs.put(b"whose", b"theirs")
    store = kvstore.open_embedded("shop.data")
    monkeypatch.chdir(elsewhere)
    async with store:
        await store.put(b"whose", b"ours")
    async with kvstore.open_embedded("shop.data") as theirs:
        found = await theirs.get(b"whose")
        assert found is not None
        assert found.value == b"theirs"
    assert (elsewhere.parent / "a" / "shop.data" / "META").is_file()


async def test_emails_and_the_sandbox_s_books_stay_in_their_directories(
    elsewhere: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    mailer = FileMailer("mail")
    books = Books(Path("books"))
    monkeypatch.chdir(elsewhere)
    await mailer.send(EmailMessage("1", "notice", "ada@example.com", "", "Subject", "Text"))
    await books.close()
    assert list(elsewhere.iterdir()) == []
    assert sorted(path.name for path in (elsewhere.parent / "a").iterdir()) == ["books", "mail"]


def options_of(command: click.Command, name: str) -> Iterator[tuple[str, click.Parameter]]:
    if isinstance(command, click.Group):
        context = click.Context(command)
        for inner in command.list_commands(context):
            subcommand = command.get_command(context, inner)
            assert subcommand is not None
            yield from options_of(subcommand, f"{name} {inner}")
    for parameter in command.params:
        yield f"{name} {parameter.name}", parameter


def test_every_path_that_a_command_takes_is_made_absolute() -> None:
    paths = {name: option.type for name, option in options_of(cli, "kvstore") if isinstance(option.type, click.Path)}
    assert "kvstore serve data_dir" in paths
    assert [name for name, type in paths.items() if not isinstance(type, AbsolutePath)] == []


def test_a_tilde_is_the_home_directory_unless_something_has_that_name(
    elsewhere: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(elsewhere))
    assert absolute_path("~/shop.data") == str(elsewhere / "shop.data")
    here = Path("~/shop.data")  # created by a version that did not expand `~`
    here.mkdir(parents=True)
    assert absolute_path("~/shop.data") == str(here.absolute())


def test_an_empty_path_or_a_deleted_working_directory_is_refused(
    elsewhere: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(StartupError, match="the path is empty"):
        kvstore.open_embedded("")
    monkeypatch.chdir(elsewhere)
    elsewhere.rmdir()
    with pytest.raises(StartupError, match="the working directory was deleted"):
        absolute_path("shop.data")
    assert absolute_path("/shop.data") == "/shop.data"
