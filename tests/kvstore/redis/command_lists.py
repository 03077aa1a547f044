"""Lists of Redis commands: all of them, those that the gateway supports, and those in docs/store/redis.md."""

from __future__ import annotations

import re
import tempfile
from pathlib import Path
from random import Random
from typing import Final

from bench.rig.environment import ROOT
from tests.support.fakes.gateway import InProcessGateway, RedisClient
from tests.support.stores import embedded_store

PAGE: Final = ROOT / "docs/store/redis.md"
COMMANDS_FILE: Final = Path(__file__).with_name("commands.txt")
_ARGUMENTS_MAX = 4  # the most arguments with which a subcommand is probed


async def probe_support() -> dict[str, bool]:
    """Map each Redis command and subcommand to whether the gateway supports it."""
    support = {}
    with tempfile.TemporaryDirectory() as directory:
        async with embedded_store(directory) as store:
            gateway = InProcessGateway(store, Random(1))
            with gateway.connected() as client:
                for name in command_groups():
                    support[name] = await _is_supported(client, name)
            await gateway.stop()
    return support


async def _is_supported(client: RedisClient, name: str) -> bool:
    """Return whether the gateway supports a command, trying subcommands with increasing numbers of arguments."""
    words = tuple(word.encode() for word in name.split("|"))
    if len(words) == 1:
        (reply,) = await client.run((b"COMMAND", b"INFO", *words))
        return bool(reply != [None])
    for count in range(_ARGUMENTS_MAX + 1):
        (reply,) = await client.run((*words, *[b"x"] * count))
        if not re.search("unknown subcommand|Only ACL WHOAMI", str(reply)):
            return True
    return False


def command_groups() -> dict[str, str]:
    """Map each Redis command and subcommand to its group."""
    groups = (line.split(": ") for line in COMMANDS_FILE.read_text().splitlines() if line[0] != "#")
    return {name: group for group, commands in groups for name in commands.split()}


def documented_commands(heading: str) -> set[str]:
    """Return the lower-cased commands in the first column of the table under `heading`."""
    table = PAGE.read_text(encoding="utf-8").partition(f"### {heading}\n")[2].partition("\n#")[0]
    return {name.strip("`").lower() for cell in re.findall(r"(?m)^\| (`.*?`) \|", table) for name in cell.split()}
