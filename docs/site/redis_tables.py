"""Generates docs/reference/redis.md from a running gateway and the limits in the code."""

from __future__ import annotations

import asyncio
import tomllib
from collections.abc import Iterable, Iterator

from bench.rig.environment import ROOT
from docs.site.markup import table
from kvstore.protocol.model import (
    BLOCK_ARGUMENTS_MAX,
    BLOCK_BYTES_MAX,
    BLOCK_COMMANDS_MAX,
    BLOCK_RECORDS_MAX,
    REPLACED_BYTES_MAX,
    SCANNED_BYTES_MAX,
    VALUE_BYTES_MAX,
)
from kvstore.redis.gateway.resp.requests import ARGUMENT_BYTES_MAX
from kvstore.redis.protocol.reply import REPLY_BYTES_MAX
from kvstore.redis.storage.database import KEY_NAME_BYTES_MAX, STRING_BYTES_MAX
from kvstore.work import WORK_US_MAX
from tests.kvstore.redis.command_lists import command_groups, documented_commands, probe_support


def page() -> Iterator[str]:
    yield "# Redis commands and limits"
    yield (
        "The commands that [differ from Redis](../store/redis.md#a-little-different) or\n"
        "[are missing](../store/redis.md#not-there) are listed with the gateway's guide."
    )
    yield from _commands()
    yield "## Limits"
    yield _limits()
    yield "## Third-party test suites"
    yield (
        "`make verify NAME='redis-suite fakeredis'` runs the tests of Redis and those of fakeredis on the gateway.\n"
        "These do not pass:"
    )
    yield _failures()


def _commands() -> Iterator[str]:
    """Yield tables of the commands that behave as in Redis, and of those that lack subcommands."""
    groups = command_groups()
    supported = asyncio.run(probe_support())
    differing_commands = documented_commands("A little different")
    identical_by_group: dict[str, list[str]] = {group: [] for group in groups.values()}
    incomplete_rows = []
    for name in sorted(name for name in groups if "|" not in name and supported[name]):
        if text := _describe_subcommands(name, supported):
            incomplete_rows.append((_format_names([name]), text))
        elif name not in differing_commands:
            identical_by_group[groups[name]].append(name)
    identical_rows = [(group, _format_names(names)) for group, names in identical_by_group.items() if names]
    yield "## Identical to Redis"
    yield table(("group", "commands"), identical_rows)
    yield "## Missing subcommands"
    yield table(("command", "subcommands"), incomplete_rows)


def _describe_subcommands(name: str, supported: dict[str, bool]) -> str:
    """Describe a command's missing subcommands, if any. HELP is ignored, because no command supports it."""
    by_support: dict[bool, list[str]] = {True: [], False: []}
    for full_name, is_supported in supported.items():
        command, _, subcommand = full_name.partition("|")
        if command == name and subcommand not in ("", "help"):
            by_support[is_supported].append(f"`{subcommand.upper()}`")
    if not by_support[False]:
        return ""
    if len(by_support[True]) < len(by_support[False]):
        return f"Supports only {' and '.join(by_support[True])}"
    return f"Does not support {', '.join(by_support[False])}"


def _format_names(names: Iterable[str]) -> str:
    return " ".join(f"`{name.upper()}`" for name in names)


def _limits() -> str:
    """Return a table of the limits that apply to clients."""
    rows = {
        "a string value": f"{STRING_BYTES_MAX:,} bytes",
        "a member of another type, such as a field with its value": f"{VALUE_BYTES_MAX >> 20} MiB",
        "a key name": f"{KEY_NAME_BYTES_MAX:,} bytes",
        "a command, a whole transaction, or the writes of a script": f"{BLOCK_BYTES_MAX >> 20} MiB, "
        f"{BLOCK_COMMANDS_MAX:,} commands and {BLOCK_ARGUMENTS_MAX:,} arguments",
        "the work done by any of these, if it writes": f"[{WORK_US_MAX / 1e6:g} s of counted work]"
        "(../develop/bounded-work.md). Most [large writes](../store/redis.md#limits) reach this limit first",
        "records written and deleted": f"{BLOCK_RECORDS_MAX:,} records. Each member of a large key is one record, "
        "or two in a sorted set. A time to live adds another",
        "total size of the records accessed": f"{SCANNED_BYTES_MAX >> 20} MiB read, {REPLACED_BYTES_MAX >> 20} MiB "
        "replaced or deleted, and about 50 MiB created and replaced in total",
        "a script argument": f"{ARGUMENT_BYTES_MAX >> 20} MiB",
        "a reply": f"{REPLY_BYTES_MAX >> 20} MiB",
        "a pattern": "about 6,000 bytes, or about 30 bytes against a 1 MiB member",
        "a `PUBLISH` message": "1 MiB, including the channel name",
    }
    return table(("what", "at most"), rows.items())


def _failures() -> str:
    """Return a table of the Redis and fakeredis tests that fail or are skipped on the gateway."""
    rows = []
    for suite, file in (("Redis", "tcl.toml"), ("fakeredis", "fakeredis.toml")):
        expected = tomllib.loads((ROOT / "tests/campaigns/redis_suites/upstream" / file).read_text(encoding="utf-8"))
        for entry in (*expected["fails"], *expected.get("skipped", ())):
            tests = ", ".join(f"`{name.partition('::')[2]}`" for name in entry["tests"])
            rows.append((entry["reason"], f"{suite}{', sometimes' if entry.get('sometimes') else ''}: {tests}"))
    return table(("reason", "tests"), rows)
