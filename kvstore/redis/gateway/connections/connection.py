"""The connection of one client: its commands in, and the replies out, in the same order.

Commands that only need the store are *plain*. All plain commands that have arrived run together, as one block. Other
commands run one at a time: `commands/` has them. While a command waits for its reply, those after it wait as well. Only
scripts that follow each other may `join`.

Every buffer is bounded. A connection is not read while `QUEUE_MAX` commands or `QUEUE_BYTES_MAX` wait. While a client
leaves `UNREAD_BYTES_MAX` unread, its commands wait. If a message comes then, the connection is closed: the client has
subscribed to more than it can read.

All that a connection holds counts in the share of its access key. If it grows beyond that share, it is closed. A
client that has not logged in is a *stranger*. It is not read while one of its commands waits, and it may send only
small ones.

The gateway's time for a connection is charged to its access key, or to the address of a stranger. While these have used
too much time, their connections begin no command, and are hardly read (`TimeShares`).

If a client closes or resets its connection, the commands that have arrived still run, up to the first blocking one.
Until then the connection keeps its place and its memory in the pools, so closed connections cannot pile up. If the
gateway ends a connection, as for QUIT or CLIENT KILL, the commands that wait are dropped.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import sys
from collections import deque
from collections.abc import Callable, Collection, Coroutine, Mapping, Sequence
from typing import TypeVar, cast

from msgspec import Struct

from kvstore.protocol.addresses import is_loopback
from kvstore.protocol.errors import KvError
from kvstore.protocol.model import BLOCK_ARGUMENTS_MAX, BLOCK_BYTES_MAX, BLOCK_COMMANDS_MAX, Block, WatchedKey
from kvstore.redis import answers
from kvstore.redis.arguments.registry import COMMANDS, helpful
from kvstore.redis.commands.keys import database_number
from kvstore.redis.gateway.cluster.pages import Pages, has_pages
from kvstore.redis.gateway.cluster.store import (
    INTERNAL_ERROR,
    LOADING,
    LOCAL,
    NO_REVISION,
    NOAUTH,
    NOT_RUN,
    TIMEOUT_S,
    Answered,
    Late,
    Store,
    error_reply,
    loading,
    refusal,
)
from kvstore.redis.gateway.cluster.timing import charged, wait_for_time
from kvstore.redis.gateway.connections.backend import Backend
from kvstore.redis.gateway.connections.rights import Right, check, is_granted
from kvstore.redis.gateway.connections.statistics import Statistics
from kvstore.redis.gateway.resp.replies import Unwanted
from kvstore.redis.gateway.resp.requests import OVERHEAD_BYTES, Command, Oversized, Requests, size_of
from kvstore.redis.gateway.scripts.contention import ScriptRun
from kvstore.redis.gateway.scripts.runs import keys_of
from kvstore.redis.gateway.scripts.texts import RUN_LUA
from kvstore.redis.internal.uploads import TOO_LARGE
from kvstore.redis.protocol.errors import CommandError, wrong_count
from kvstore.redis.protocol.reply import encode, error
from kvstore.redis.run import find_public
from kvstore.shares import Caller, Usage
from kvstore.system.descriptors import current_limit, shares_of
from kvstore.system.rate_limited_log import LOG_EVERY_S
from kvstore.system.sockets import last_peer, unread_bytes
from kvstore.system.tls.transport import TlsStream

_T = TypeVar("_T")
_log = logging.getLogger("kvstore")
# Programs send pipelines of some thousand commands, and read the replies only afterwards.
QUEUE_MAX = 10_000
QUEUE_BYTES_MAX = 64 * 1024 * 1024
UNREAD_BYTES_MAX = 32 * 1024 * 1024
# The memory of all connections that have logged in. The share of one access key has room for the largest reply.
MEMORY_BYTES_MAX = 1024 * 1024 * 1024
# The memory of all strangers. A client may send further commands right after AUTH, and one read takes up to 256 KiB.
STRANGERS_BYTES_MAX = 32 * 1024 * 1024
_STRANGER_COMMAND_BYTES_MAX = 16 * 1024  # as in Redis
# Each connection may hold this much, even if a pool is used up. It is enough to log in, and for most commands.
_GRANTED_BYTES = 4 * 1024
# After this many commands that need no store, as many KiB of their replies, or this time, other clients get their turn.
_AT_ONCE_MAX, _AT_ONCE_S = 256, 0.005
# Commands and bytes of one block. So a long pipeline does not hold up the commands of others.
_TOGETHER_MAX = 256
_TOGETHER_BYTES_MAX = 256 * 1024
# If a client closes this long after its last bytes, it has given up waiting. Few clients have a shorter timeout.
_GIVES_UP_S = 0.9
# The gateway answers a local command in one turn of its loop, and each argument may add to the reply.
_LOCAL_ARGUMENTS_MAX = 10_000
# The memory of the largest transaction that the store takes.
_TRANSACTION_BYTES_MAX = BLOCK_BYTES_MAX + OVERHEAD_BYTES * (BLOCK_ARGUMENTS_MAX + BLOCK_COMMANDS_MAX)


Handle = Callable[["Connection", Command], "bytes | None"]
"""Gets the connection and the whole command. Returns the reply, or None if it calls `Connection.answer` later."""


class Handler(Struct, frozen=True):
    """`count` is the number of arguments with the name, or the least number as a negative one. `needs` is the right for
    the command, or for each subcommand. A subcommand that it does not name is refused, with the `advice`. `is_local` is
    true if the handler never needs the store, so a transaction may contain the command."""

    handle: Handle
    count: int
    needs: Right | Mapping[bytes, Right]
    is_local: bool
    advice: str

    def __call__(self, connection: Connection, args: Command) -> bytes | None:
        """Run a command that has passed `check`, and whose right the client has. An error of the command is a reply."""
        try:
            if not isinstance(self.needs, Right) and len(args) == 2 and args[1].upper() == b"HELP":
                names = sorted(name.decode() for name in self.needs if name)
                return connection.encode(helpful(args[0].decode().upper(), names))
            return self.handle(connection, args)
        except CommandError as wrong:
            return error(wrong.text)

    def check(self, args: Command) -> Right:
        """Return the right that a call needs. Raises `CommandError` if it has none, or a wrong number of arguments."""
        if len(args) != self.count if self.count >= 0 else len(args) < -self.count:
            raise wrong_count(args[0].decode(errors="replace"))
        if self.is_local and len(args) > _LOCAL_ARGUMENTS_MAX:
            raise CommandError(f"ERR this command may have {_LOCAL_ARGUMENTS_MAX} arguments; ask for less at a time")
        if isinstance(self.needs, Right):
            return self.needs
        what = args[1][:128] if len(args) > 1 else b""
        if (right := self.needs.get(what.upper())) is not None:
            return right
        if what.upper() != b"HELP":
            advice = self.advice or f"Try {args[0].decode().upper()} HELP."
            raise CommandError(f"ERR unknown subcommand '{what.decode(errors='replace')}'. {advice}")
        if len(args) > 2:
            raise wrong_count(f"{args[0].decode()}|help")
        return Right.LOGIN


HANDLERS: dict[bytes, Handler] = {}


def handler(
    name: str, count: int, needs: Right | Mapping[bytes, Right], *, is_local: bool = False, advice: str = ""
) -> Callable[[Handle], Handle]:
    """Register the function as the handler of a command."""

    def register(handle: Handle) -> Handle:
        HANDLERS[name.encode()] = Handler(handle, count, needs, is_local, advice)
        return handle

    return register


class Transaction:
    """The commands between MULTI and EXEC. `is_broken` is true if one of them was refused. EXEC checks the `rights`
    that they need."""

    def __init__(self) -> None:
        self.rights: dict[Right, None] = {}
        self.commands: list[Command] = []
        self.size_bytes = 0
        self.is_broken = False

    def add(self, args: Command) -> bytes:
        """Add a command, and return the reply."""
        name = args[0].upper()
        try:
            if isinstance(args, Oversized):
                raise CommandError(args.text)
            if len(self.commands) >= BLOCK_COMMANDS_MAX or self.size_bytes > _TRANSACTION_BYTES_MAX:
                raise CommandError(TOO_LARGE)
            if name in RUN_LUA:
                keys_of(args)
                self.rights[HANDLERS[name].check(args)] = None
            elif name in HANDLERS and HANDLERS[name].is_local:
                self.rights[HANDLERS[name].check(args)] = None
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


class Connection(asyncio.Protocol):
    """`store` is the cluster, with the rights of this client, or None if it has to prove first who it is. `is_busy` is
    true while a command waits for its reply."""

    def __init__(self, connections: Connections) -> None:
        self.connections = connections
        self.backend = connections.backend
        self._time = connections.backend.time
        self.id: int = connections.next_id()
        self._store: Store | None = None
        self.user = ""
        self.name: bytes = b""
        self.database = 0
        self.protocol = 2
        self.transaction: Transaction | None = None
        self.watched: dict[tuple[int, bytes], WatchedKey] = {}
        self.channels: set[bytes] = set()
        self.patterns: set[bytes] = set()
        self.may_subscribe_until = 0.0
        self.later: list[bytes] | None = None
        """Messages that the client gets after the next reply. None: it gets them at once."""
        self.cancel_wait: Callable[[str], object] | None = None
        """Ends the waiting of a blocking command. Its argument says why: `timeout`, `error`, or empty if the client is
        gone."""
        self.peer = self.host = ""
        self.local_address = ""
        self.opened_at = self.used_at = self.backend.now()
        self.last_command = b""
        self.statistics = connections.statistics_of("")
        self._running: Sequence[Command] = ()
        self._singles = 0  # the commands, with the present one, that `join` leaves alone
        self.began_at = 0.0
        """When the commands that run now began, by `Backend.now`. The time of waiting for a key does not count."""
        self.is_busy = False
        self.until = 0.0
        """When the client has to get the next reply, in the time of the loop."""
        self.has_run = False
        """True if a command of this connection may have changed something."""
        self._may_write = False  # true if the commands that run now may change something
        self._is_refused = False  # the client has got `LOADING`, and will send everything again
        self.running_bytes = self.watched_bytes = self.subscribed_bytes = 0
        """The memory for the commands that run now, for `watched`, and for the subscriptions."""
        self._queued_bytes = self._counted_bytes = 0
        self._has_place = False
        self.is_closing = False
        """True if no further command will run."""
        self._is_ending = self._is_released = False
        self._plain: dict[bytes, bool] = {}  # empty until the client may use the store
        self._requests = Requests()
        self._queue: deque[Command] = deque()
        self._out: list[bytes] = []
        self._transport: asyncio.Transport | None = None
        self._is_paused = False
        self._reads = True
        self._feed_due = False
        self.has_sent_all = False
        """True if the client has closed the connection, or only its own half. TCP does not say which."""
        self.has_given_up = False
        """True if it has waited for a reply before that. It may send its commands again."""

    # --- asyncio.Protocol ---------------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        # The client may have sent its commands and a reset before the gateway has accepted its connection.
        peer = transport.get_extra_info("peername") or last_peer(transport.get_extra_info("socket"))
        self.peer, self.local_address = (
            f"{address[0]}:{address[1]}" if address else "" for address in (peer, transport.get_extra_info("sockname"))
        )
        self.host = self.peer.rpartition(":")[0]
        why_not = self.connections.opened(self)
        if why_not:
            self._write(error(why_not))
            self.close()

    def connection_lost(self, exc: Exception | None) -> None:
        transport, self._transport, self._is_paused = self._transport, None, False
        if self.is_closing:
            self._release()
            return
        # A reply to a client that has closed resets the connection, maybe before all its commands are read.
        if isinstance(exc, OSError) and transport is not None:
            rest = unread_bytes(transport.get_extra_info("socket"))
            if self.cancel_wait is None:
                self._receive(transport.decrypted(rest) if isinstance(transport, TlsStream) else rest)
        self.eof_received()

    def data_received(self, data: bytes) -> None:
        is_idle, began = not self.is_busy and not self._queue, self._time.now()
        self._receive(data)
        if is_idle and not self.is_closing:
            self._advance(began)
        else:
            self._time.charge_step(self._account, began)
        # A client that has only sent its first commands is read further. It may close before its BLPOP has begun.
        may_wait = self._time.waiting and self.cancel_wait is None and not (is_idle and self._queue)
        self._update_reading(is_held=bool(may_wait) and self._time.waits(self._account, self._update_reading))

    def _receive(self, data: bytes) -> None:
        if self.is_closing or self._is_ending:
            return
        self.statistics.received_bytes += len(data)
        commands = self._requests.feed(data)
        self._queue.extend(commands)
        self._queued_bytes += sum(map(size_of, commands))
        if data:
            self.used_at = self.backend.now()

    def eof_received(self) -> bool:
        """Return True to stay open for the commands that wait. Tools such as `nc` close their half after sending."""
        if not self.has_sent_all:
            self.has_sent_all = True
            self.has_given_up = self._reads and self.backend.now() - self.used_at > _GIVES_UP_S
        if not self.is_closing:
            self._advance()
            self._update_reading()
        return True

    def pause_writing(self) -> None:
        self._is_paused = True
        self._update_reading()

    def resume_writing(self) -> None:
        self._is_paused = False
        if self._queue and not self.is_busy:
            self._advance()
        self._update_reading()

    # --- for handlers -------------------------------------------------------------------------------------------------

    @property
    def store(self) -> Store:
        assert self._store is not None, "only commands that need no store run before that"
        return self._store

    @property
    def is_admitted(self) -> bool:
        return self._store is not None

    def admit(self, store: Store, user: str) -> None:
        """Let the client use the store, with the rights of `user`."""
        self._leave_pools()
        self._store = store
        if not self._is_released:
            self._has_place = True
            self.connections.places.add(store.caller)
        self.user = user
        self.statistics = self.connections.statistics_of(LOCAL if store is self.backend.own else user)
        self.statistics.log_ins += 1
        self.may_subscribe_until = 0.0
        self._plain = self.connections.plain

    def answer(self, reply: bytes) -> None:
        """Send the reply that a handler did not return at once, and go on."""
        self.is_busy = False
        self._count(reply)
        if self.is_closing:
            return
        self.note(reply)
        self._out.append(reply)
        self._advance()
        self._update_reading()

    def respond_at(self, response: bytes, revision: int) -> None:
        """Send what the store has answered."""
        if revision == NO_REVISION:
            response = self.told(response)
        self.answer(refusal(response) if response[:1].isalpha() else response)

    def push(self, message: bytes) -> None:
        """Send a message between the replies."""
        if self.later is not None:
            self.later.append(message)
            self.running_bytes += len(message)
        elif not self.is_closing:
            self._send_replies()
            self._write(message)
            if self._unread_bytes > UNREAD_BYTES_MAX:
                self.abort()
        self._count_memory()

    def run(
        self, args: Command, then: Callable[[bytes, int], bytes | None], *, writes: bool, on_late: Late | None = None
    ) -> None:
        """Run one command on the store. `then` gets its reply, and the revision at which it was given. It returns the
        reply for the client, or None if it answers later."""

        def answered(reply: bytes, revision: int) -> None:
            final = then(reply, revision)
            if final is not None:
                self.answer(final)

        self.submit([args], answered, writes=writes, size_bytes=sum(map(len, args)), on_late=on_late)

    def run_in_sandbox(self, script_run: ScriptRun) -> None:
        """Run commands that need more than one request to the store."""
        self.backend.runner_of(self.store).run(script_run)

    def join(self, most: int, prepare: Callable[[Command], _T | None]) -> list[_T]:
        """Let up to `most` of the next commands run with the present one, and return what `prepare` makes of them.
        They end before the first one for which it returns None. The response must have the replies of all of them."""
        queue, commands, prepared = self._queue, list(self._running), list[_T]()
        while queue and len(prepared) < most and self.running_bytes < _TOGETHER_BYTES_MAX and not self._singles:
            one = prepare(queue[0])
            if one is None:
                break
            prepared.append(one)
            commands.append(args := queue.popleft())
            self._queued_bytes -= size_of(args)
            self.running_bytes += size_of(args)
            self._may_write = self._may_write or args[0].upper() in _MAY_WRITE
        self._running = commands
        return prepared

    def put_back(self) -> None:
        """Undo `join`, because the commands cannot run together. They will run one by one."""
        self._running, joined = self._running[:1], self._running[1:]
        if joined and not (self.is_closing or self._is_ending):
            self._queue.extendleft(reversed(joined))
            size_bytes = sum(map(size_of, joined))
            self._queued_bytes += size_bytes
            self.running_bytes -= size_bytes
            self._singles = len(joined) + 1

    def work(self, coroutine: Coroutine[object, object, bytes | None]) -> None:
        """Let a coroutine find the reply. If it returns None, something else answers."""

        async def run() -> None:
            try:
                reply = await charged(self._time, self._account, coroutine)
            except CommandError as wrong:
                reply = self.told(error(wrong.text))
            except KvError as failure:
                reply = self.told(error_reply(failure))
            except Exception:
                _log.exception("a command failed because of a bug: %r", self.last_command)
                reply = INTERNAL_ERROR
            if reply is not None:
                self.answer(reply)

        self.backend.begin(run())

    def run_with(self, rights: Collection[Right], run: Callable[[], bytes | None]) -> bytes | None:
        """Call `run` if the client has all these rights. Returns the reply like a handler."""
        if all(is_granted(right, self.store) for right in rights):
            return run()

        async def checked() -> bytes | None:
            for right in rights:
                await check(right, self.store, self.until)
            await wait_for_time(self._time, self._account)  # the checks of many connections may end together
            return b"" if self.is_closing else run()

        self.work(checked())
        return None

    def told(self, failure: bytes) -> bytes:
        """Return an error of the store as this client has to get it.

        After `LOADING`, clients send their whole pipeline again. The gateway cannot know where a pipeline begins or
        ends: the network may deliver it in any pieces, with any pauses. So `LOADING` speaks for the whole connection:

        - If the connection has ever changed something, the client gets another error.
        - Otherwise nothing more runs on it, and it is closed. Commands that have begun get no time to reach the store.

        Clients do the same after `NOAUTH`, and the store may accept the access key again by then. So only a client that
        has changed nothing, and whose own access key is missing or wrong, gets `NOAUTH`.
        """
        if failure.startswith(NOAUTH) and (self.has_run or (self._store is self.backend.own and self.backend.has_key)):
            failure = loading("the store refuses the access key that this connection uses [unauthenticated]")
        if self.has_sent_all and failure.startswith((LOADING, NOT_RUN)):
            self.connections.warn(f"commands of the closed connection {self.peer} did not run: {failure[1:-2]!r}")
        if not failure.startswith(LOADING):
            return _AFTER_LOADING if self._is_refused and failure.startswith(NOT_RUN) else failure
        if self.has_run:
            return NOT_RUN + failure.removeprefix(LOADING)
        self._is_refused, self.until = True, 0.0
        return failure

    def note(self, reply: bytes) -> None:
        """Note the reply to the commands that run now."""
        self.has_run = self.has_run or (self._may_write and not reply.startswith((LOADING, NOAUTH)))

    def check_memory(self, more_bytes: int) -> None:
        """Raise `CommandError` if the client's share has no room for this much."""
        usage, limit, caller = self._pool
        if not usage.allows(limit, caller, more_bytes):
            raise CommandError("OOM the clients with this access key have used their share of the gateway's memory")

    def renew(self) -> None:
        """Give the store its whole time again for the command that runs now."""
        self.until = asyncio.get_running_loop().time() + TIMEOUT_S

    def encode(self, reply: object) -> bytes:
        """Return the bytes of a reply, in the client's version of the protocol."""
        return encode(reply, self.protocol)  # type: ignore[arg-type]

    def select(self, number: bytes) -> None:
        """Use another database from now on. Raises `CommandError`."""
        self.database = database_number(number)

    @property
    def is_subscribed(self) -> bool:
        return bool(self.channels or self.patterns)

    @property
    def may_have_closed(self) -> bool:
        """True if the client has closed, or if its close may be hidden behind commands that wait or run."""
        has_commands = self.is_busy or bool(self._queue) or self._requests.has_more
        return self.has_sent_all or (self.cancel_wait is None and has_commands)

    @property
    def flags(self) -> str:
        """The letters with which CLIENT LIST describes the state of a connection."""
        flags = "P" * self.is_subscribed + "x" * (self.transaction is not None) + "b" * (self.cancel_wait is not None)
        return flags or "N"

    def set_replies(self, wanted: bytes) -> None:
        """Send all replies from now on (`ON`), none (`OFF`), or all but the next one (`SKIP`)."""
        if wanted == b"ON":
            self._out = list(self._out)
        elif wanted == b"OFF":
            self._out = Unwanted(self._out, sys.maxsize)
        elif not isinstance(self._out, Unwanted) or self._out.left < 2:
            self._out = Unwanted(self._out, 2)  # the reply to this command is the first one

    def reset(self) -> None:
        """Forget everything that the client has set up, and who it is."""
        self.transaction = None
        self.watched.clear()
        self.connections.unsubscribe(self)
        self.database, self.protocol, self.name = 0, 2, b""
        self._leave_pools()
        self._store, self._plain = None, {}
        self.statistics = self.connections.statistics_of("")
        self.set_replies(b"ON")
        self.connections.greet(self)

    def close(self) -> None:
        """Close the connection when the client has read what was written."""
        self._stop()
        if self._transport is not None:
            self._transport.close()

    def abort(self) -> None:
        """Close the connection at once, even if the client reads nothing."""
        self._stop()
        if self._transport is not None:
            self._transport.abort()

    def end(self) -> None:
        """Close the connection when this turn of the loop is over, and its replies are sent. Run no more commands."""
        self._is_ending = True
        self._queue.clear()
        asyncio.get_running_loop().call_soon(self.close)

    # --- inside -------------------------------------------------------------------------------------------------------

    def _stop(self) -> None:
        """Drop the commands that wait, and end a blocking one."""
        self.is_closing = True
        self._queue.clear()
        if self.cancel_wait is not None:
            self.cancel_wait("")
        if self._transport is None:
            asyncio.get_running_loop().call_soon(self._release)

    def _release(self) -> None:
        """Give back all that the connection holds. Its socket is closed, and no further command will run."""
        self._is_released = True
        self.connections.lost(self)
        self._leave_pools()

    @property
    def _account(self) -> Caller:
        return (self.host,) if self._store is None else self._store.account

    def _advance(self, began: float = 0.0) -> None:
        """Run the commands that wait, until one of them has to wait for its reply. Charge the time since `began`."""
        queue, work, time, account = self._queue, 0, self._time, self._account
        began = began or time.now()
        while queue and not self.is_busy and not (self._is_paused and self._unread_bytes > UNREAD_BYTES_MAX):
            if self._is_refused:
                self._out.append(_AFTER_LOADING * len(queue))
                queue.clear()
            elif time.waiting and time.waits(account, self._go_on):
                self.is_busy = True
            elif work and (work >= _AT_ONCE_MAX or time.now() - began > _AT_ONCE_S):
                self.is_busy = True
                asyncio.get_running_loop().call_soon(self._go_on)
            elif queue[0][0] in self._plain and self.transaction is None and not self.channels and not self.patterns:
                self._run_plain()
            else:
                work += 1 + self._run_one(queue.popleft()) // 1024
        is_idle = not self.is_busy and not queue
        if is_idle:
            self.running_bytes = self._queued_bytes = 0
            requests = self._requests
            if self._store is None and (requests.held_bytes > _STRANGER_COMMAND_BYTES_MAX or requests.oversized):
                requests.refuse("unauthenticated bulk length")
            if self._requests.error:
                self._out.append(error(self._requests.error))
        has_run_all = self.has_sent_all and not self._requests.has_more
        is_over = is_idle and (self._is_refused or bool(self._requests.error) or has_run_all)
        self._send_replies()
        time.charge_step(account, began)
        # A client that has closed its half may be gone. So it must not wait for a key, and take a job with it.
        if is_over or (self.has_sent_all and self.cancel_wait is not None):
            self.close()

    def _go_on(self) -> None:
        self.is_busy = False
        if not self.is_closing:
            self._advance()
            self._update_reading()

    def _feed_more(self) -> None:
        self._feed_due = False
        self.data_received(b"")

    def _send_replies(self) -> None:
        if self._out:
            self._write(self._out[0] if len(self._out) == 1 else b"".join(self._out))
            self._out.clear()

    def _begin(self, commands: Sequence[Command], size_bytes: int, *, writes: bool) -> None:
        """Note that commands of this size have left the queue, and run now."""
        self.is_busy, self._may_write = True, writes
        self._running, self.began_at = commands, self.backend.now()
        self._queued_bytes -= size_bytes
        self.running_bytes = size_bytes
        self.renew()

    def _count(self, replies: bytes) -> None:
        """Count the commands that have run now."""
        self.statistics.count(self._running, replies, self.backend.now() - self.began_at)
        self._running = ()

    def _run_plain(self) -> None:
        """Run all plain commands at the front of the queue."""
        queue, plain = self._queue, self._plain
        commands: list[Command] = []
        size_bytes, writes = 0, False
        while queue and len(commands) < _TOGETHER_MAX and size_bytes < _TOGETHER_BYTES_MAX:
            args = queue[0]
            does_write = plain.get(args[0])
            if does_write is None:
                break
            writes = writes or does_write
            size_bytes += sum(map(len, args))
            commands.append(queue.popleft())
        self.last_command = commands[-1][0]
        self._begin(commands, size_bytes + OVERHEAD_BYTES * (sum(map(len, commands)) + len(commands)), writes=writes)
        self.submit(commands, self.respond_at, writes=writes, size_bytes=size_bytes)

    def submit(
        self, commands: list[Command], answered: Answered, *, writes: bool, size_bytes: int, on_late: Late | None = None
    ) -> None:
        """Run commands on the store. If they cannot run together, run them one by one."""
        block = Block(self.database, self.protocol, commands)  # type: ignore[arg-type]  # lists are encoded like tuples

        def ran(response: bytes, revision: int) -> None:
            answered(self.told(response), revision)

        def settled(response: bytes, revision: int) -> None:
            if revision == NO_REVISION:
                answered(self.told(response) * len(commands), revision)  # the same error for each of them
            elif not response[:1].isalpha():
                answered(response, revision)
            elif len(commands) > 1:
                _OneByOne(self, commands, answered).next()
            elif response == answers.TOO_LARGE and has_pages(commands[0]):
                self.work(self._read_in_pages(commands[0], answered))
            elif response == answers.TOO_LARGE:
                keys = COMMANDS[commands[0][0].upper()].keys.of(commands[0])
                self.run_in_sandbox(ScriptRun(self.database, self.protocol, commands, keys, ran, self.until))
            else:
                answered(refusal(response), revision)

        self.store.run(block, settled, writes=writes, size_bytes=size_bytes, until=self.until, on_late=on_late)

    async def _read_in_pages(self, args: Command, answered: Answered) -> None:
        """Run a read whose reply is too large for one request. It ends if the client gives up."""

        def grown(size_bytes: int) -> None:
            self.check_memory(size_bytes)
            self.running_bytes += size_bytes
            self._count_memory()
            if self.is_closing or self.has_given_up:
                raise CommandError("ERR the connection is closed")

        before_bytes = self.running_bytes
        try:
            reply = await Pages(self.store, self.database, self.protocol).read(args, grown)
        except CommandError as wrong:
            reply = self.told(error(wrong.text))
        except KvError as failure:
            reply = self.told(error_reply(failure))
        self.running_bytes = before_bytes
        if not self._is_refused:
            self.renew()  # for the commands that came together with this one
        answered(reply, 0)

    def _run_one(self, args: Command) -> int:
        """Run a command that is not plain. Returns the size of its reply, or 0 if that comes later."""
        name = args[0].upper()
        self.last_command = name[:_NAME_BYTES_MAX]
        self._singles = max(0, self._singles - 1)
        self._begin((args,), size_of(args), writes=name in _MAY_WRITE or (name in COMMANDS and COMMANDS[name].writes))
        handler = HANDLERS.get(name)
        reply: bytes | None
        if self._store is None and (handler is None or handler.needs is not Right.NONE):
            reply = error("NOAUTH Authentication required.")
        elif self.is_subscribed and self.protocol == 2 and name not in _WHILE_SUBSCRIBED:
            reply = self._run_while_subscribed(args)
        elif self.transaction is not None and name not in _IN_TRANSACTION:
            reply = self.transaction.add(args)
        elif handler is not None:
            reply = self._run_handler(handler, args)
        else:
            reply = self._run_unusual(args)
        if reply is not None:
            self.is_busy = False
            self._count(reply)
            self._out.append(reply)
        return len(reply or b"")

    def _run_handler(self, handler: Handler, args: Command) -> bytes | None:
        try:
            right = handler.check(args)
        except CommandError as wrong:
            return error(wrong.text)
        if right is Right.NONE or is_granted(right, self.store):
            return handler(self, args)
        return self.run_with([right], lambda: handler(self, args))

    def _run_while_subscribed(self, args: Command) -> bytes:
        """Return the reply to a client that has subscribed. With RESP2, it expects nothing but messages."""
        name = args[0].decode(errors="replace").lower()
        if name != "ping":
            return error(
                f"ERR Can't execute '{name}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed "
                "in this context"
            )
        return error(wrong_count(name).text) if len(args) > 2 else self.encode([b"pong", b"".join(args[1:])])

    def _run_unusual(self, args: Command) -> bytes | None:
        """Run a command whose name was not written in the usual way, or that does not exist."""
        if isinstance(args, Oversized):
            return error(args.text)
        try:
            command = find_public(args)
        except CommandError as wrong:
            return error(wrong.text)
        self.run(args, lambda reply, _: reply, writes=command.writes)
        return None

    def _write(self, data: bytes) -> None:
        if self._transport is not None:
            self.statistics.sent_bytes += len(data)
            self._transport.write(data)

    @property
    def _unread_bytes(self) -> int:
        return 0 if self._transport is None else self._transport.get_write_buffer_size()

    @property
    def _pool(self) -> tuple[Usage, int, Caller]:
        """The pool in which the memory of this connection counts, its size, and whose share it is."""
        if self._store is None:
            return self.connections.memory_of_strangers, STRANGERS_BYTES_MAX, self.host
        return self.connections.memory, MEMORY_BYTES_MAX, self._store.caller

    def _count_memory(self) -> None:
        """Note how much memory the connection holds. Close it if that has grown beyond its share."""
        if self._is_released:
            return
        held = self._requests.held_bytes + self._queued_bytes + self.running_bytes + self.subscribed_bytes
        held += self._unread_bytes + len(self.name) + (self.watched_bytes if self.watched else 0)
        held += 0 if self.transaction is None else self.transaction.size_bytes
        more = max(0, held - _GRANTED_BYTES) - self._counted_bytes
        if not more:
            return
        usage, limit, caller = self._pool
        if more < 0 or usage.allows(limit, caller, more):
            usage.add(caller, more)
            self._counted_bytes += more
        else:
            who = f"the access key {self.user!r}" if self.is_admitted else "its address"
            self.connections.warn(f"closed the connection of {self.peer}: {who} has used its share of the memory")
            self.abort()

    def _leave_pools(self) -> None:
        """Give back the place and the memory that the connection has as who it is now."""
        usage, _, caller = self._pool
        usage.add(caller, -self._counted_bytes)
        self.connections.places.add(caller, -self._has_place)
        self._counted_bytes, self._has_place = 0, False

    def _update_reading(self, *, is_held: bool = False) -> None:
        self._count_memory()
        transport = self._transport
        if self.is_closing:
            return
        # Programs read no reply until they have sent the whole pipeline. So go on reading, except from a stranger.
        # A blocked client is read further, because only then does the gateway see that it has closed.
        wanted = (len(self._queue) < QUEUE_MAX or self.cancel_wait is not None) and self._queued_bytes < QUEUE_BYTES_MAX
        wanted = wanted and (self._store is not None or not (self._is_paused or self.is_busy))
        wanted = wanted and not is_held
        if wanted and self._requests.has_more:
            wanted = False
            if not self._feed_due:
                self._feed_due = True
                asyncio.get_running_loop().call_soon(self._feed_more)
        if transport is None or self.has_sent_all:
            return
        if wanted and not self._reads:
            self.used_at = self.backend.now()  # the client has waited for the gateway
            transport.resume_reading()
        elif not wanted and self._reads:
            transport.pause_reading()
        self._reads = wanted


class Connections:
    """All connections of a gateway, and the pools that they share."""

    def __init__(self, backend: Backend, *, needs_auth: bool) -> None:
        self.backend = backend
        self.by_id: dict[int, Connection] = {}
        # If all gateways counted from 1, CLIENT KILL with the id of another gateway would end the wrong client.
        self.next_id = itertools.count(backend.random_number()).__next__
        self.accepted = 0
        self.places, self.memory, self.memory_of_strangers = Usage(), Usage(), Usage()
        """Connections that have logged in, their bytes, and the bytes of the others. Each connection counts itself."""
        self.plain = _plain_commands()
        self.statistics: dict[str, Statistics] = {}
        """By the name of the access key. Clients that have not logged in have the empty name."""
        self._names = frozenset(name for name in (*COMMANDS, *HANDLERS) if not name.startswith(b"_"))
        self._needs_auth = needs_auth
        self._strangers: dict[int, Connection] = {}  # oldest first; some may have logged in since
        self._quiet_until = 0.0

    def opened(self, connection: Connection) -> str:
        """Take a new connection. Returns why there is no room for it, or an empty text."""
        self.accepted += 1
        self.by_id[connection.id] = connection
        if len(self.by_id) > shares_of(current_limit()).clients and not self._make_room():
            return "ERR max number of clients reached"
        self.greet(connection)
        return ""

    def statistics_of(self, user: str) -> Statistics:
        if user not in self.statistics:
            self.statistics[user] = Statistics(self._names)
        return self.statistics[user]

    def all_statistics(self) -> Statistics:
        """Return the sum of the statistics of all clients."""
        total = Statistics(self._names)
        total.add(self.statistics.values())
        total.log_ins = self.accepted
        return total

    def has_place(self, connection: Connection, store: Store) -> bool:
        """Return whether a client may log in with the access key of this store."""
        is_counted = connection.is_admitted and connection.store.caller == store.caller
        return is_counted or self.places.allows(shares_of(current_limit()).clients, store.caller)

    def _make_room(self) -> bool:
        """End the oldest connection that has not logged in. Returns False if all have."""
        while self._strangers:
            oldest = self._strangers.pop(next(iter(self._strangers)))
            if not oldest.is_admitted:
                oldest.abort()
                return True
        return False

    def greet(self, connection: Connection) -> None:
        """Give a client without an access key the rights that it has."""
        if not self._needs_auth and is_loopback(connection.host):
            connection.admit(self.backend.own, "default")
        else:
            self._strangers[connection.id] = connection

    def warn(self, text: str) -> None:
        """Log a warning about a connection, unless there has just been one. A client can cause any number of them."""
        if self.backend.now() >= self._quiet_until:
            self._quiet_until = self.backend.now() + LOG_EVERY_S
            _log.warning("%s", text)

    def lost(self, connection: Connection) -> None:
        self.by_id.pop(connection.id, None)
        self._strangers.pop(connection.id, None)
        self.unsubscribe(connection)

    def unsubscribe(self, connection: Connection) -> None:
        """Forget all subscriptions of a client."""
        for name in tuple(connection.channels):
            self.backend.channels.unsubscribe(connection, name, is_pattern=False)
        for name in tuple(connection.patterns):
            self.backend.channels.unsubscribe(connection, name, is_pattern=True)

    def stores(self) -> set[Store]:
        """Return the stores that the connections use."""
        return {connection.store for connection in self.by_id.values() if connection.is_admitted}


def _plain_commands() -> dict[bytes, bool]:
    """Return the commands that only need the store, by their names in capital and in small letters, and whether they
    write."""
    plain = {}
    for name, command in COMMANDS.items():
        if name not in HANDLERS and not name.startswith(b"_"):
            plain[name] = plain[name.lower()] = command.writes
    return plain


class _OneByOne:
    """Runs commands one after the other that could not run together."""

    def __init__(self, connection: Connection, commands: list[Command], answered: Answered) -> None:
        self._connection = connection
        self._left = deque(commands)
        self._answered = answered
        self._replies: list[bytes] = []

    def next(self) -> None:
        args = self._left.popleft()
        writes = COMMANDS[args[0].upper()].writes
        self._connection.submit([args], self._respond, writes=writes, size_bytes=sum(map(len, args)))

    def _respond(self, reply: bytes, revision: int) -> None:
        self._connection.note(reply)
        self._replies.append(reply)
        if self._left:
            self.next()
        else:
            self._answered(b"".join(self._replies), revision)


_AFTER_LOADING = loading("not run, like the command before it")
_NAME_BYTES_MAX = 64
_MAY_WRITE = frozenset({b"EXEC", b"EVAL", b"EVALSHA", b"FCALL", b"FUNCTION"})
_IN_TRANSACTION = frozenset({b"EXEC", b"DISCARD", b"MULTI", b"WATCH", b"QUIT", b"RESET"})
_WHILE_SUBSCRIBED = frozenset({b"SUBSCRIBE", b"PSUBSCRIBE", b"UNSUBSCRIBE", b"PUNSUBSCRIBE", b"QUIT", b"RESET"})
