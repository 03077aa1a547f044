"""Every command that the gateway handles itself declares a permission, which is enforced."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvstore.redis.gateway.connections.connection import HANDLERS, Connection, handler
from kvstore.redis.gateway.connections.permissions import Permission
from tests.kvstore.redis.gateway.test_shares import Line, closed_gateway, logged_in
from tests.kvstore.server.access.test_access import SECRET

# The commands that need no permissions, listed explicitly so that none is added by accident.
HARMLESS = "ACL AUTH CLIENT COMMAND DISCARD HELLO INFO LASTSAVE MULTI PUNSUBSCRIBE QUIT RESET ROLE SELECT SENTINEL"
HARMLESS += " UNSUBSCRIBE UNWATCH WAIT"
# The gateway validates these commands' arguments before it contacts the cluster.
ARGUMENTS = {
    b"BLMOVE": "a b LEFT LEFT 1",
    b"BLMPOP": "1 1 a LEFT",
    b"BZMPOP": "1 1 a MIN",
    b"XREAD": "BLOCK 1 STREAMS a $",
    b"XREADGROUP": "GROUP g c BLOCK 1 STREAMS a >",
}


def declared() -> list[tuple[list[bytes], Permission]]:
    """Return a sample call and the required permission for every command and subcommand."""
    found = []
    for name, one in HANDLERS.items():
        if isinstance(one.needs, Permission):
            found.append(([name, *ARGUMENTS.get(name, "0 " * (abs(one.count) - 1)).encode().split()], one.needs))
        else:
            found += [([name, *what.split()], right) for what, right in one.needs.items()]
    return found


async def test_a_stranger_and_a_key_without_rights_run_only_harmless_commands(tmp_path: Path) -> None:
    harmless = {args[0].decode() for args, right in declared() if right in (Permission.NONE, Permission.LOGIN)}
    assert harmless == set(HARMLESS.split())
    async with closed_gateway(tmp_path) as (gateway, _):
        stranger, line = Line(gateway), await logged_in(gateway, "none")
        for args, right in declared():
            if right is not Permission.NONE:
                assert (await stranger.run(*args)).startswith("NOAUTH"), args
            if args == [b"EXEC"]:
                await line.run("MULTI")
                await line.run("GET", "a")
            if right not in (Permission.NONE, Permission.LOGIN):
                assert str(await line.run(*args)).startswith("NOPERM"), args
        assert not gateway.backend.script_cache.count


async def test_a_subcommand_without_a_declaration_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def run(connection: Connection, args: list[bytes]) -> bytes:
        return b"+ran\r\n"

    monkeypatch.setitem(HANDLERS, b"NEW", HANDLERS[b"ROLE"])  # ensures removal at teardown
    with pytest.raises(TypeError, match="needs"):
        handler("NEW", -1)  # type: ignore[call-arg]
    handler("NEW", -1, {b"KNOWN": Permission.LOGIN})(run)
    async with closed_gateway(tmp_path) as (gateway, _):
        line = await logged_in(gateway, "ops")
        assert await line.run("NEW", "known") == b"ran"
        for args in (["NEW"], ["NEW", "other"]):
            assert (await line.run(*args)).startswith("ERR unknown subcommand")


async def test_channels_need_the_right_for_messages_also_in_a_transaction(tmp_path: Path) -> None:
    async with closed_gateway(tmp_path) as (gateway, ops):
        subscriber, line = await logged_in(gateway, "first"), await logged_in(gateway, "second")
        await subscriber.run("SUBSCRIBE", "secret")
        assert await line.run("PUBSUB", "CHANNELS") == [b"secret"]
        await line.run("MULTI")
        await line.run("PUBSUB", "CHANNELS")
        await ops.access_change("second", read=[b"redis/0/"], write=[b"redis/0/"])
        assert str(await line.run("EXEC")).startswith("NOPERM")
        assert str(await line.run("PUBSUB", "NUMSUB", "secret")).startswith("NOPERM")


async def test_a_key_does_not_change_the_settings_that_others_see(tmp_path: Path) -> None:
    async with closed_gateway(tmp_path) as (gateway, _):
        first, second = await logged_in(gateway, "first"), await logged_in(gateway, "second")
        assert await first.run("CONFIG", "SET", "lua-time-limit", "7") == b"OK"
        assert [await one.run("CONFIG", "GET", "lua-*") for one in (first, second)] == [[b"lua-time-limit", b"7"], []]
        assert "limited to 64" in await first.run("CONFIG", "SET", "lua-time-limit", "7" * 65)


async def test_a_key_with_the_name_default_does_not_reach_clients_without_a_password(tmp_path: Path) -> None:
    async with closed_gateway(tmp_path) as (gateway, ops):
        await ops.access_add("default", secret=SECRET)
        local, line = Line(gateway), await logged_in(gateway, "default")
        local._connection.admit(gateway.backend.default_store, "default")
        await local.run("SET", "a", "1")
        assert await line.run("CLIENT", "KILL", "USER", "default") == 0
        assert b"cmdstat_set" not in await line.run("INFO", "commandstats")
