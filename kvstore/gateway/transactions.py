"""MULTI, EXEC, DISCARD, WATCH and UNWATCH.

The commands of a transaction wait here, and go to the store as one block. WATCH notes the revisions of keys. The store
runs the block only if they are still the same.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from kvstore.gateway.cursors import COMMANDS as WITH_CURSOR
from kvstore.gateway.handlers import HANDLERS, handler
from kvstore.gateway.replies import split
from kvstore.gateway.requests import OVERHEAD_BYTES, Command, size_of
from kvstore.gateway.runs import CALL_FUNCTIONS, keys_of
from kvstore.gateway.scripts import RUN_SCRIPTS, with_texts
from kvstore.gateway.steps import Job
from kvstore.gateway.store import NO_REVISION, refusal
from kvstore.protocol.model import Block, WatchedKey
from kvstore.redis import answers
from kvstore.redis.errors import CommandError
from kvstore.redis.registry import COMMANDS
from kvstore.redis.reply import NO_LIST, error
from kvstore.redis.run import find_public

if TYPE_CHECKING:
    from kvstore.gateway.connection import Connection

_RUN_LUA = RUN_SCRIPTS | CALL_FUNCTIONS
# The store takes far fewer. The gateway handles all commands of a transaction in one turn of its loop.
_COMMANDS_MAX = 100_000
# The replies that the gateway makes itself, such as that to CLIENT LIST, in one transaction.
_LOCAL_BYTES_MAX = 8 * 1024 * 1024


class Transaction:
    """The commands between MULTI and EXEC. `is_broken` is true if one of them was refused."""

    def __init__(self) -> None:
        self.commands: list[Command] = []
        self.size_bytes = 0
        self.is_broken = False

    def add(self, args: Command) -> bytes:
        """Add a command, and return the reply."""
        name = args[0].upper()
        try:
            if len(self.commands) >= _COMMANDS_MAX:
                raise CommandError(f"ERR a transaction may have at most {_COMMANDS_MAX} commands")
            if name in _RUN_LUA:
                keys_of(args)
            elif name in HANDLERS and HANDLERS[name].is_local:
                HANDLERS[name].check(args)
            elif name in HANDLERS and name not in COMMANDS:
                raise CommandError("ERR Command not allowed inside a transaction")
            else:
                find_public(args)
        except CommandError as wrong:
            self.is_broken = True
            return error(wrong.text)
        self.commands.append(args)
        self.size_bytes += size_of(args)
        return b"+QUEUED\r\n"


@handler("MULTI", 1)
def multi(connection: Connection, args: Command) -> bytes:
    if connection.transaction is not None:
        raise CommandError("ERR MULTI calls can not be nested")
    connection.transaction = Transaction()
    return b"+OK\r\n"


def _leave(connection: Connection) -> None:
    """End the transaction, and watch nothing any more."""
    connection.transaction = None
    connection.watched.clear()


@handler("DISCARD", 1)
def discard(connection: Connection, args: Command) -> bytes:
    if connection.transaction is None:
        raise CommandError("ERR DISCARD without MULTI")
    _leave(connection)
    return b"+OK\r\n"


@handler("UNWATCH", 1, is_local=True)
def unwatch(connection: Connection, args: Command) -> bytes:
    connection.watched.clear()
    return b"+OK\r\n"


@handler("WATCH", -2)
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


@handler("EXEC", -1)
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
    _Execution(connection, transaction.commands, watched).begin()
    return None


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
        if names & _RUN_LUA or names & WITH_CURSOR.keys():
            self._run_steps()
            return
        writes = any(COMMANDS[name].writes for name in names)
        block = Block(connection.database, connection.protocol, tuple(map(tuple, stored)), self._watched)
        size_bytes = sum([len(argument) for args in stored for argument in args])
        connection.store.run(block, self._answered, writes=writes, size_bytes=size_bytes, until=connection.until)

    def _run_steps(self) -> None:
        """Run the transaction here, because it has scripts, or replies that are too large for one request."""
        connection = self._connection

        async def run() -> None:
            steps = await with_texts(connection.gateway.texts, self._stored)
            keys: list[bytes] = []
            for args in self._stored:
                name = args[0].upper()
                keys += keys_of(args) if name in _RUN_LUA else COMMANDS[name].keys.of(args)
            until = connection.until
            job = Job(connection.database, connection.protocol, steps, keys, self._answered, until, self._watched)
            connection.run_steps(job)

        connection.work(run())

    def _answered(self, answer: bytes, revision: int) -> None:
        connection = self._connection
        if answer == answers.CHANGED:
            reply = connection.encode(NO_LIST)
        elif answer == answers.TOO_LARGE:
            self._run_steps()
            return
        elif answer[:1].isalpha():
            reply = refusal(answer)
        elif revision == NO_REVISION:
            reply = connection.told(answer)
        else:
            if len(self._stored) != len(self._commands):
                answer = self._with_local(split(answer))
            reply = b"*%d\r\n%b" % (len(self._commands), answer)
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
                replies.append(HANDLERS[args[0].upper()](self._connection, args) or b"")
                local_bytes += len(replies[-1])
        return b"".join(replies)


def _is_local(args: Command) -> bool:
    found = HANDLERS.get(args[0].upper())
    return found is not None and found.is_local
