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
from kvstore.redis.gateway.connections.rights import Right
from kvstore.redis.gateway.resp.replies import split
from kvstore.redis.gateway.resp.requests import Command
from kvstore.redis.internal.waiting import awaited
from kvstore.redis.protocol.reply import NO_LIST, error
from kvstore.redis.run import find

_NULLS = frozenset({b"_\r\n", b"$-1\r\n", b"*-1\r\n"})
# A client with a timeout this short gives up soon after it expires, so retries keep the original deadline.
_SHORT_S = TIMEOUT_S - 1
_GIVE_BACK_EVERY_S = 1.0
# Estimated memory per awaited key, including its task and watch.
_WATCH_BYTES = 8 * 1024
_TAKES = frozenset({b"BLPOP", b"BRPOP", b"BLMPOP", b"BZPOPMIN", b"BZPOPMAX", b"BZMPOP"})


class _Wait:
    """A blocking command that is retried until it returns data, times out or is cancelled."""

    def __init__(self, connection: Connection, args: Command, timeout_s: float, *, has_begun: bool = False) -> None:
        """`types_checked` is true if the keys are known to have had the right type when the client blocked."""
        self._connection = connection
        self._waits = connection.backend.waits_of(connection.store)
        self._store, self._database = connection.store, connection.database
        self._args = args
        self._writes = find(args).writes
        database = connection.store.root + b"%d/" % connection.database
        self.records = tuple(dict.fromkeys(database + key for key in awaited(args)))
        """The keys of the awaited records."""
        self.reads_streams = args[0][:1] in b"Xx"
        self._is_short = 0 < timeout_s <= _SHORT_S
        self._has_begun = has_begun
        self._is_trying = False
        self._is_woken = False
        self._end: bytes | None = None  # set on cancellation; empty means a null reply
        self._null = b""
        self._timer = asyncio.get_running_loop().call_later(timeout_s, self._cancel, "timeout") if timeout_s else None
        connection.cancel_wait = self._cancel

    def wake(self) -> None:
        """Attempt the command, or schedule another attempt if one is in flight."""
        if self._is_trying:
            self._is_woken = True
            return
        self._is_trying, self._is_woken = True, False
        self._connection.began_at = self._connection.backend.now()
        if self._has_begun and not self._is_short:
            self._connection.renew()  # the client may have waited for hours
        again = [b"_WRITE_AGAIN" if self._writes else b"_READ_AGAIN"] if self._has_begun else []
        on_late = self._give_back if self._args[0].upper() in _TAKES else None
        self._connection.run([*again, *self._args], self._tried, writes=self._writes, on_late=on_late)

    def _tried(self, reply: bytes, revision: int) -> bytes | None:
        self._is_trying = False
        if reply in _NULLS:
            self._has_begun = True
            self._null = self._connection.encode(NO_LIST)  # a timeout returns a null array for every command
            if self._end is not None:
                return self._over(self._end or self._null)
            if self._is_woken:
                self.wake()
            else:
                self._waits.add(self, revision)
            return None
        if self._connection.is_closing:
            self._give_back(reply)
        return self._over(reply)

    def _give_back(self, reply: bytes | None) -> None:
        """Restore the elements in a reply that the client will never receive."""
        if reply is not None and (command := _opposite(self._args, reply)):
            _put_back(self._store, Block(self._database, 2, (tuple(command),)))

    def _over(self, reply: bytes) -> bytes:
        if self._timer is not None:
            self._timer.cancel()
        self._connection.cancel_wait = None
        self._waits.remove(self)
        return reply

    def _cancel(self, why: str) -> None:
        """Unblock the client. `reason` is "timeout", "error", or empty if the client has disconnected."""
        self._end = error("UNBLOCKED client unblocked via CLIENT UNBLOCK") if why == "error" else b""
        if not self._is_trying:  # an attempt in flight may still pop an element, which must not be lost
            self._connection.began_at = self._connection.backend.now()
            self._connection.send_reply(self._over(self._end or self._null))


def _put_back(store: Store, block: Block) -> None:
    """Run a block that undoes a pop, retrying for as long as it is known not to have run."""
    loop = asyncio.get_running_loop()

    def done(reply: bytes | None, _revision: int = NO_REVISION) -> None:
        if reply is None or reply.startswith((LOADING, NOT_RUN)):
            loop.call_later(_GIVE_BACK_EVERY_S, _put_back, store, block)

    size_bytes = sum(map(len, block.commands[0]))
    store.run(block, done, writes=True, size_bytes=size_bytes, until=loop.time() + TIMEOUT_S, on_late=done)


def _opposite(args: Command, reply: bytes) -> Command:
    """Return the command that restores the elements popped in `reply`, or an empty list if none would be lost.

    Moved elements are safe in their destination list, and stream entries remain pending.
    """
    name = args[0].upper()
    if reply[:1] != b"*" or reply in _NULLS or name not in _TAKES:
        return []
    reader = hiredis.Reader()
    reader.feed(reply)
    key, *taken = reader.gets()
    if name in (b"BLPOP", b"BRPOP"):
        return [b"LPUSH" if name == b"BLPOP" else b"RPUSH", key, *taken]
    if name == b"BLMPOP":
        is_left = args[3 + int(args[2])].upper() == b"LEFT"
        return [b"LPUSH" if is_left else b"RPUSH", key, *reversed(taken[0])]
    pairs = taken[0] if name == b"BZMPOP" else [taken]
    scores = [part for member, score in pairs for part in (b"%r" % score if type(score) is float else score, member)]
    return [b"ZADD", key, b"NX", *scores]  # NX preserves a newer score


def run_blocking(connection: Connection, args: Command) -> bytes | None:
    waits = find(args).waits
    assert waits is not None, "not a blocking command"
    timeout_s = waits(args)
    if timeout_s is not None:
        if connection.has_sent_all:
            connection.end()
            return b""
        size_bytes = _WATCH_BYTES * len(awaited(args))
        connection.check_memory(size_bytes)
        connection.running_bytes += size_bytes
    if timeout_s is None:
        connection.run(args, lambda reply, _: reply, writes=find(args).writes)
    elif args[0].upper() == b"XREAD" and b"$" in _ids(args):
        _Since(connection, args, timeout_s).look()
    else:
        _Wait(connection, args, timeout_s).wake()
    return None


class _Since:
    """Resolves each `$` in an XREAD to the stream's current last ID, so that retries do not miss new entries."""

    def __init__(self, connection: Connection, args: Command, timeout_s: float) -> None:
        self._connection = connection
        self._args = list(args)
        self._timeout_s = timeout_s

    def look(self) -> None:
        args = self._args
        if b"$" not in _ids(args):
            if self._connection.has_sent_all or self._connection.is_closing:
                self._connection.close()
            else:
                _Wait(self._connection, args, self._timeout_s, has_begun=True).wake()
            return
        count = len(_ids(args))
        place = args.index(b"$", len(args) - count)
        key = args[place - count]

        def found(reply: bytes, revision: int) -> bytes | None:
            if revision == NO_REVISION or reply.startswith(b"-WRONGTYPE"):
                return reply
            args[place] = _last_id(reply)
            self.look()
            return None

        self._connection.run([b"XINFO", b"STREAM", key], found, writes=False)


def _ids(args: Command) -> Command:
    """Return the trailing ID arguments of an XREAD, one per key."""
    return args[len(args) - len(awaited(args)) :]


def _last_id(reply: bytes) -> bytes:
    """Return the last ID from an XINFO STREAM reply, or 0-0 if the stream does not exist."""
    if reply[:1] not in b"*%":
        return b"0-0"
    parts = split(reply[reply.index(b"\n") + 1 :])
    found = parts[parts.index(b"$17\r\nlast-generated-id\r\n") + 1]
    return found[found.index(b"\n") + 1 : -2]


for _name, _command in COMMANDS.items():
    if _command.waits is not None:
        handler(_name.decode(), _command.count, Right.KEYS)(run_blocking)
