"""A client connection, which reads commands and writes their replies in order.

Commands that need only the store are *plain*, and consecutive plain commands run together as one block. All others (see
`commands/`) run one at a time and block the commands behind them, except that consecutive scripts may be batched.

Every buffer is bounded. Reading pauses while the queue holds `QUEUE_MAX` commands or `QUEUE_BYTES_MAX` bytes. Execution
pauses while the output buffer exceeds `UNREAD_BYTES_MAX`. If a pub/sub message arrives in that state, the subscriber
cannot keep up and is disconnected.

A connection's memory counts towards the fair share of its access key, and the connection is closed if it outgrows that
share. An unauthenticated client may send only small commands, and is not read from while one is pending.

CPU time is charged to the access key, or to the client's address before authentication. While an account is throttled
(`TimeShares`), its connections start no commands and reading is mostly paused.

If the client closes or resets the connection, commands already received still run, up to the first blocking one. The
connection keeps its slot and memory share until then, so closed connections cannot pile up. If the gateway closes it,
as for QUIT or CLIENT KILL, queued commands are dropped.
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
from kvstore.redis.arguments.registry import COMMANDS, help_reply
from kvstore.redis.commands.keys import parse_database_number
from kvstore.redis.gateway.cluster.pages import PagedReader, can_paginate
from kvstore.redis.gateway.cluster.store import (
    INTERNAL_ERROR,
    LOADING,
    LOCAL_ACCOUNT,
    NO_REVISION,
    NOAUTH,
    NOT_RUN,
    TIMEOUT_S,
    OnLateReply,
    OnReply,
    Store,
    error_reply,
    loading_error,
    rejection_reply,
)
from kvstore.redis.gateway.cluster.timing import run_metered, wait_for_turn
from kvstore.redis.gateway.connections.backend import Backend
from kvstore.redis.gateway.connections.permissions import Permission, check_permission, is_granted
from kvstore.redis.gateway.connections.statistics import Statistics
from kvstore.redis.gateway.resp.replies import MutedBuffer
from kvstore.redis.gateway.resp.requests import OVERHEAD_BYTES, Command, OversizedCommand, RequestParser, size_of
from kvstore.redis.gateway.scripts.contention import ScriptRun
from kvstore.redis.gateway.scripts.runs import declared_keys
from kvstore.redis.gateway.scripts.script_cache import LUA_COMMANDS
from kvstore.redis.internal.uploads import TOO_LARGE
from kvstore.redis.protocol import block_replies
from kvstore.redis.protocol.errors import CommandError, wrong_arity
from kvstore.redis.protocol.reply import encode, encode_error
from kvstore.redis.run import find_public_command
from kvstore.shares import CpuAccount, ShareOwner, Usage
from kvstore.system.descriptors import allocate_shares, current_limit
from kvstore.system.rate_limited_log import LOG_INTERVAL_S
from kvstore.system.sockets import last_peer, unread_bytes
from kvstore.system.tls.transport import TlsStream

_T = TypeVar("_T")
_log = logging.getLogger("kvstore")
# Applications pipeline thousands of commands before reading any reply.
QUEUE_MAX = 10_000
QUEUE_BYTES_MAX = 64 * 1024 * 1024
UNREAD_BYTES_MAX = 32 * 1024 * 1024
# Memory pool for authenticated connections. One access key's share can hold the largest reply.
MEMORY_BYTES_MAX = 1024 * 1024 * 1024
# Memory pool for unauthenticated clients. They may pipeline commands behind AUTH, and one read can return 256 KiB.
ANONYMOUS_BYTES_MAX = 32 * 1024 * 1024
_ANONYMOUS_COMMAND_BYTES_MAX = 16 * 1024  # as in Redis
# Available to every connection even when its pool is exhausted. Enough for authentication and most commands.
_GUARANTEED_BYTES = 4 * 1024
# Yield to other clients after this much work or time. Each non-plain command and each KiB of reply is one unit of work.
_SLICE_WORK_MAX = 256
_TIME_SLICE_S = 0.005
# Limits per block, so that a long pipeline does not delay other clients.
_BATCH_COMMANDS_MAX = 256
_BATCH_BYTES_MAX = 256 * 1024
# A client that closes this long after it last sent data is assumed to have timed out. Few use a shorter timeout.
_CLIENT_TIMEOUT_S = 0.9
# A local command runs within one event loop iteration, and each argument may add to the reply.
_LOCAL_ARGUMENTS_MAX = 10_000
# Memory needed by the largest transaction that the store accepts.
_TRANSACTION_BYTES_MAX = BLOCK_BYTES_MAX + OVERHEAD_BYTES * (BLOCK_ARGUMENTS_MAX + BLOCK_COMMANDS_MAX)


HandlerFunction = Callable[["Connection", Command], "bytes | None"]
"""Handles a command. Returns the reply, or None if it will call `Connection.send_reply` later."""


class Handler(Struct, frozen=True):
    """A command that the gateway handles itself.

    - `arity`: the number of arguments, including the command name. A negative value is a minimum.
    - `permissions`: the required permission, or one per subcommand.
    - `is_local`: whether the handler can run without the store, which allows it in a transaction.
    - `hint`: text appended to the error for an unknown subcommand.
    """

    handle: HandlerFunction
    arity: int
    permissions: Permission | Mapping[bytes, Permission]
    is_local: bool
    hint: str

    def __call__(self, connection: Connection, args: Command) -> bytes | None:
        """Run a validated and authorised command. A `CommandError` becomes an error reply."""
        try:
            if not isinstance(self.permissions, Permission) and len(args) == 2 and args[1].upper() == b"HELP":
                names = sorted(name.decode() for name in self.permissions if name)
                return connection.encode(help_reply(args[0].decode().upper(), names))
            return self.handle(connection, args)
        except CommandError as failure:
            return encode_error(failure.text)

    def check(self, args: Command) -> Permission:
        """Return the permission that a call requires. Raises `CommandError` for a bad subcommand or argument count."""
        if len(args) != self.arity if self.arity >= 0 else len(args) < -self.arity:
            raise wrong_arity(args[0].decode(errors="replace"))
        if self.is_local and len(args) > _LOCAL_ARGUMENTS_MAX:
            raise CommandError(f"ERR this command is limited to {_LOCAL_ARGUMENTS_MAX} arguments; send fewer at a time")
        if isinstance(self.permissions, Permission):
            return self.permissions
        subcommand = args[1][:128] if len(args) > 1 else b""
        if (permission := self.permissions.get(subcommand.upper())) is not None:
            return permission
        if subcommand.upper() != b"HELP":
            hint = self.hint or f"Try {args[0].decode().upper()} HELP."
            raise CommandError(f"ERR unknown subcommand '{subcommand.decode(errors='replace')}'. {hint}")
        if len(args) > 2:
            raise wrong_arity(f"{args[0].decode()}|help")
        return Permission.LOGIN


HANDLERS: dict[bytes, Handler] = {}


def handler(
    name: str,
    arity: int,
    permissions: Permission | Mapping[bytes, Permission],
    *,
    is_local: bool = False,
    hint: str = "",
) -> Callable[[HandlerFunction], HandlerFunction]:

    def register(handle: HandlerFunction) -> HandlerFunction:
        HANDLERS[name.encode()] = Handler(handle, arity, permissions, is_local, hint)
        return handle

    return register


class Transaction:
    """The commands queued between MULTI and EXEC.

    `has_errors` is true if any of them was rejected. Their `permissions` are checked at EXEC.
    """

    def __init__(self) -> None:
        self.permissions: dict[Permission, None] = {}
        self.commands: list[Command] = []
        self.size_bytes = 0
        self.has_errors = False

    def add(self, args: Command) -> bytes:
        name = args[0].upper()
        try:
            if isinstance(args, OversizedCommand):
                raise CommandError(args.text)
            if len(self.commands) >= BLOCK_COMMANDS_MAX or self.size_bytes > _TRANSACTION_BYTES_MAX:
                raise CommandError(TOO_LARGE)
            if name in LUA_COMMANDS:
                declared_keys(args)
                self.permissions[HANDLERS[name].check(args)] = None
            elif name in HANDLERS and HANDLERS[name].is_local:
                self.permissions[HANDLERS[name].check(args)] = None
            elif name in HANDLERS and name not in COMMANDS:
                raise CommandError("ERR Command not allowed inside a transaction")
            else:
                find_public_command(args)
        except CommandError as failure:
            self.has_errors = True
            return encode_error(failure.text)
        self.commands.append(args)
        self.size_bytes += size_of(args)
        return b"+QUEUED\r\n"


class Connection(asyncio.Protocol):
    """A Redis client connection. `is_busy` is true while a command is awaiting its reply."""

    def __init__(self, connections: Connections) -> None:
        self.connections = connections
        self.backend = connections.backend
        self._time_shares = connections.backend.time
        self.id: int = connections.next_id()
        self._store: Store | None = None
        self.share_owner: ShareOwner = ""
        """The store's share owner at login, to which this connection's slot and memory are charged."""
        self.user = ""
        self.name: bytes = b""
        self.database = 0
        self.protocol = 2
        self.transaction: Transaction | None = None
        self.watched: dict[tuple[int, bytes], WatchedKey] = {}
        self.channels: set[bytes] = set()
        self.patterns: set[bytes] = set()
        self.may_subscribe_until = 0.0
        self.deferred_messages: list[bytes] | None = None
        """Messages held back until after the next reply, or None to send them immediately."""
        self.cancel_wait: Callable[[str], object] | None = None
        """Cancels the current blocking command. The reason is "timeout", "error", or empty on disconnect."""
        self.peer = self.host = ""
        self.local_address = ""
        self.opened_at = self.last_active_at = self.backend.now()
        self.last_command = b""
        self.statistics = connections.statistics_for("")
        self._running: Sequence[Command] = ()
        self._unbatched_count = 0  # commands that must run individually, including the current one
        self.started_at = 0.0
        """When the current commands started (`Backend.now`), excluding time spent blocked on a key."""
        self.is_busy = False
        self.deadline = 0.0
        """When the next reply is due, in event loop time."""
        self.may_have_written = False
        """Whether any command on this connection may have modified data."""
        self._may_write = False  # applies to the current commands
        self._sent_loading = False  # after `LOADING`, the client retries everything
        self.running_bytes = self.watched_bytes = self.subscribed_bytes = 0
        """Memory used by the current commands, watched keys and subscriptions."""
        self._queued_bytes = self._counted_bytes = 0
        self._has_slot = False
        self.is_closing = False
        """True if no further command will run."""
        self._is_close_scheduled = self._is_released = False
        self._plain_commands: dict[bytes, bool] = {}  # empty until authenticated
        self._parser = RequestParser()
        self._queue: deque[Command] = deque()
        self._output: list[bytes] = []
        self._transport: asyncio.Transport | None = None
        self._is_writing_paused = False
        self._is_reading = True
        self._is_feed_scheduled = False
        self.at_eof = False
        """Whether the client has closed or half-closed the connection. TCP does not distinguish the two."""
        self.has_timed_out = False
        """Whether the client appears to have closed after a timeout, in which case it may resend its commands."""

    # --- asyncio.Protocol ---------------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        # The client may have sent its commands and reset the connection before it was accepted.
        peer = transport.get_extra_info("peername") or last_peer(transport.get_extra_info("socket"))
        self.peer, self.local_address = (
            f"{address[0]}:{address[1]}" if address else "" for address in (peer, transport.get_extra_info("sockname"))
        )
        self.host = self.peer.rpartition(":")[0]
        rejection = self.connections.register(self)
        if rejection:
            self._write(encode_error(rejection))
            self.close()

    def connection_lost(self, exc: Exception | None) -> None:
        transport, self._transport, self._is_writing_paused = self._transport, None, False
        if self.is_closing:
            self._release()
            return
        # Replying to a closed client triggers a reset, possibly before all of its commands have been read.
        if isinstance(exc, OSError) and transport is not None:
            rest = unread_bytes(transport.get_extra_info("socket"))
            if self.cancel_wait is None:
                self._receive(transport.decrypt_remaining(rest) if isinstance(transport, TlsStream) else rest)
        self.eof_received()

    def data_received(self, data: bytes) -> None:
        is_idle = not self.is_busy and not self._queue
        started_at = self._time_shares.now()
        self._receive(data)
        if is_idle and not self.is_closing:
            self._process_queue(started_at)
        else:
            self._time_shares.charge_step(self._cpu_account, started_at)
        # Keep reading after a throttled client's first commands, in case it closes before its BLPOP starts.
        may_throttle = self._time_shares.waiting and self.cancel_wait is None and not (is_idle and self._queue)
        self._update_reading(
            is_throttled=bool(may_throttle) and self._time_shares.must_wait(self._cpu_account, self._update_reading)
        )

    def _receive(self, data: bytes) -> None:
        if self.is_closing or self._is_close_scheduled:
            return
        self.statistics.received_bytes += len(data)
        commands = self._parser.feed(data)
        self._queue.extend(commands)
        self._queued_bytes += sum(map(size_of, commands))
        if data:
            self.last_active_at = self.backend.now()

    def eof_received(self) -> bool:
        """Keep the transport open for queued commands, since tools such as `nc` half-close after sending."""
        if not self.at_eof:
            self.at_eof = True
            self.has_timed_out = self._is_reading and self.backend.now() - self.last_active_at > _CLIENT_TIMEOUT_S
        if not self.is_closing:
            self._process_queue()
            self._update_reading()
        return True

    def pause_writing(self) -> None:
        self._is_writing_paused = True
        self._update_reading()

    def resume_writing(self) -> None:
        self._is_writing_paused = False
        if self._queue and not self.is_busy:
            self._process_queue()
        self._update_reading()

    # --- handler interface --------------------------------------------------------------------------------------------

    @property
    def store(self) -> Store:
        assert self._store is not None, "the client is not authenticated"
        return self._store

    @property
    def is_authenticated(self) -> bool:
        return self._store is not None

    def admit(self, store: Store, user: str) -> None:
        self._leave_pools()
        self._store, self.share_owner = store, store.share_owner
        if not self._is_released:
            self._has_slot = True
            self.connections.slots.add(store.share_owner)
        self.user = user
        self.statistics = self.connections.statistics_for(
            LOCAL_ACCOUNT if store is self.backend.default_store else user
        )
        self.statistics.login_count += 1
        self.may_subscribe_until = 0.0
        self._plain_commands = self.connections.plain_commands

    def send_reply(self, reply: bytes) -> None:
        """Send a handler's asynchronous reply and resume processing the queue."""
        self.is_busy = False
        self._record_statistics(reply)
        if self.is_closing:
            return
        self.track_writes(reply)
        self._output.append(reply)
        self._process_queue()
        self._update_reading()

    def send_store_reply(self, reply: bytes, revision: int) -> None:
        if revision == NO_REVISION:
            reply = self.client_error(reply)
        self.send_reply(rejection_reply(reply) if reply[:1].isalpha() else reply)

    def push(self, message: bytes) -> None:
        """Send an out-of-band message."""
        if self.deferred_messages is not None:
            self.deferred_messages.append(message)
            self.running_bytes += len(message)
        elif not self.is_closing:
            self._send_replies()
            self._write(message)
            if self._unread_bytes > UNREAD_BYTES_MAX:
                self.abort()
        self._update_memory_usage()

    def run(
        self,
        args: Command,
        callback: Callable[[bytes, int], bytes | None],
        *,
        writes: bool,
        on_late: OnLateReply | None = None,
    ) -> None:
        """Run one command on the store.

        `callback` receives the reply and its revision. It returns the reply for the client, or None to reply later.
        """

        def on_reply(reply: bytes, revision: int) -> None:
            client_reply = callback(reply, revision)
            if client_reply is not None:
                self.send_reply(client_reply)

        self.submit([args], on_reply, writes=writes, size_bytes=sum(map(len, args)), on_late=on_late)

    def run_in_sandbox(self, script_run: ScriptRun) -> None:
        """Run commands that need more than one request to the store."""
        self.backend.runner_for(self.store).run(script_run)

    def extend_batch(self, limit: int, prepare: Callable[[Command], _T | None]) -> list[_T]:
        """Batch up to `limit` queued commands with the current one, and return the result of `prepare` for each.

        Stops at the first command for which `prepare` returns None. The next reply must cover the whole batch.
        """
        queue = self._queue
        commands = list(self._running)
        prepared = list[_T]()
        while queue and len(prepared) < limit and self.running_bytes < _BATCH_BYTES_MAX and not self._unbatched_count:
            item = prepare(queue[0])
            if item is None:
                break
            prepared.append(item)
            commands.append(args := queue.popleft())
            self._queued_bytes -= size_of(args)
            self.running_bytes += size_of(args)
            self._may_write = self._may_write or args[0].upper() in _POTENTIAL_WRITE_COMMANDS
        self._running = commands
        return prepared

    def unbatch(self) -> None:
        """Undo `extend_batch`, requeueing the commands to run individually."""
        self._running, batched_commands = self._running[:1], self._running[1:]
        if batched_commands and not (self.is_closing or self._is_close_scheduled):
            self._queue.extendleft(reversed(batched_commands))
            size_bytes = sum(map(size_of, batched_commands))
            self._queued_bytes += size_bytes
            self.running_bytes -= size_bytes
            self._unbatched_count = len(batched_commands) + 1

    def run_async(self, coroutine: Coroutine[object, object, bytes | None]) -> None:
        """Run a coroutine and send its result as the reply. A result of None means that the reply is sent elsewhere."""

        async def run() -> None:
            try:
                reply = await run_metered(self._time_shares, self._cpu_account, coroutine)
            except CommandError as failure:
                reply = self.client_error(encode_error(failure.text))
            except KvError as failure:
                reply = self.client_error(error_reply(failure))
            except Exception:
                _log.exception("unexpected error in command %r", self.last_command)
                reply = INTERNAL_ERROR
            if reply is not None:
                self.send_reply(reply)

        self.backend.spawn(run())

    def run_if_permitted(self, permissions: Collection[Permission], run: Callable[[], bytes | None]) -> bytes | None:
        """Call `run` if the client holds all `permissions`. Return the reply, or None if it will be sent later."""
        if all(is_granted(permission, self.store) for permission in permissions):
            return run()

        async def check_and_run() -> bytes | None:
            for permission in permissions:
                await check_permission(permission, self.store, self.deadline)
            # Many connections may finish their checks together.
            await wait_for_turn(self._time_shares, self._cpu_account)
            return b"" if self.is_closing else run()

        self.run_async(check_and_run())
        return None

    def client_error(self, failure: bytes) -> bytes:
        """Adapt a store error so that the client's automatic retry cannot duplicate a write.

        After `LOADING`, clients resend their whole pipeline. The gateway cannot see pipeline boundaries, because the
        network may fragment and delay data arbitrarily, so `LOADING` must hold for the entire connection:

        - If the connection may have written before, the client receives `ERR not run` instead.
        - Otherwise nothing else runs and the connection is closed. The deadline is zeroed so that commands in progress
          cannot reach the store.

        Clients also retry after `NOAUTH`, by which time the store may accept the access key again. `NOAUTH` is
        therefore sent only if the client has written nothing and its own access key is missing or invalid.
        """
        if failure.startswith(NOAUTH) and (
            self.may_have_written or (self._store is self.backend.default_store and self.backend.has_key)
        ):
            failure = loading_error("the store rejected this connection's access key [unauthenticated]")
        if self.at_eof and failure.startswith((LOADING, NOT_RUN)):
            self.connections.warn(f"commands from closed connection {self.peer} did not run: {failure[1:-2]!r}")
        if not failure.startswith(LOADING):
            return _SKIPPED_AFTER_LOADING if self._sent_loading and failure.startswith(NOT_RUN) else failure
        if self.may_have_written:
            return NOT_RUN + failure.removeprefix(LOADING)
        self._sent_loading = True
        self.deadline = 0.0
        return failure

    def track_writes(self, reply: bytes) -> None:
        self.may_have_written = self.may_have_written or (self._may_write and not reply.startswith((LOADING, NOAUTH)))

    def check_memory(self, extra_bytes: int) -> None:
        usage, limit, share_owner = self._pool
        if not usage.allows(limit, share_owner, extra_bytes):
            raise CommandError("OOM this access key has exhausted its share of the gateway's memory")

    def reset_deadline(self) -> None:
        self.deadline = asyncio.get_running_loop().time() + TIMEOUT_S

    def encode(self, reply: object) -> bytes:
        return encode(reply, self.protocol)  # type: ignore[arg-type]

    def select(self, number: bytes) -> None:
        self.database = parse_database_number(number)

    @property
    def is_subscribed(self) -> bool:
        return bool(self.channels or self.patterns)

    @property
    def may_have_closed(self) -> bool:
        """Whether the client has closed, or an EOF could still be unread behind pending commands."""
        has_commands = self.is_busy or bool(self._queue) or self._parser.has_more
        return self.at_eof or (self.cancel_wait is None and has_commands)

    @property
    def flags(self) -> str:
        """The connection flags shown by CLIENT LIST."""
        flags = "P" * self.is_subscribed + "x" * (self.transaction is not None) + "b" * (self.cancel_wait is not None)
        return flags or "N"

    def set_reply_mode(self, mode: bytes) -> None:
        """Enable replies (`ON`), disable them (`OFF`), or suppress only the next one (`SKIP`)."""
        if mode == b"ON":
            self._output = list(self._output)
        elif mode == b"OFF":
            self._output = MutedBuffer(self._output, sys.maxsize)
        elif not isinstance(self._output, MutedBuffer) or self._output.skip_count < 2:
            self._output = MutedBuffer(self._output, 2)  # this command's reply and the next

    def reset(self) -> None:
        """Reset the connection state, including authentication."""
        self.transaction = None
        self.watched.clear()
        self.connections.unsubscribe(self)
        self.database = 0
        self.protocol = 2
        self.name = b""
        self._leave_pools()
        self._store = None
        self._plain_commands = {}
        self.statistics = self.connections.statistics_for("")
        self.set_reply_mode(b"ON")
        self.connections.apply_default_access(self)

    def close(self) -> None:
        """Close the connection after flushing the output buffer."""
        self._stop()
        if self._transport is not None:
            self._transport.close()

    def abort(self) -> None:
        """Close the connection immediately, discarding buffered output."""
        self._stop()
        if self._transport is not None:
            self._transport.abort()

    def close_soon(self) -> None:
        """Stop running commands, and close once the replies from this event loop iteration are sent."""
        self._is_close_scheduled = True
        self._queue.clear()
        asyncio.get_running_loop().call_soon(self.close)

    # --- internals ----------------------------------------------------------------------------------------------------

    def _stop(self) -> None:
        self.is_closing = True
        self._queue.clear()
        if self.cancel_wait is not None:
            self.cancel_wait("")
        if self._transport is None:
            asyncio.get_running_loop().call_soon(self._release)

    def _release(self) -> None:
        """Release the connection's resources, once its socket is closed and no more commands will run."""
        self._is_released = True
        self.connections.unregister(self)
        self._leave_pools()

    @property
    def _cpu_account(self) -> CpuAccount:
        return (self.host,) if self._store is None else self._store.cpu_account

    def _process_queue(self, started_at: float = 0.0) -> None:
        """Run queued commands until one has to wait for its reply. CPU time is charged from `started_at`."""
        queue = self._queue
        work = 0
        time_shares = self._time_shares
        cpu_account = self._cpu_account
        started_at = started_at or time_shares.now()
        while queue and not self.is_busy and not (self._is_writing_paused and self._unread_bytes > UNREAD_BYTES_MAX):
            if self._sent_loading:
                self._output.append(_SKIPPED_AFTER_LOADING * len(queue))
                queue.clear()
            elif time_shares.waiting and time_shares.must_wait(cpu_account, self._resume):
                self.is_busy = True
            elif work and (work >= _SLICE_WORK_MAX or time_shares.now() - started_at > _TIME_SLICE_S):
                self.is_busy = True
                asyncio.get_running_loop().call_soon(self._resume)
            elif (
                queue[0][0] in self._plain_commands
                and self.transaction is None
                and not self.channels
                and not self.patterns
            ):
                self._run_plain()
            else:
                work += 1 + self._run_one(queue.popleft()) // 1024
        is_idle = not self.is_busy and not queue
        if is_idle:
            self.running_bytes = self._queued_bytes = 0
            parser = self._parser
            if self._store is None and (parser.held_bytes > _ANONYMOUS_COMMAND_BYTES_MAX or parser.size_error):
                parser.reject("unauthenticated bulk length")
            if self._parser.error:
                self._output.append(encode_error(self._parser.error))
        is_drained = self.at_eof and not self._parser.has_more
        should_close = is_idle and (self._sent_loading or bool(self._parser.error) or is_drained)
        self._send_replies()
        time_shares.charge_step(cpu_account, started_at)
        # A half-closed client may be gone, so it must not stay blocked and pop a job that would then be lost.
        if should_close or (self.at_eof and self.cancel_wait is not None):
            self.close()

    def _resume(self) -> None:
        self.is_busy = False
        if not self.is_closing:
            self._process_queue()
            self._update_reading()

    def _feed_more(self) -> None:
        self._is_feed_scheduled = False
        self.data_received(b"")

    def _send_replies(self) -> None:
        if self._output:
            self._write(self._output[0] if len(self._output) == 1 else b"".join(self._output))
            self._output.clear()

    def _mark_running(self, commands: Sequence[Command], size_bytes: int, *, writes: bool) -> None:
        self.is_busy = True
        self._may_write = writes
        self._running, self.started_at = commands, self.backend.now()
        self._queued_bytes -= size_bytes
        self.running_bytes = size_bytes
        self.reset_deadline()

    def _record_statistics(self, replies: bytes) -> None:
        self.statistics.count(self._running, replies, self.backend.now() - self.started_at)
        self._running = ()

    def _run_plain(self) -> None:
        """Run the plain commands at the front of the queue as one block."""
        queue = self._queue
        plain = self._plain_commands
        commands: list[Command] = []
        size_bytes = 0
        writes = False
        while queue and len(commands) < _BATCH_COMMANDS_MAX and size_bytes < _BATCH_BYTES_MAX:
            args = queue[0]
            is_write = plain.get(args[0])
            if is_write is None:
                break
            writes = writes or is_write
            size_bytes += sum(map(len, args))
            commands.append(queue.popleft())
        self.last_command = commands[-1][0]
        self._mark_running(
            commands, size_bytes + OVERHEAD_BYTES * (sum(map(len, commands)) + len(commands)), writes=writes
        )
        self.submit(commands, self.send_store_reply, writes=writes, size_bytes=size_bytes)

    def submit(
        self,
        commands: list[Command],
        on_reply: OnReply,
        *,
        writes: bool,
        size_bytes: int,
        on_late: OnLateReply | None = None,
    ) -> None:
        """Run commands on the store as one block, falling back to one at a time if the block is rejected."""
        block = Block(self.database, self.protocol, commands)  # type: ignore[arg-type]  # lists are encoded like tuples

        def on_sandbox_reply(reply: bytes, revision: int) -> None:
            on_reply(self.client_error(reply), revision)

        def on_store_reply(reply: bytes, revision: int) -> None:
            if revision == NO_REVISION:
                on_reply(self.client_error(reply) * len(commands), revision)  # repeat the error for every command
            elif not reply[:1].isalpha():
                on_reply(reply, revision)
            elif len(commands) > 1:
                _SequentialRun(self, commands, on_reply).run_next()
            elif reply == block_replies.TOO_LARGE and can_paginate(commands[0]):
                self.run_async(self._read_in_pages(commands[0], on_reply))
            elif reply == block_replies.TOO_LARGE:
                keys = COMMANDS[commands[0][0].upper()].keys.extract(commands[0])
                self.run_in_sandbox(
                    ScriptRun(self.database, self.protocol, commands, keys, on_sandbox_reply, self.deadline)
                )
            else:
                on_reply(rejection_reply(reply), revision)

        self.store.run(
            block, on_store_reply, writes=writes, size_bytes=size_bytes, deadline=self.deadline, on_late=on_late
        )

    async def _read_in_pages(self, args: Command, on_reply: OnReply) -> None:
        """Paginate a read whose reply is too large for one request. Abort if the client times out."""

        def on_page(size_bytes: int) -> None:
            self.check_memory(size_bytes)
            self.running_bytes += size_bytes
            self._update_memory_usage()
            if self.is_closing or self.has_timed_out:
                raise CommandError("ERR the connection is closed")

        initial_bytes = self.running_bytes
        try:
            reply = await PagedReader(self.store, self.database, self.protocol).read(args, on_page)
        except CommandError as failure:
            reply = self.client_error(encode_error(failure.text))
        except KvError as failure:
            reply = self.client_error(error_reply(failure))
        self.running_bytes = initial_bytes
        if not self._sent_loading:
            self.reset_deadline()  # for the remaining commands of the batch
        on_reply(reply, 0)

    def _run_one(self, args: Command) -> int:
        """Run a non-plain command. Return the size of its reply, or 0 if the reply is asynchronous."""
        name = args[0].upper()
        self.last_command = name[:_NAME_BYTES_MAX]
        self._unbatched_count = max(0, self._unbatched_count - 1)
        self._mark_running(
            (args,),
            size_of(args),
            writes=name in _POTENTIAL_WRITE_COMMANDS or (name in COMMANDS and COMMANDS[name].writes),
        )
        handler = HANDLERS.get(name)
        reply: bytes | None
        if self._store is None and (handler is None or handler.permissions is not Permission.NONE):
            reply = encode_error("NOAUTH Authentication required.")
        elif self.is_subscribed and self.protocol == 2 and name not in _ALLOWED_WHILE_SUBSCRIBED:
            reply = self._run_while_subscribed(args)
        elif self.transaction is not None and name not in _NOT_QUEUED_BY_MULTI:
            reply = self.transaction.add(args)
        elif handler is not None:
            reply = self._run_handler(handler, args)
        else:
            reply = self._run_fallback(args)
        if reply is not None:
            self.is_busy = False
            self._record_statistics(reply)
            self._output.append(reply)
        return len(reply or b"")

    def _run_handler(self, handler: Handler, args: Command) -> bytes | None:
        try:
            permission = handler.check(args)
        except CommandError as failure:
            return encode_error(failure.text)
        if permission is Permission.NONE or is_granted(permission, self.store):
            return handler(self, args)
        return self.run_if_permitted([permission], lambda: handler(self, args))

    def _run_while_subscribed(self, args: Command) -> bytes:
        """Answer PING and reject any other command, since a RESP2 subscriber expects only messages."""
        name = args[0].decode(errors="replace").lower()
        if name != "ping":
            return encode_error(
                f"ERR Can't execute '{name}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed "
                "in this context"
            )
        return encode_error(wrong_arity(name).text) if len(args) > 2 else self.encode([b"pong", b"".join(args[1:])])

    def _run_fallback(self, args: Command) -> bytes | None:
        """Handle a command that missed the fast path because it is oversized, unknown or spelled in mixed case."""
        if isinstance(args, OversizedCommand):
            return encode_error(args.text)
        try:
            command = find_public_command(args)
        except CommandError as failure:
            return encode_error(failure.text)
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
    def _pool(self) -> tuple[Usage, int, ShareOwner]:
        """The memory pool that this connection uses, the pool's size, and the share owner to charge."""
        if self._store is None:
            return self.connections.anonymous_memory, ANONYMOUS_BYTES_MAX, self.host
        return self.connections.memory, MEMORY_BYTES_MAX, self.share_owner

    def _update_memory_usage(self) -> None:
        """Update the connection's memory usage, and abort the connection if it has outgrown its share."""
        if self._is_released:
            return
        used_bytes = self._parser.held_bytes + self._queued_bytes + self.running_bytes + self.subscribed_bytes
        used_bytes += self._unread_bytes + len(self.name) + (self.watched_bytes if self.watched else 0)
        used_bytes += 0 if self.transaction is None else self.transaction.size_bytes
        delta = max(0, used_bytes - _GUARANTEED_BYTES) - self._counted_bytes
        if not delta:
            return
        usage, limit, share_owner = self._pool
        if delta < 0 or usage.allows(limit, share_owner, delta):
            usage.add(share_owner, delta)
            self._counted_bytes += delta
        else:
            owner = f"the access key {self.user!r}" if self.is_authenticated else "its address"
            self.connections.warn(f"closed the connection from {self.peer}: {owner} has exhausted its memory share")
            self.abort()

    def _leave_pools(self) -> None:
        """Release the slot and memory charged to the connection's current identity."""
        usage, _, share_owner = self._pool
        usage.add(share_owner, -self._counted_bytes)
        self.connections.slots.add(share_owner, -1 if self._has_slot else 0)
        self._counted_bytes = 0
        self._has_slot = False

    def _update_reading(self, *, is_throttled: bool = False) -> None:
        self._update_memory_usage()
        transport = self._transport
        if self.is_closing:
            return
        # Keep reading from a busy authenticated client, which may not read any reply until it has sent its whole
        # pipeline. A blocked client is exempt from `QUEUE_MAX`, because reading is the only way to detect that it has
        # closed.
        has_capacity = len(self._queue) < QUEUE_MAX or self.cancel_wait is not None
        may_send = self._store is not None or not (self._is_writing_paused or self.is_busy)
        should_read = has_capacity and self._queued_bytes < QUEUE_BYTES_MAX and may_send and not is_throttled
        if should_read and self._parser.has_more:
            should_read = False
            if not self._is_feed_scheduled:
                self._is_feed_scheduled = True
                asyncio.get_running_loop().call_soon(self._feed_more)
        if transport is None or self.at_eof:
            return
        if should_read and not self._is_reading:
            self.last_active_at = self.backend.now()  # the pause does not count as client idle time
            transport.resume_reading()
        elif not should_read and self._is_reading:
            transport.pause_reading()
        self._is_reading = should_read


class Connections:
    """All connections of a gateway, and the pools that they share."""

    def __init__(self, backend: Backend, *, needs_auth: bool) -> None:
        self.backend = backend
        self.by_id: dict[int, Connection] = {}
        # Start at a random ID, so that CLIENT KILL with an ID from another gateway does not hit the wrong client.
        self.next_id = itertools.count(backend.random_number()).__next__
        self.accepted_count = 0
        self.slots, self.memory, self.anonymous_memory = Usage(), Usage(), Usage()
        """Usage of the shared pools, updated by each connection. Only authenticated clients take a slot."""
        self.plain_commands = _plain_commands()
        self.statistics: dict[str, Statistics] = {}
        """Keyed by access key name, `LOCAL_ACCOUNT` for passwordless clients, or "" for unauthenticated ones."""
        self._command_names = frozenset(name for name in (*COMMANDS, *HANDLERS) if not name.startswith(b"_"))
        self._needs_auth = needs_auth
        self._anonymous: dict[int, Connection] = {}  # oldest first; some may have logged in since
        self._next_warning_at = 0.0

    def register(self, connection: Connection) -> str:
        """Register a new connection. Return an error message if the gateway is full, or else an empty string."""
        self.accepted_count += 1
        self.by_id[connection.id] = connection
        if len(self.by_id) > allocate_shares(current_limit()).clients and not self._evict_anonymous():
            return "ERR max number of clients reached"
        self.apply_default_access(connection)
        return ""

    def statistics_for(self, user: str) -> Statistics:
        if user not in self.statistics:
            self.statistics[user] = Statistics(self._command_names)
        return self.statistics[user]

    def all_statistics(self) -> Statistics:
        total = Statistics(self._command_names)
        total.add(self.statistics.values())
        total.login_count = self.accepted_count
        return total

    def has_slot(self, connection: Connection, store: Store) -> bool:
        """Return whether the access key of `store` has a slot for this connection."""
        is_counted = connection.is_authenticated and connection.share_owner == store.share_owner
        return is_counted or self.slots.allows(allocate_shares(current_limit()).clients, store.share_owner)

    def _evict_anonymous(self) -> bool:
        while self._anonymous:
            oldest = self._anonymous.pop(next(iter(self._anonymous)))
            if not oldest.is_authenticated:
                oldest.abort()
                return True
        return False

    def apply_default_access(self, connection: Connection) -> None:
        if not self._needs_auth and is_loopback(connection.host):
            connection.admit(self.backend.default_store, "default")
        else:
            self._anonymous[connection.id] = connection

    def warn(self, message: str) -> None:
        """Log a rate-limited warning, since clients can trigger any number of them."""
        if self.backend.now() >= self._next_warning_at:
            self._next_warning_at = self.backend.now() + LOG_INTERVAL_S
            _log.warning("%s", message)

    def unregister(self, connection: Connection) -> None:
        self.by_id.pop(connection.id, None)
        self._anonymous.pop(connection.id, None)
        self.unsubscribe(connection)

    def unsubscribe(self, connection: Connection) -> None:
        for name in tuple(connection.channels):
            self.backend.channels.unsubscribe(connection, name, is_pattern=False)
        for name in tuple(connection.patterns):
            self.backend.channels.unsubscribe(connection, name, is_pattern=True)

    def stores(self) -> set[Store]:
        return {connection.store for connection in self.by_id.values() if connection.is_authenticated}


def _plain_commands() -> dict[bytes, bool]:
    """Map the uppercase and lowercase name of each plain command to whether it writes."""
    plain = {}
    for name, command in COMMANDS.items():
        if name not in HANDLERS and not name.startswith(b"_"):
            plain[name] = plain[name.lower()] = command.writes
    return plain


class _SequentialRun:
    """Runs the commands of a rejected block one at a time."""

    def __init__(self, connection: Connection, commands: list[Command], on_reply: OnReply) -> None:
        self._connection = connection
        self._remaining = deque(commands)
        self._on_reply = on_reply
        self._replies: list[bytes] = []

    def run_next(self) -> None:
        args = self._remaining.popleft()
        writes = COMMANDS[args[0].upper()].writes
        self._connection.submit([args], self._on_command_reply, writes=writes, size_bytes=sum(map(len, args)))

    def _on_command_reply(self, reply: bytes, revision: int) -> None:
        self._connection.track_writes(reply)
        self._replies.append(reply)
        if self._remaining:
            self.run_next()
        else:
            self._on_reply(b"".join(self._replies), revision)


_SKIPPED_AFTER_LOADING = loading_error("not run because the previous command did not run")
_NAME_BYTES_MAX = 64
_POTENTIAL_WRITE_COMMANDS = frozenset({b"EXEC", b"EVAL", b"EVALSHA", b"FCALL", b"FUNCTION"})
_NOT_QUEUED_BY_MULTI = frozenset({b"EXEC", b"DISCARD", b"MULTI", b"WATCH", b"QUIT", b"RESET"})
_ALLOWED_WHILE_SUBSCRIBED = frozenset({b"SUBSCRIBE", b"PSUBSCRIBE", b"UNSUBSCRIBE", b"PUNSUBSCRIBE", b"QUIT", b"RESET"})
