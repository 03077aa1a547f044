"""Writes the tables in docs/store/redis.md: `python -m tests.kvstore.redis.page`.

`commands.txt` lists the commands of Redis. Each is sent to a gateway, to see whether it is there. This file only says
how a command differs from Redis's, and why one is missing.
"""

from __future__ import annotations

import asyncio
import re
import tempfile
import tomllib
from collections.abc import Iterable
from pathlib import Path
from random import Random
from typing import Final

from kvstore.protocol.model import (
    BLOCK_ARGUMENTS_MAX,
    BLOCK_BYTES_MAX,
    BLOCK_COMMANDS_MAX,
    BLOCK_RECORDS_MAX,
    REPLACED_BYTES_MAX,
    SCANNED_BYTES_MAX,
    VALUE_BYTES_MAX,
)
from kvstore.redis.gateway.requests import ARGUMENT_BYTES_MAX
from kvstore.redis.reply import REPLY_BYTES_MAX
from kvstore.redis.storage.database import KEY_NAME_BYTES_MAX, STRING_BYTES_MAX
from kvstore.work import WORK_US_MAX
from tests.support.fakes.gateway import OwnGateway, RedisClient
from tests.support.marks import filled
from tests.support.rig.cluster import ROOT
from tests.support.stores import embedded_store

PAGE: Final = ROOT / "docs/store/redis.md"
LIST: Final = Path(__file__).with_name("commands.txt")
_ARGUMENTS_MAX = 4  # of a subcommand, until the gateway says something else than that it does not know it

DIFFERS: Final = {
    "BGREWRITEAOF BGSAVE SAVE": "They do nothing: each write is on the disks of most nodes before it is answered",
    "BITFIELD SETBIT": f"A string has at most {8 * STRING_BYTES_MAX:,} bits. Each change writes the whole string to "
    "the disks, so divide a large bitmap among several keys",
    "CLIENT": "It knows the clients of this gateway",
    "COMMAND": "DOCS returns nothing. LIST ignores FILTERBY. GETKEYS does not know scripts, functions and WATCH",
    "CONFIG": "Only `notify-keyspace-events` can be changed. Other settings are fixed, or have no effect",
    "DBSIZE": "An expired key counts until it is deleted, a second or two later. In a script, it reads all keys",
    "EVAL EVALSHA EVAL_RO EVALSHA_RO": "A script may take 4 seconds and 64 MiB. Its commands that write have the "
    "limits of a transaction. It cannot call COMMAND, INFO, LASTSAVE or PUBSUB. It may "
    "[list keys](#scripts-that-list-keys)",
    "FCALL FCALL_RO FUNCTION": "See [Functions](#functions)",
    "FLUSHALL FLUSHDB": "A large database is deleted in several steps, not at one moment. It may take longer "
    "than 5 seconds, and ends if its client gives up waiting",
    "GEORADIUS GEORADIUS_RO GEORADIUSBYMEMBER GEORADIUSBYMEMBER_RO GEOSEARCH GEOSEARCHSTORE": "Without ASC or DESC, "
    "the order may be another one. STOREDIST may differ in the last digits",
    "HINCRBYFLOAT INCRBYFLOAT": "Results have up to 17 decimals, and Redis rounds them to 64 bits. "
    "Hexadecimal numbers are refused",
    "HRANDFIELD SPOP SRANDMEMBER ZRANDMEMBER": "If a key has more than 1,000 members, some are chosen more often than "
    "others",
    "HSCAN SCAN SSCAN ZSCAN": "A cursor belongs to its gateway. At another one, or after a restart, it gets "
    "[an error](#several-gateways)",
    "INFO": "See [Statistics](#statistics). A field that is not counted is left out",
    "LASTSAVE": "It returns the present time",
    "MEMORY": "USAGE returns about how much a node needs on its disk",
    "MULTI": "AUTH, CONFIG, FUNCTION, HELLO, SCRIPT, SUBSCRIBE and its like cannot be part of a transaction",
    "OBJECT": "ENCODING names the form that Redis would choose for the size of the key. IDLETIME is always 0",
    "PFADD PFCOUNT PFMERGE": "The counts are the same, and Redis can read the values. From about 100 elements on, a "
    "value has 12 KiB",
    "PUBLISH": "It returns the number of subscribers at this gateway, but 0 in a transaction or script. The message "
    "reaches those of all gateways",
    "PUBSUB": "It knows the subscribers of this gateway",
    "RANDOMKEY": "It chooses one of the first 1,000 keys",
    "ROLE": "A gateway is always a master without replicas",
    "SCRIPT": "The store keeps 1,000 loaded scripts, or 64 MiB of them. Only their own gateway knows further ones",
    "SORT SORT_RO": "ALPHA compares bytes, whatever the language of the machine is",
    "TIME": "It counts in milliseconds. Up to 1,000 calls that run together get different microseconds. For a member "
    "that must be unique, add a random part",
    "WAIT": "It returns at once, with the number of other nodes that surely have each write: one in a cluster of three",
    "XADD XTRIM": "With `~`, whole hundreds of entries are deleted",
    "XAUTOCLAIM XREAD XREADGROUP": "They return at most 1 MiB, and the next call returns the rest",
    "XINFO": "The numbers of radix trees are only plausible",
    "ZCOUNT ZRANK ZREVRANK": "A large set from before 1.0.0 gets its index of counts while it is changed, about "
    "2,000 members with each change. Until then, they read the members that they count",
    "ZLEXCOUNT": "If members have different scores, it reads all that it counts. Redis does not specify this case",
    "ZRANGEBYLEX ZREMRANGEBYLEX ZREVRANGEBYLEX": "If members have different scores, all that are in the range are "
    "found. Redis does not specify this case",
}
"""How commands differ. Missing subcommands are found without this."""
MISSING: Final = {
    "ASKING CLUSTER FAILOVER PSYNC READONLY READWRITE REPLCONF REPLICAOF RESTORE-ASKING SLAVEOF SPUBLISH SSUBSCRIBE "
    "SUNSUBSCRIBE SYNC": "They belong to Redis Cluster, or to replicas of Redis. The nodes of kvstore copy all data by "
    "themselves",
    "DEBUG LATENCY LOLWUT MONITOR PFDEBUG PFSELFTEST SHUTDOWN SLOWLOG": "They look into a single server. A cluster has "
    "[alarms and metrics](operations.md#alarms)",
    "DUMP MIGRATE RESTORE": "They use the form in which Redis holds keys in its memory. `kvstore redis import` copies "
    "keys, and `kvstore backup` saves them",
    "MODULE": "Modules run inside Redis",
    "SWAPDB": "One call could hold up all other requests",
}
"""Why commands are not there."""


async def there() -> dict[str, bool]:
    """Return for each command and subcommand of Redis whether the gateway knows it."""
    found = {}
    with tempfile.TemporaryDirectory() as directory:
        async with embedded_store(directory) as store:
            gateway = OwnGateway(store, Random(1))
            with gateway.connected() as client:
                for name in names():
                    found[name] = await _knows(client, name)
            await gateway.stop()
    return found


async def _knows(client: RedisClient, name: str) -> bool:
    """Return whether the gateway knows a command. A subcommand is tried with more and more arguments."""
    words = tuple(word.encode() for word in name.split("|"))
    if len(words) == 1:
        (reply,) = await client.run((b"COMMAND", b"INFO", *words))
        return bool(reply != [None])
    for count in range(_ARGUMENTS_MAX + 1):
        (reply,) = await client.run((*words, *[b"x"] * count))
        if not re.search("unknown subcommand|here is only", str(reply)):
            return True
    return False


def names() -> dict[str, str]:
    """Return all commands and subcommands of Redis, with their groups."""
    groups = (line.split(": ") for line in LIST.read_text().splitlines() if line[0] != "#")
    return {name: group for group, found in groups for name in found.split()}


def tables() -> str:
    """Return three tables: the commands that are the same, those that differ, and those that are missing.

    Raises `ValueError` if `DIFFERS` or `MISSING` is wrong or incomplete.
    """
    groups, known = names(), asyncio.run(there())
    commands = [name for name in groups if "|" not in name]
    absent = {name.upper() for name in commands if not known[name]}
    explained = {name for found in MISSING for name in found.split()}
    if absent != explained:
        raise ValueError(f"correct MISSING: {sorted(absent ^ explained)}")
    differences = {name: text for found, text in DIFFERS.items() for name in found.split()}
    if not differences.keys() <= {name.upper() for name in commands} - absent:
        raise ValueError("DIFFERS names commands that are not there")
    same: dict[str, list[str]] = {group: [] for group in groups.values()}
    different: dict[str, list[str]] = {}
    for name in sorted(commands):
        texts = [differences.get(name.upper(), ""), _subcommands(name, known)]
        if any(texts) and known[name]:
            different.setdefault(". ".join(filter(None, texts)), []).append(name)
        elif known[name]:
            same[groups[name]].append(name)
    return "\n\n".join(
        [
            "**The same as in Redis**",
            _table("about", "commands", [(group, _listed(found)) for group, found in same.items() if found]),
            "**A little different**",
            _table("commands", "difference", [(_listed(found), text) for text, found in different.items()]),
            "**Not there**",
            _table("commands", "reason", [(_listed(found.split()), reason) for found, reason in MISSING.items()]),
        ]
    )


def _subcommands(name: str, known: dict[str, bool]) -> str:
    """Say which subcommands a command has, if some are missing. No command has HELP."""
    have: dict[bool, list[str]] = {True: [], False: []}
    for one, is_there in known.items():
        command, _, subcommand = one.partition("|")
        if command == name and subcommand not in ("", "help"):
            have[is_there].append(f"`{subcommand.upper()}`")
    if not have[False]:
        return ""
    if len(have[True]) < len(have[False]):
        return f"It has only {' and '.join(have[True])}"
    return f"It does not have {', '.join(have[False])}"


def _listed(found: Iterable[str]) -> str:
    return " ".join(f"`{name.upper()}`" for name in found)


def _table(first: str, second: str, rows: Iterable[tuple[str, str]]) -> str:
    return "\n".join([f"| {first} | {second} |", "|---|---|", *[f"| {left} | {right} |" for left, right in rows]])


def limits() -> str:
    """Return a table of the limits that a program can meet."""
    rows = {
        "the value of a string": f"{STRING_BYTES_MAX:,} bytes",
        "a member of another type, such as a field with its value": f"{VALUE_BYTES_MAX >> 20} MiB",
        "the name of a key": f"{KEY_NAME_BYTES_MAX:,} bytes",
        "a command, a whole transaction, or the writes of a script": f"{BLOCK_BYTES_MAX >> 20} MiB, "
        f"{BLOCK_COMMANDS_MAX:,} commands and {BLOCK_ARGUMENTS_MAX:,} arguments",
        "the work of each of these, if it writes": f"[{WORK_US_MAX / 1e6:g} s of counted work]"
        "(architecture.md#work-is-counted-and-cut-into-slices). Most large writes meet this limit first: see below",
        "what it writes and deletes": f"{BLOCK_RECORDS_MAX:,} records. Each member of a large key is a record. In a "
        "sorted set, it is two. A time to live is one more",
        "the bytes of its records": f"{SCANNED_BYTES_MAX >> 20} MiB that it reads, {REPLACED_BYTES_MAX >> 20} MiB that "
        "it replaces or deletes, and about 50 MiB that it makes and replaces together",
        "an argument of a script": f"{ARGUMENT_BYTES_MAX >> 20} MiB",
        "a reply": f"{REPLY_BYTES_MAX >> 20} MiB",
        "a pattern": "about 6,000 bytes. With a member of 1 MiB, about 30 bytes",
        "a message of `PUBLISH`": "1 MiB with its channel",
    }
    return _table("", "at most", rows.items())


def failures() -> str:
    """Return a table of the tests of Redis and of fakeredis that fail here, or do not run."""
    rows = []
    for suite, file in (("Redis", "tcl.toml"), ("fakeredis", "fakeredis.toml")):
        known = tomllib.loads((ROOT / "tests/campaigns/redis_suites" / file).read_text(encoding="utf-8"))
        for one in (*known["fails"], *known.get("skipped", ())):
            tests = ", ".join(f"`{name.partition('::')[2]}`" for name in one["tests"])
            rows.append((one["reason"], f"{suite}{', sometimes' if one.get('sometimes') else ''}: {tests}"))
    return _table("reason", "tests", rows)


PARTS: Final = {"limits": limits, "failures": failures, "commands": tables}


def main() -> None:
    PAGE.write_text(filled(PAGE.read_text(encoding="utf-8"), PARTS), encoding="utf-8")
    print(f"{PAGE.name} is written")


if __name__ == "__main__":
    main()
