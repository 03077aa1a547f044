"""Blocking commands, such as BLPOP and XREAD with BLOCK.

The store runs the command without blocking. If it returns null, the gateway waits for one of its keys to change and
then retries. Clients blocked on the same key are served in FIFO order.

A client may disconnect, or receive `ERR outcome unknown`, while its pop is in flight. Since it will never see the
popped elements, the gateway pushes them back.

Once a client has closed its connection, neither a blocking command nor any command after it runs. In Redis, those
commands would stay queued until the client is dropped.
"""

from __future__ import annotations

import asyncio

import hiredis

from kvstore.protocol.model import Block
from kvstore.redis.arguments.registry import COMMANDS
from kvstore.redis.gateway.cluster.store import LOADING, NO_REVISION, NOT_RUN, TIMEOUT_S, Store
from kvstore.redis.gateway.connections.connection import Connection, handler
from kvstore.redis.gateway.connections.permissions import Permission
from kvstore.redis.gateway.resp.replies import split
from kvstore.redis.gateway.resp.requests import Command
from kvstore.redis.internal.waiting import blocking_keys
from kvstore.redis.protocol.reply import NULL_ARRAY, encode_error
from kvstore.redis.run import find_command

_NULLS = frozenset({b"_\r\n", b"$-1\r\n", b"*-1\r\n"})
# If a command's timeout is at most this long, the client stops waiting soon after it expires. Retries of such a command
# therefore keep the original deadline.
_SHORT_TIMEOUT_S = TIMEOUT_S - 1
_UNDO_RETRY_DELAY_S = 1.0
# Estimated memory per awaited key, including its task and watch.
_WATCH_BYTES = 8 * 1024
_POP_COMMANDS = frozenset({b"BLPOP", b"BRPOP", b"BLMPOP", b"BZPOPMIN", b"BZPOPMAX", b"BZMPOP"})


class _BlockedCommand:
    """A blocking command that is retried until it returns data, times out or is cancelled."""

    def __init__(self, connection: Connection, args: Command, timeout_s: float, *, has_blocked: bool = False) -> None:
        """`has_blocked` treats even the first attempt as a retry, in which keys of the wrong type count as missing."""
        self._connection = connection
        self._watches = connection.backend.watches_for(connection.store)
        self._store = connection.store
        self._database = connection.database
        self._args = args
        self._writes = find_command(args).writes
        prefix = connection.store.root + b"%d/" % connection.database
        self.records = tuple(dict.fromkeys(prefix + key for key in blocking_keys(args)))
        """The keys of the awaited records."""
        self.reads_streams = args[0][:1] in b"Xx"
        self._has_short_timeout = 0 < timeout_s <= _SHORT_TIMEOUT_S
        self._has_blocked = has_blocked
        self._is_in_flight = False
        self._needs_retry = False
        self._cancel_reply: bytes | None = None  # set on cancellation; empty means a null reply
        self._null_reply = b""
        self._timer = asyncio.get_running_loop().call_later(timeout_s, self._cancel, "timeout") if timeout_s else None
        connection.cancel_wait = self._cancel

    def wake(self) -> None:
        if self._is_in_flight:
            self._needs_retry = True
            return
        self._is_in_flight = True
        self._needs_retry = False
        self._connection.started_at = self._connection.backend.now()
        if self._has_blocked and not self._has_short_timeout:
            self._connection.reset_deadline()  # the client may have waited for hours
        retry_prefix = [b"_WRITE_AGAIN" if self._writes else b"_READ_AGAIN"] if self._has_blocked else []
        on_late = self._undo_pop if self._args[0].upper() in _POP_COMMANDS else None
        self._connection.run([*retry_prefix, *self._args], self._on_reply, writes=self._writes, on_late=on_late)

    def _on_reply(self, reply: bytes, revision: int) -> bytes | None:
        self._is_in_flight = False
        if reply in _NULLS:
            self._has_blocked = True
            self._null_reply = self._connection.encode(NULL_ARRAY)  # a timeout returns a null array for every command
            if self._cancel_reply is not None:
                return self._finish(self._cancel_reply or self._null_reply)
            if self._needs_retry:
                self.wake()
            else:
                self._watches.add(self, revision)
            return None
        if self._connection.is_closing:
            self._undo_pop(reply)
        return self._finish(reply)

    def _undo_pop(self, reply: bytes | None) -> None:
        """Restore the elements in a reply that the client will never receive."""
        if reply is not None and (command := _undo_command(self._args, reply)):
            _run_undo(self._store, Block(self._database, 2, (tuple(command),)))

    def _finish(self, reply: bytes) -> bytes:
        if self._timer is not None:
            self._timer.cancel()
        self._connection.cancel_wait = None
        self._watches.remove(self)
        return reply

    def _cancel(self, reason: str) -> None:
        """Unblock the client. `reason` is "timeout", "error", or empty if the client has disconnected."""
        self._cancel_reply = encode_error("UNBLOCKED client unblocked via CLIENT UNBLOCK") if reason == "error" else b""
        if not self._is_in_flight:  # an attempt in flight may still pop an element, which must not be lost
            self._connection.started_at = self._connection.backend.now()
            self._connection.send_reply(self._finish(self._cancel_reply or self._null_reply))


def _run_undo(store: Store, block: Block) -> None:
    """Run a block that undoes a pop, retrying for as long as it is known not to have run."""
    loop = asyncio.get_running_loop()

    def on_reply(reply: bytes | None, _revision: int = NO_REVISION) -> None:
        if reply is None or reply.startswith((LOADING, NOT_RUN)):
            loop.call_later(_UNDO_RETRY_DELAY_S, _run_undo, store, block)

    size_bytes = sum(map(len, block.commands[0]))
    store.run(block, on_reply, writes=True, size_bytes=size_bytes, deadline=loop.time() + TIMEOUT_S, on_late=on_reply)


def _undo_command(args: Command, reply: bytes) -> Command:
    """Return the command that restores the elements popped in `reply`, or an empty list if none would be lost.

    Moved elements are safe in their destination list, and stream entries remain pending.
    """
    name = args[0].upper()
    if reply[:1] != b"*" or reply in _NULLS or name not in _POP_COMMANDS:
        return []
    reader = hiredis.Reader()
    reader.feed(reply)
    key, *popped = reader.gets()
    if name in (b"BLPOP", b"BRPOP"):
        return [b"LPUSH" if name == b"BLPOP" else b"RPUSH", key, *popped]
    if name == b"BLMPOP":
        is_left = args[3 + int(args[2])].upper() == b"LEFT"
        return [b"LPUSH" if is_left else b"RPUSH", key, *reversed(popped[0])]
    pairs = popped[0] if name == b"BZMPOP" else [popped]
    scores = [part for member, score in pairs for part in (b"%r" % score if type(score) is float else score, member)]
    return [b"ZADD", key, b"NX", *scores]  # NX preserves a newer score


def run_blocking(connection: Connection, args: Command) -> bytes | None:
    parse_timeout = find_command(args).timeout_parser
    assert parse_timeout is not None, "expected a blocking command"
    timeout_s = parse_timeout(args)
    if timeout_s is not None:
        if connection.at_eof:
            connection.close_soon()
            return b""
        size_bytes = _WATCH_BYTES * len(blocking_keys(args))
        connection.check_memory(size_bytes)
        connection.running_bytes += size_bytes
    if timeout_s is None:
        connection.run(args, lambda reply, _: reply, writes=find_command(args).writes)
    elif args[0].upper() == b"XREAD" and b"$" in _stream_ids(args):
        _LastIdResolver(connection, args, timeout_s).resolve_next()
    else:
        _BlockedCommand(connection, args, timeout_s).wake()
    return None


class _LastIdResolver:
    """Resolves each `$` in an XREAD to the stream's current last ID, so that retries do not miss new entries."""

    def __init__(self, connection: Connection, args: Command, timeout_s: float) -> None:
        self._connection = connection
        self._args = list(args)
        self._timeout_s = timeout_s

    def resolve_next(self) -> None:
        args = self._args
        if b"$" not in _stream_ids(args):
            if self._connection.at_eof or self._connection.is_closing:
                self._connection.close()
            else:
                _BlockedCommand(self._connection, args, self._timeout_s, has_blocked=True).wake()
            return
        count = len(_stream_ids(args))
        index = args.index(b"$", len(args) - count)
        key = args[index - count]

        def on_reply(reply: bytes, revision: int) -> bytes | None:
            if revision == NO_REVISION or reply.startswith(b"-WRONGTYPE"):
                return reply
            args[index] = _last_id(reply)
            self.resolve_next()
            return None

        self._connection.run([b"XINFO", b"STREAM", key], on_reply, writes=False)


def _stream_ids(args: Command) -> Command:
    return args[len(args) - len(blocking_keys(args)) :]


def _last_id(reply: bytes) -> bytes:
    if reply[:1] not in b"*%":
        return b"0-0"
    parts = split(reply[reply.index(b"\n") + 1 :])
    encoded_id = parts[parts.index(b"$17\r\nlast-generated-id\r\n") + 1]
    return encoded_id[encoded_id.index(b"\n") + 1 : -2]


for _name, _command in COMMANDS.items():
    if _command.timeout_parser is not None:
        handler(_name.decode(), _command.arity, Permission.KEYS)(run_blocking)
