"""Every command that the gateway handles itself declares a permission, which is enforced."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvstore.redis.gateway.connections.connection import HANDLERS, Connection, handler
from kvstore.redis.gateway.connections.permissions import Permission
from tests.kvstore.redis.gateway.connections import FakeConnection, log_in, secured_gateway
from tests.kvstore.server.single_node import SECRET

# The commands that need no permissions, listed explicitly so that none is added by accident.
HARMLESS_COMMANDS = (
    "ACL AUTH CLIENT COMMAND DISCARD HELLO INFO LASTSAVE MULTI PUNSUBSCRIBE QUIT RESET ROLE SELECT SENTINEL"
)
HARMLESS_COMMANDS += " UNSUBSCRIBE UNWATCH WAIT"
# The gateway validates these commands' arguments before it contacts the cluster.
ARGUMENTS = {
    b"BLMOVE": "a b LEFT LEFT 1",
    b"BLMPOP": "1 1 a LEFT",
    b"BZMPOP": "1 1 a MIN",
    b"XREAD": "BLOCK 1 STREAMS a $",
    b"XREADGROUP": "GROUP g c BLOCK 1 STREAMS a >",
}


def declared_permissions() -> list[tuple[list[bytes], Permission]]:
    """Return a sample call and the required permission for every command and subcommand."""
    calls = []
    for name, spec in HANDLERS.items():
        if isinstance(spec.permissions, Permission):
            calls.append(
                ([name, *ARGUMENTS.get(name, "0 " * (abs(spec.arity) - 1)).encode().split()], spec.permissions)
            )
        else:
            calls += [([name, *subcommand.split()], permission) for subcommand, permission in spec.permissions.items()]
    return calls


async def test_clients_without_permissions_run_only_harmless_commands(tmp_path: Path) -> None:
    harmless = {
        args[0].decode()
        for args, permission in declared_permissions()
        if permission in (Permission.NONE, Permission.LOGIN)
    }
    assert harmless == set(HARMLESS_COMMANDS.split())
    async with secured_gateway(tmp_path) as (gateway, _):
        anonymous = FakeConnection(gateway)
        conn = await log_in(gateway, "none")
        for args, permission in declared_permissions():
            if permission is not Permission.NONE:
                assert (await anonymous.run(*args)).startswith("NOAUTH"), args
            if args == [b"EXEC"]:
                await conn.run("MULTI")
                await conn.run("GET", "a")
            if permission not in (Permission.NONE, Permission.LOGIN):
                assert str(await conn.run(*args)).startswith("NOPERM"), args
        assert not gateway.backend.script_cache.count


async def test_undeclared_subcommand_is_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def run(connection: Connection, args: list[bytes]) -> bytes:
        return b"+ran\r\n"

    monkeypatch.setitem(HANDLERS, b"NEW", HANDLERS[b"ROLE"])  # ensures removal at teardown
    with pytest.raises(TypeError, match="permissions"):
        handler("NEW", -1)  # type: ignore[call-arg]
    handler("NEW", -1, {b"KNOWN": Permission.LOGIN})(run)
    async with secured_gateway(tmp_path) as (gateway, _):
        conn = await log_in(gateway, "ops")
        assert await conn.run("NEW", "known") == b"ran"
        for args in (["NEW"], ["NEW", "other"]):
            assert (await conn.run(*args)).startswith("ERR unknown subcommand")


async def test_pubsub_requires_message_permission_even_in_a_transaction(tmp_path: Path) -> None:
    async with secured_gateway(tmp_path) as (gateway, ops):
        subscriber = await log_in(gateway, "first")
        conn = await log_in(gateway, "second")
        await subscriber.run("SUBSCRIBE", "secret")
        assert await conn.run("PUBSUB", "CHANNELS") == [b"secret"]
        await conn.run("MULTI")
        await conn.run("PUBSUB", "CHANNELS")
        await ops.access_change("second", read=[b"redis/0/"], write=[b"redis/0/"])
        assert str(await conn.run("EXEC")).startswith("NOPERM")
        assert str(await conn.run("PUBSUB", "NUMSUB", "secret")).startswith("NOPERM")


async def test_config_set_is_private_to_each_access_key(tmp_path: Path) -> None:
    async with secured_gateway(tmp_path) as (gateway, _):
        first = await log_in(gateway, "first")
        second = await log_in(gateway, "second")
        assert await first.run("CONFIG", "SET", "lua-time-limit", "7") == b"OK"
        assert [await conn.run("CONFIG", "GET", "lua-*") for conn in (first, second)] == [[b"lua-time-limit", b"7"], []]
        assert "limited to 64" in await first.run("CONFIG", "SET", "lua-time-limit", "7" * 65)


async def test_key_named_default_is_isolated_from_passwordless_clients(tmp_path: Path) -> None:
    async with secured_gateway(tmp_path) as (gateway, ops):
        await ops.access_add("default", secret=SECRET)
        local = FakeConnection(gateway)
        conn = await log_in(gateway, "default")
        local._connection.admit(gateway.backend.default_store, "default")
        await local.run("SET", "a", "1")
        assert await conn.run("CLIENT", "KILL", "USER", "default") == 0
        assert b"cmdstat_set" not in await conn.run("INFO", "commandstats")
