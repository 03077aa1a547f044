"""EVAL, EVALSHA and SCRIPT."""

from __future__ import annotations

from collections.abc import Sequence

from kvstore.redis.gateway.cluster.store import NO_REVISION
from kvstore.redis.gateway.connections.connection import Connection, handler
from kvstore.redis.gateway.connections.permissions import Permission
from kvstore.redis.gateway.resp.requests import Command
from kvstore.redis.gateway.scripts.contention import ScriptRun
from kvstore.redis.gateway.scripts.runs import NO_SCRIPT, Part, declared_keys
from kvstore.redis.gateway.scripts.script_cache import LUA_COMMANDS, resolve_scripts
from kvstore.redis.protocol.errors import CommandError, wrong_arity
from kvstore.redis.protocol.reply import encode_error


@handler("EVAL", -3, Permission.REDIS)
@handler("EVAL_RO", -3, Permission.REDIS)
@handler("EVALSHA", -3, Permission.REDIS)
@handler("EVALSHA_RO", -3, Permission.REDIS)
def run_script(connection: Connection, args: Command) -> bytes | None:
    keys = declared_keys(args)
    script_cache = connection.backend.script_cache
    if (command := script_cache.resolve_cached(args)) is not None:
        run_code(connection, command, keys)
        return None

    async def fetch_and_run() -> None:
        (command,) = await resolve_scripts(script_cache, [args])
        if command == args:
            raise CommandError(NO_SCRIPT)
        run_code(connection, command, keys)

    connection.run_async(fetch_and_run())
    return None


def run_code(connection: Connection, command: Command, keys: Sequence[bytes]) -> None:
    """Run a script or function, batched with any that are pipelined behind it, and send the replies."""
    pipeline = _Pipeline(connection)
    connection.run_in_sandbox(
        ScriptRun(
            connection.database,
            connection.protocol,
            [command],
            keys,
            pipeline.on_reply,
            connection.deadline,
            pipeline=pipeline,
        )
    )


class _Pipeline:
    """The scripts and functions queued behind a connection's current one. Implements `contention.Pipeline`."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self.parts: list[Part] = []

    def extend_batch(self, limit: int) -> None:
        self.parts += self._connection.extend_batch(limit, self._to_part)

    def unbatch(self) -> None:
        self._connection.unbatch()
        self.parts = []

    def on_reply(self, reply: bytes, revision: int) -> None:
        if revision == NO_REVISION:  # repeat the error for every script
            self._connection.send_reply(self._connection.client_error(reply) * (1 + len(self.parts)))
        else:
            self._connection.send_store_reply(reply, revision)

    def _to_part(self, args: Command) -> Part | None:
        """Convert a command to a `Part`, or return None if it cannot join the batch."""
        connection = self._connection
        if args[0].upper() not in LUA_COMMANDS:
            return None
        try:
            keys = declared_keys(args)
        except CommandError:
            return None
        command = connection.backend.script_cache.resolve_cached(args)
        return None if command is None else Part(connection.database, connection.protocol, [command], keys)


@handler("SCRIPT", -2, dict.fromkeys(b"EXISTS FLUSH KILL LOAD".split(), Permission.REDIS))
def script(connection: Connection, args: Command) -> bytes | None:
    script_cache = connection.backend.script_cache
    subcommand = args[1].upper()

    async def load() -> bytes:
        await connection.backend.runner_for(connection.store).check(args[2], connection.deadline, is_library=False)
        return connection.encode(await script_cache.load(args[2]))

    async def exists() -> bytes:
        return connection.encode([int(await script_cache.find(sha) is not None) for sha in args[2:]])

    async def flush() -> bytes:
        await script_cache.flush(connection.store.client)
        return connection.encode("OK")

    if subcommand == b"LOAD" and len(args) == 3:
        connection.run_async(load())
    elif subcommand == b"EXISTS" and len(args) > 2:
        connection.run_async(exists())
    elif subcommand == b"FLUSH" and (len(args) == 2 or (len(args) == 3 and args[2].upper() in (b"ASYNC", b"SYNC"))):
        connection.run_async(flush())
    elif subcommand == b"KILL" and len(args) == 2:
        return encode_error("NOTBUSY No scripts in execution right now.")
    elif subcommand == b"FLUSH":
        raise CommandError("ERR SCRIPT FLUSH only support SYNC|ASYNC option")
    else:
        raise wrong_arity(f"script|{subcommand.decode().lower()}")
    return None
