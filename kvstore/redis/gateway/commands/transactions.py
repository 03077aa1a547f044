"""MULTI, EXEC, DISCARD, WATCH and UNWATCH.

The gateway queues a transaction's commands and sends them to the store as one block. WATCH records the revisions of
keys, and the store runs the block only if they are unchanged.
"""

from __future__ import annotations

from contextlib import suppress

from kvstore.protocol.model import Block, WatchedKey
from kvstore.redis.arguments.registry import COMMANDS
from kvstore.redis.gateway.cluster.cursors import CURSOR_INDEXES
from kvstore.redis.gateway.cluster.store import NO_REVISION, rejection_reply
from kvstore.redis.gateway.commands.information import refresh_counts, render_info
from kvstore.redis.gateway.connections.connection import HANDLERS, Connection, Transaction, handler
from kvstore.redis.gateway.connections.permissions import Permission
from kvstore.redis.gateway.resp.replies import split
from kvstore.redis.gateway.resp.requests import OVERHEAD_BYTES, Command
from kvstore.redis.gateway.scripts.contention import ScriptRun
from kvstore.redis.gateway.scripts.runs import declared_keys
from kvstore.redis.gateway.scripts.script_cache import LUA_COMMANDS, resolve_scripts
from kvstore.redis.protocol import block_replies
from kvstore.redis.protocol.errors import CommandError
from kvstore.redis.protocol.reply import NULL_ARRAY, encode_error

# Per-transaction limit on replies that the gateway generates itself, such as CLIENT LIST.
_LOCAL_REPLY_BYTES_MAX = 8 * 1024 * 1024


@handler("MULTI", 1, Permission.LOGIN)
def multi(connection: Connection, args: Command) -> bytes:
    if connection.transaction is not None:
        raise CommandError("ERR MULTI calls can not be nested")
    connection.transaction = Transaction()
    return b"+OK\r\n"


def _end_transaction(connection: Connection) -> None:
    connection.transaction = None
    connection.watched.clear()


@handler("DISCARD", 1, Permission.LOGIN)
def discard(connection: Connection, args: Command) -> bytes:
    if connection.transaction is None:
        raise CommandError("ERR DISCARD without MULTI")
    _end_transaction(connection)
    return b"+OK\r\n"


@handler("UNWATCH", 1, Permission.LOGIN, is_local=True)
def unwatch(connection: Connection, args: Command) -> bytes:
    connection.watched.clear()
    return b"+OK\r\n"


@handler("WATCH", -2, Permission.KEYS)
def watch(connection: Connection, args: Command) -> bytes | None:
    if connection.transaction is not None:
        raise CommandError("ERR WATCH inside MULTI is not allowed")
    database = connection.database

    def on_reply(reply: bytes, at_revision: int) -> bytes:
        if reply[:1] != b"*":
            return reply
        revisions = [int(part[1:]) for part in split(reply[reply.index(b"\n") + 1 :])]
        if not connection.watched:
            connection.watched_bytes = 0
        for key, revision in zip(args[1:], revisions, strict=True):
            if (database, key) not in connection.watched:
                connection.watched_bytes += len(key) + 5 * OVERHEAD_BYTES
            # For a missing key, store the negated current revision, so that EXEC can detect that the key was created
            # and deleted again in between.
            connection.watched.setdefault((database, key), WatchedKey(database, key, revision or -at_revision))
        return b"+OK\r\n"

    connection.run([b"_REVISIONS", *args[1:]], on_reply, writes=False)
    return None


@handler("EXEC", -1, Permission.KEYS)
def execute(connection: Connection, args: Command) -> bytes | None:
    transaction = connection.transaction
    watched = tuple(connection.watched.values())
    if len(args) > 1:
        _end_transaction(connection)
        raise CommandError("EXECABORT Transaction discarded because of: wrong number of arguments for 'exec' command")
    if transaction is None:
        raise CommandError("ERR EXEC without MULTI")
    _end_transaction(connection)
    if transaction.has_errors:
        raise CommandError("EXECABORT Transaction discarded because of previous errors.")
    connection.running_bytes += transaction.size_bytes
    return connection.run_if_permitted(
        transaction.permissions, _Execution(connection, transaction.commands, watched).start
    )


class _Execution:
    def __init__(self, connection: Connection, commands: list[Command], watched: tuple[WatchedKey, ...]) -> None:
        self._connection = connection
        self._commands = commands
        self._watched = watched
        # Local commands run in the gateway after the store has run the rest.
        self._store_commands = [args for args in commands if not _is_local(args)]

    def start(self) -> None:
        connection = self._connection
        commands = self._store_commands
        names = {args[0].upper() for args in commands}
        if names & LUA_COMMANDS or names & CURSOR_INDEXES.keys():
            self._run_in_sandbox()
            return
        writes = any(COMMANDS[name].writes for name in names)
        block = Block(connection.database, connection.protocol, tuple(map(tuple, commands)), self._watched)
        size_bytes = sum([len(argument) for args in commands for argument in args])
        connection.store.run(block, self._on_reply, writes=writes, size_bytes=size_bytes, deadline=connection.deadline)

    def _run_in_sandbox(self) -> None:
        """Run a transaction that contains scripts or cursors, or whose replies are too large for one request."""
        connection = self._connection

        async def run() -> None:
            commands = await resolve_scripts(connection.backend.script_cache, self._store_commands)
            keys: list[bytes] = []
            for args in self._store_commands:
                name = args[0].upper()
                keys += declared_keys(args) if name in LUA_COMMANDS else COMMANDS[name].keys.extract(args)
            deadline = connection.deadline
            script_run = ScriptRun(
                connection.database, connection.protocol, commands, keys, self._on_reply, deadline, self._watched
            )
            connection.run_in_sandbox(script_run)

        connection.run_async(run())

    def _on_reply(self, reply: bytes, revision: int) -> None:
        connection = self._connection

        async def refresh_and_finish() -> None:
            await refresh_counts(connection)
            self._finish(reply, revision)

        if len(self._store_commands) != len(self._commands) and any(
            args[0].upper() == b"INFO" for args in self._commands
        ):
            connection.run_async(refresh_and_finish())
        else:
            self._finish(reply, revision)

    def _finish(self, block_reply: bytes, revision: int) -> None:
        connection = self._connection
        if block_reply == block_replies.CHANGED:
            reply = connection.encode(NULL_ARRAY)
        elif block_reply == block_replies.TOO_LARGE:
            self._run_in_sandbox()
            return
        elif block_reply[:1].isalpha():
            reply = rejection_reply(block_reply)
        elif revision == NO_REVISION:
            reply = connection.client_error(block_reply)
        else:
            if len(self._store_commands) != len(self._commands):
                block_reply = self._merge_local_replies(split(block_reply))
            connection.statistics.count_errors(self._commands, block_reply)
            reply = b"*%d\r\n%b" % (len(self._commands), block_reply)
            for args in self._commands:
                if args[0].upper() == b"SELECT":
                    with suppress(CommandError):  # already reported in the reply to this SELECT
                        connection.select(args[1])
        connection.send_reply(reply)

    def _merge_local_replies(self, store_replies: list[bytes]) -> bytes:
        replies = []
        rest = iter(store_replies)
        local_bytes = 0
        for args in self._commands:
            if not _is_local(args):
                replies.append(next(rest))
            elif local_bytes > _LOCAL_REPLY_BYTES_MAX:
                replies.append(encode_error("ERR not run: the preceding replies are too large"))
            else:
                name = args[0].upper()
                replies.append((render_info if name == b"INFO" else HANDLERS[name])(self._connection, args) or b"")
                local_bytes += len(replies[-1])
        return b"".join(replies)


def _is_local(args: Command) -> bool:
    command_handler = HANDLERS.get(args[0].upper())
    return command_handler is not None and command_handler.is_local
