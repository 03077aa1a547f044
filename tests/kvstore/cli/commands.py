"""Runs the command line in-process, and lists its options."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

import click
import pytest

from kvstore.cli.main import run


class Shell:
    """Runs CLI commands with the URL most recently passed to `use`."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], address: str) -> None:
        self._monkeypatch = monkeypatch
        self._capsys = capsys
        self._address = address
        self.use(address)

    def use(self, line: str) -> None:
        """Switch to a URL printed by a command, replacing port 0 with the port that the OS assigned."""
        url = line.strip().removeprefix("KVSTORE_URL=").replace("127.0.0.1:0", self._address)
        self._monkeypatch.setenv("KVSTORE_URL", url)

    async def __call__(self, *arguments: str, code: int = 0) -> str:
        """Run a command, assert its exit code, and return stdout on success or stderr on failure."""
        exit_code = await asyncio.to_thread(run, list(arguments))
        out, err = self._capsys.readouterr()
        assert exit_code == code, err
        return out if code == 0 else err


def walk_options(command: click.Command, name: str) -> Iterator[tuple[str, click.Parameter]]:
    if isinstance(command, click.Group):
        context = click.Context(command)
        for subcommand_name in command.list_commands(context):
            subcommand = command.get_command(context, subcommand_name)
            assert subcommand is not None
            yield from walk_options(subcommand, f"{name} {subcommand_name}")
    for parameter in command.params:
        yield f"{name} {parameter.name}", parameter
