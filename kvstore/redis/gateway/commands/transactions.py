"""MULTI, EXEC, DISCARD, WATCH and UNWATCH.

The commands of a transaction wait here, and go to the store as one block. WATCH notes the revisions of keys. The store
runs the block only if they are still the same.
"""

from __future__ import annotations

from contextlib import suppress

from kvstore.protocol.model import Block, WatchedKey
from kvstore.redis import answers
from kvstore.redis.arguments.registry import COMMANDS
from kvstore.redis.gateway.cluster.cursors import COMMANDS as WITH_CURSOR
from kvstore.redis.gateway.cluster.store import NO_REVISION, refusal
from kvstore.redis.gateway.commands.information import info_text, read_counts
from kvstore.redis.gateway.connections.connection import HANDLERS, Connection, Transaction, handler
from kvstore.redis.gateway.connections.rights import Right
from kvstore.redis.gateway.resp.replies import split
from kvstore.redis.gateway.resp.requests import OVERHEAD_BYTES, Command
from kvstore.redis.gateway.scripts.contention import ScriptRun
from kvstore.redis.gateway.scripts.runs import keys_of
from kvstore.redis.gateway.scripts.texts import RUN_LUA, with_texts
from kvstore.redis.protocol.errors import CommandError
from kvstore.redis.protocol.reply import NO_LIST, error

# The replies that the gateway makes itself, such as that to CLIENT LIST, in one transaction.
_LOCAL_BYTES_MAX = 8 * 1024 * 1024


@handler("MULTI", 1, Right.LOGIN)
def multi(connection: Connection, args: Command) -> bytes:
    if connection.transaction is not None:
        raise CommandError("ERR MULTI calls can not be nested")
    connection.transaction = Transaction()
    return b"+OK\r\n"


def _leave(connection: Connection) -> None:
    """End the transaction, and watch nothing any more."""
    connection.transaction = None
    connection.watched.clear()


@handler("DISCARD", 1, Right.LOGIN)
def discard(connection: Connection, args: Command) -> bytes:
    if connection.transaction is None:
        raise CommandError("ERR DISCARD without MULTI")
    _leave(connection)
    return b"+OK\r\n"


@handler("UNWATCH", 1, Right.LOGIN, is_local=True)
def unwatch(connection: Connection, args: Command) -> bytes:
    connection.watched.clear()
    return b"+OK\r\n"


@handler("WATCH", -2, Right.KEYS)
def watch(connection: Connection, args: Command) -> bytes | None:
    if connection.transaction is not None:
        raise CommandError("ERR WATCH inside MULTI is not allowed")
    database = connection.database

    def noted(reply: bytes, at_revision: int) -> bytes:
        if reply[:1] != b"*":
            return reply
        revisions = [int(part[1:]) for part in split(reply[reply.index(b"\n") + 1 :])]
        if not connection.watched:
            connection.watched_bytes = 0
        for key, revision in zip(args[1:], revisions, strict=True):
            if (database, key) not in connection.watched:
                connection.watched_bytes += len(key) + 5 * OVERHEAD_BYTES
            # The client may read a key that comes and goes after this. So it matters since when there was none.
            connection.watched.setdefault((database, key), WatchedKey(database, key, revision or -at_revision))
        return b"+OK\r\n"

    connection.run([b"_REVISIONS", *args[1:]], noted, writes=False)
    return None


@handler("EXEC", -1, Right.KEYS)
def execute(connection: Connection, args: Command) -> bytes | None:
    transaction, watched = connection.transaction, tuple(connection.watched.values())
    if len(args) > 1:
        _leave(connection)
        raise CommandError("EXECABORT Transaction discarded because of: wrong number of arguments for 'exec' command")
    if transaction is None:
        raise CommandError("ERR EXEC without MULTI")
    _leave(connection)
    if transaction.is_broken:
        raise CommandError("EXECABORT Transaction discarded because of previous errors.")
    connection.running_bytes += transaction.size_bytes
    return connection.run_with(transaction.rights, _Execution(connection, transaction.commands, watched).begin)


class _Execution:
    """A transaction on its way to the store."""

    def __init__(self, connection: Connection, commands: list[Command], watched: tuple[WatchedKey, ...]) -> None:
        self._connection = connection
        self._commands = commands
        self._watched = watched
        # The others are answered here, when the store has run these.
        self._stored = [args for args in commands if not _is_local(args)]

    def begin(self) -> None:
        connection, stored = self._connection, self._stored
        names = {args[0].upper() for args in stored}
        if names & RUN_LUA or names & WITH_CURSOR.keys():
            self._run_in_sandbox()
            return
        writes = any(COMMANDS[name].writes for name in names)
        block = Block(connection.database, connection.protocol, tuple(map(tuple, stored)), self._watched)
        size_bytes = sum([len(argument) for args in stored for argument in args])
        connection.store.run(block, self._answered, writes=writes, size_bytes=size_bytes, until=connection.until)

    def _run_in_sandbox(self) -> None:
        """Run the transaction here, because it has scripts, or replies that are too large for one request."""
        connection = self._connection

        async def run() -> None:
            commands = await with_texts(connection.backend.texts, self._stored)
            keys: list[bytes] = []
            for args in self._stored:
                name = args[0].upper()
                keys += keys_of(args) if name in RUN_LUA else COMMANDS[name].keys.of(args)
            until = connection.until
            script_run = ScriptRun(
                connection.database, connection.protocol, commands, keys, self._answered, until, self._watched
            )
            connection.run_in_sandbox(script_run)

        connection.work(run())

    def _answered(self, response: bytes, revision: int) -> None:
        connection = self._connection

        async def after_counts() -> None:
            await read_counts(connection)
            self._finish(response, revision)

        if len(self._stored) != len(self._commands) and any(args[0].upper() == b"INFO" for args in self._commands):
            connection.work(after_counts())
        else:
            self._finish(response, revision)

    def _finish(self, response: bytes, revision: int) -> None:
        connection = self._connection
        if response == answers.CHANGED:
            reply = connection.encode(NO_LIST)
        elif response == answers.TOO_LARGE:
            self._run_in_sandbox()
            return
        elif response[:1].isalpha():
            reply = refusal(response)
        elif revision == NO_REVISION:
            reply = connection.told(response)
        else:
            if len(self._stored) != len(self._commands):
                response = self._with_local(split(response))
            connection.statistics.count_errors(self._commands, response)
            reply = b"*%d\r\n%b" % (len(self._commands), response)
            for args in self._commands:
                if args[0].upper() == b"SELECT":
                    with suppress(CommandError):  # the client gets this error as the reply to the command
                        connection.select(args[1])
        connection.answer(reply)

    def _with_local(self, stored: list[bytes]) -> bytes:
        """Return all replies in order: those of the store, and those that are answered here."""
        replies, rest, local_bytes = [], iter(stored), 0
        for args in self._commands:
            if not _is_local(args):
                replies.append(next(rest))
            elif local_bytes > _LOCAL_BYTES_MAX:
                replies.append(error("ERR not run: the replies before it are too large"))
            else:
                name = args[0].upper()
                replies.append((info_text if name == b"INFO" else HANDLERS[name])(self._connection, args) or b"")
                local_bytes += len(replies[-1])
        return b"".join(replies)


def _is_local(args: Command) -> bool:
    found = HANDLERS.get(args[0].upper())
    return found is not None and found.is_local
