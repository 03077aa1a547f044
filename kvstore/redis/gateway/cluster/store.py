"""Sends commands to the cluster, and hands out the replies.

All blocks of commands that wait in one iteration of the loop travel in one request: the writes in one, and the reads in
another. While `UNDER_WAY_MAX` requests of a kind are in flight, further blocks wait, and the next request has more of
them. So the gateway works least for each command when it is busiest.

If a block writes a key on which a script holds a write intent (`contention.py`), the leader defers it. The writes of
this key then get a lane of their own, whose requests wait at the leader. So other commands do not wait behind them.

Each block gets exactly one reply, before its client gives up (`until`). Otherwise, the client would retry a write
that still takes effect:

| the store | the client gets |
|---|---|
| has run the block | its replies |
| surely did not run it, and may do so later | `LOADING`: Redis's clients retry (but see `Connection.told`) |
| is healthy, but the block has used up its time in the gateway | `ERR not run`, with the cause |
| may have run it, and nobody knows | `ERR outcome unknown` |
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from functools import partial
from itertools import chain, islice
from random import Random

from msgspec import Struct
from msgspec.structs import replace

from kvstore.client.client import Client
from kvstore.client.transactions.intents import WriteIntent
from kvstore.protocol.errors import KvError, OutcomeUnknown, Refused, Unavailable, reports_corruption
from kvstore.protocol.model import RESULT_BYTES_MAX, Block, CommandsResult, RunCommands
from kvstore.redis.arguments.registry import UPLOADED
from kvstore.redis.internal import uploads
from kvstore.redis.protocol import block_replies
from kvstore.redis.protocol.errors import RequestRefused
from kvstore.redis.protocol.reply import error
from kvstore.redis.touched import written_records
from kvstore.shares import ADMINS, Caller

# Redis's clients give up after 5 s, and some then retry a write.
TIMEOUT_S = 4.5
# A block that has less time left is not sent. Its outcome might stay unknown.
LEFT_MIN_S = 0.5
# A request ends when the first of its blocks has no time left. So blocks with less time than this travel by themselves.
_HURRIED_S = 1.5
# If a request takes longer, the store is in trouble. No request may make this much work (`kvstore/work.py`).
_SLOW_S = 2.0
# One request is on its way while the next one is filled.
UNDER_WAY_MAX = 2
# A request takes the nodes some 10 ms.
_BLOCKS_MAX = 1024
_REQUEST_BYTES_MAX = 512 * 1024
# With more, a client would get an error in any case, because the store needs longer than its timeout.
WAITING_MAX = 100_000
# Keys with a lane of their own. Further keys share these lanes, so the leader has few requests of a gateway that wait.
_KEY_LANES_MAX = 64
# After this time, a key has to be deferred again to get a lane. That costs its writers one more round trip.
_KEY_LANE_S = 1.0
# The first keys of a block choose its lane. If a later one has an intent, the leader says so.
_LOOKED_AT_MAX = 8

OnReply = Callable[[bytes, int], object]
"""Gets the replies, and a revision: whatever has changed since them is newer. If the store did not reply, that is
`NO_REVISION`, and there is one error."""
Late = Callable[[bytes | None], object]
"""May be called after `ERR outcome unknown`, if the store replies again soon: with the replies, or with None if the
block has not run."""
NO_REVISION = -1
# Clients without a password are the user `default`, but an access key may have that name too. None has this one.
LOCAL = "*"
LOADING, NOAUTH = b"-LOADING ", b"-NOAUTH "
NOT_RUN = b"-ERR not run; send only this command again: "
_USED_UP = (
    f"its {TIMEOUT_S} s were used up in the gateway, by its own earlier steps or by the commands before it; if this "
    "happens often, send less at a time"
)
INTERNAL_ERROR = error("ERR internal error; the log of the gateway says more")
_OVER_ONE_REQUEST = ("request_too_large", "too_many_operations")
_NO_ACCESS_KEY = ("unauthenticated", "certificate_missing")


class GatewayBusy(Unavailable):
    """The gateway itself cannot do something now, and the store is not to blame. Nothing has changed."""

    default_code = "overloaded"


class Counts(Struct, frozen=True):
    """The reply of the store to `block_replies.STATISTICS`, at the time `at` of `Backend.now`."""

    size_bytes: int | None
    databases: list[list[int]]
    at: float


class Waiting:
    """A block that waits for its reply. `needs_log` is true if it has to go through the log, as all writes have to.
    If `may_wait` is false, it does not wait for an intent, and gets `block_replies.DEFERRED` instead."""

    __slots__ = ("block", "may_wait", "needs_log", "on_late", "on_reply", "size_bytes", "until", "writes")

    def __init__(self, block: Block, on_reply: OnReply, *, writes: bool, size_bytes: int, until: float) -> None:
        self.block = block
        self.on_reply = on_reply
        self.writes = self.needs_log = self.may_wait = writes
        self.size_bytes = size_bytes
        self.until = until
        self.on_late: Late | None = None


class Store:
    """The cluster, for the clients that use one access key. They use the fair shares of `caller`. `account` is charged
    for their time: the name of the key, also of an admin key."""

    def __init__(
        self, client: Client, root: bytes, chance: Random, caller: Caller = ADMINS, account: str = LOCAL
    ) -> None:
        self.caller, self.account = caller, account
        self.matching = asyncio.Lock()
        """Held while a channel is matched against patterns. So a key has one slice in each iteration of the loop."""
        self.client = client
        self.root = root
        self.chance = chance
        self.counts: Counts | None = None
        """The newest counts that INFO has got."""
        self.settings: dict[str, str] = {}
        """The values that CONFIG SET has got for settings without an effect."""
        self.uses_redis_until = 0.0
        """Until this time of the loop, `rights.py` does not ask again whether the key has a right below the root."""
        self._trouble, self._trouble_at = "", 0.0
        self._writes = _Lane(self, writes=True, defers=True)
        self._reads = _Lane(self, writes=False)
        self._key_lanes: dict[bytes, _Lane] = {}  # by the key of the record

    def run(
        self,
        block: Block,
        on_reply: OnReply,
        *,
        writes: bool,
        size_bytes: int,
        until: float,
        on_late: Late | None = None,
    ) -> None:
        """Run a block. `on_reply` may also get `block_replies.CHANGED`, `TOO_LARGE` or `REFUSED`: nothing changed.

        `until` is the time of the loop at which the reply has to be there.
        """
        waiting = Waiting(block, on_reply, writes=writes, size_bytes=size_bytes, until=until)
        waiting.on_late = on_late
        self._add(waiting)

    async def ask(self, block: Block, *, writes: bool, until: float) -> tuple[bytes, int]:
        """Run a block, and return what `run` tells. If this is cancelled, the block may still take effect."""
        waiting, replied = _awaited(block, writes, until)
        self._add(waiting)
        return await replied

    async def read_in(self, intent: WriteIntent, block: Block, until: float) -> bytes:
        """Return the reply to a block that reads, like `ask`. Under an intent, it is faster, but may be stale."""
        waiting, replied = _awaited(block, False, until)
        (_Lane(self, writes=False, intent=intent) if intent.keys else self._reads).add(waiting)
        return (await replied)[0]

    async def commit(self, block: Block, intent: WriteIntent, until: float) -> tuple[bytes, int]:
        """Run the writes of scripts like `ask`, and release their intent. Without one, they may get
        `block_replies.DEFERRED`."""
        waiting, replied = _awaited(block, True, until)
        waiting.may_wait = False
        (_Lane(self, writes=True, intent=intent) if intent.keys else self._writes).add(waiting)
        return await replied

    def settle(self, waiting: Waiting, reply: bytes, revision: int) -> None:
        """Take the reply of the store to a block."""
        if not reply[:1].isalpha():
            waiting.on_reply(reply, revision)
        elif reply == block_replies.AGAIN:
            self._add(waiting)
        elif reply == block_replies.NEEDS_LOG:
            waiting.needs_log = True
            self._add(waiting)
        elif waiting.may_wait and reply.startswith(block_replies.DEFERRED):
            self._lane_of(reply.removeprefix(block_replies.DEFERRED)).add(waiting)
        else:
            waiting.on_reply(reply, revision)

    def fail(self, waiting: Waiting, failure: KvError, *, is_alone: bool) -> None:
        """Take the error of the request that the block was in."""
        if isinstance(failure, OutcomeUnknown) and not waiting.writes:
            waiting.on_reply(loading(f"the store did not respond: {failure.message}"), NO_REVISION)
        elif not (is_alone or waiting.needs_log) and reports_corruption(failure.code, failure.message):
            _Lane(self, writes=False).add(waiting)  # the damaged record may belong to another block
        elif not isinstance(failure, Refused) or failure.code in _NO_ACCESS_KEY:
            waiting.on_reply(error_reply(failure), NO_REVISION)
        elif is_alone and failure.code in _OVER_ONE_REQUEST:
            if waiting.writes or waiting.block.watched:
                _Upload(self, waiting).go_on()
            else:
                waiting.on_reply(block_replies.TOO_LARGE, 0)
        elif is_alone and failure.code == "range_too_large" and not waiting.needs_log:
            waiting.on_reply(
                block_replies.TOO_LARGE, 0
            )  # writes have made the read too slow: it had to search old versions
        elif is_alone:
            waiting.on_reply(block_replies.REFUSED + error_reply(failure)[1:].rstrip(), 0)
        else:  # it may be the fault of another block, and no block has run
            _Lane(self, writes=waiting.needs_log, defers=waiting.needs_log).add(waiting)

    def note_trouble(self, trouble: str) -> None:
        """Note what was wrong with the store during a request that has just ended."""
        self._trouble, self._trouble_at = trouble, asyncio.get_running_loop().time()

    def with_cause(self, failure: bytes) -> bytes:
        """Return one error with its first cause. If the store was in trouble while a script waited, the scripts
        before it have only waited for the store. Then `ERR not run` becomes `LOADING`."""
        is_recent = self._trouble and asyncio.get_running_loop().time() - self._trouble_at < TIMEOUT_S
        if is_recent and failure.startswith(NOT_RUN):
            return loading(f"the command has not run: {self._trouble}")
        return failure

    def _add(self, waiting: Waiting) -> None:
        if self._key_lanes and waiting.may_wait:
            for key in islice(written_records(self.root, waiting.block), _LOOKED_AT_MAX):
                if key in self._key_lanes:
                    self._key_lanes[key].add(waiting)
                    return
        (self._writes if waiting.needs_log else self._reads).add(waiting)

    def _lane_of(self, key: bytes) -> _Lane:
        """Return the lane for the writes of a record that has an intent."""
        lanes = self._key_lanes
        if key not in lanes:
            if len(lanes) >= _KEY_LANES_MAX:
                return next(reversed(lanes.values()))
            lanes[key] = _Lane(self, writes=True)
            asyncio.get_running_loop().call_later(_KEY_LANE_S, lanes.pop, key)
        return lanes[key]


def _awaited(block: Block, writes: bool, until: float) -> tuple[Waiting, asyncio.Future[tuple[bytes, int]]]:
    """Return a block that waits, and the future that gets its reply."""
    replied: asyncio.Future[tuple[bytes, int]] = asyncio.get_running_loop().create_future()

    def note(reply: bytes, revision: int) -> None:
        if not replied.done():
            replied.set_result((reply, revision))

    size_bytes = sum(map(len, chain.from_iterable(block.commands)))
    return Waiting(block, note, writes=writes, size_bytes=size_bytes, until=until), replied


class _Upload:
    """Sends a block in chunks, one after the other, and then has it run (`kvstore/redis/internal/uploads.py`)."""

    def __init__(self, store: Store, waiting: Waiting) -> None:
        self._store = store
        self._waiting = waiting
        self._commands = uploads.commands_for(waiting.block, b"%030x" % store.chance.getrandbits(120))

    def go_on(self) -> None:
        """Send the next chunk, or after the last one the block that runs them."""
        store, waiting = self._store, self._waiting
        try:
            command = next(self._commands)
        except RequestRefused as refused:
            waiting.on_reply(block_replies.REFUSED + refused.text.encode(), 0)
            return
        if command[0] == UPLOADED:
            waiting.block = replace(waiting.block, commands=(command,), watched=())
            waiting.size_bytes = _REQUEST_BYTES_MAX  # it has much to do, so it goes alone
            store.settle(waiting, block_replies.NEEDS_LOG, 0)
        else:
            block = Block(0, 2, (command,))
            store.run(block, self._stored, writes=True, size_bytes=len(command[-1]), until=waiting.until)

    def _stored(self, reply: bytes, revision: int) -> None:
        if reply == b":1\r\n":
            self.go_on()
        elif reply[:1].isalpha() or reply.startswith((LOADING, NOAUTH, NOT_RUN)):
            self._waiting.on_reply(reply, revision)
        else:  # whatever became of the chunk, the block has not run
            self._waiting.on_reply(not_run("the store has got only a part of this large command in time"), NO_REVISION)


class _Lane:
    """Blocks that write, or blocks that read. With `defers`, no request waits for an intent. A write ends `intent`."""

    def __init__(self, store: Store, *, writes: bool, defers: bool = False, intent: WriteIntent | None = None) -> None:
        self._defers = defers
        self._intent = intent
        self._store = store
        self._writes = writes
        self._waiting: deque[Waiting] = deque()
        self._under_way = 0
        self._is_due = False

    def add(self, waiting: Waiting) -> None:
        if len(self._waiting) >= WAITING_MAX:
            waiting.on_reply(not_run(f"{WAITING_MAX} commands wait in this gateway; send fewer at a time"), NO_REVISION)
            return
        self._waiting.append(waiting)
        if not self._is_due and self._under_way < UNDER_WAY_MAX:
            self._is_due = True
            asyncio.get_running_loop().call_soon(self._send)

    def _send(self, trouble: str = "") -> None:
        """`trouble` says what was wrong with the store while the blocks waited."""
        self._is_due = False
        store, now = self._store, asyncio.get_running_loop().time()
        while self._waiting and self._under_way < UNDER_WAY_MAX:
            sent = self._take(now, trouble)
            if not sent:
                continue
            request = RunCommands(store.root, tuple([one.block for one in sent]), self._defers)
            timeout_s = min([one.until for one in sent]) - now
            try:
                if self._intent is None:
                    late = partial(_tell_late, sent) if self._writes and any(one.on_late for one in sent) else None
                    future = store.client.run_commands(request, writes=self._writes, timeout=timeout_s, on_late=late)
                else:
                    future = (self._intent.commit if self._writes else self._intent.read)(request, timeout_s)
            except KvError as failure:
                for one in sent:
                    store.fail(one, failure, is_alone=len(sent) == 1)
                continue
            self._under_way += 1
            future.add_done_callback(partial(self._on_reply, sent, now, timeout_s < _HURRIED_S and not trouble))

    def _take(self, now: float, trouble: str) -> list[Waiting]:
        """Return the blocks of the next request. Fail those that have waited for too long."""
        waiting, taken, size_bytes = self._waiting, list[Waiting](), 0
        hurried = now + _HURRIED_S
        while waiting and len(taken) < _BLOCKS_MAX:
            one = waiting[0]
            size_bytes += one.size_bytes
            if taken and (size_bytes > _REQUEST_BYTES_MAX or (one.until < hurried) is not (taken[0].until < hurried)):
                break
            waiting.popleft()
            if one.until > now + LEFT_MIN_S:
                taken.append(one)
            else:
                one.on_reply(
                    loading(f"the command was not sent: {trouble}") if trouble else not_run(_USED_UP), NO_REVISION
                )
        return taken

    def _on_reply(
        self, sent: list[Waiting], sent_at: float, is_hurried: bool, future: asyncio.Future[CommandsResult]
    ) -> None:
        """`is_hurried` is true if the gateway has left the store little time for the request."""
        self._under_way -= 1
        store = self._store
        failure = None if future.cancelled() else future.exception()
        if is_hurried and isinstance(failure, KvError) and failure.code == "timeout":
            failure = GatewayBusy(_USED_UP)
        took_s = asyncio.get_running_loop().time() - sent_at
        if failure is not None and not isinstance(failure, (Refused, GatewayBusy)):
            trouble = str(failure)
        else:
            trouble = f"the store has needed {took_s:.1f} s for the request before it" if took_s > _SLOW_S else ""
        if trouble and (self._defers or not self._writes):  # the other lanes may have waited for the intent of a script
            store.note_trouble(trouble)
        if failure is None and not future.cancelled():
            result = future.result()
            for place, (one, reply) in enumerate(zip(sent, result.answers[: len(sent)], strict=True), 1):
                later = len(sent) - place if self._writes else 0  # blocks that may have taken a revision after this one
                store.settle(one, reply, max(0, result.revision - later))
        else:
            assert isinstance(failure, KvError), f"a call ends with a result or a KvError, not with {failure!r}"
            for one in sent:
                store.fail(one, failure, is_alone=len(sent) == 1)
        if self._waiting and not self._is_due:
            self._send(trouble)


def _tell_late(sent: list[Waiting], result: CommandsResult) -> None:
    """Hand out the replies to a request whose outcome was unknown."""
    for place, one in enumerate(sent):
        if one.on_late is not None:
            has_run = result.answers and not result.answers[place][:1].isalpha()
            one.on_late(result.answers[place] if has_run else None)


def refusal(reply: bytes) -> bytes:
    """Return the reply to a client whose block got `block_replies.REFUSED` or `TOO_LARGE`."""
    if reply == block_replies.TOO_LARGE:
        return error(f"ERR the reply is over the limit of {RESULT_BYTES_MAX} bytes; ask for less at a time")
    return error(reply.removeprefix(block_replies.REFUSED).decode())


def loading(why: str) -> bytes:
    """Return the reply for a command that surely did not run, because the store is in trouble."""
    return LOADING + error(why)[1:]


def not_run(why: str) -> bytes:
    """Return the reply for a command that surely did not run, although the store may be healthy."""
    return NOT_RUN + error(why)[1:]


def error_reply(failure: KvError) -> bytes:
    """Return the reply for an error of the store."""
    if isinstance(failure, GatewayBusy):
        return not_run(failure.message)
    if not isinstance(failure, (Refused, Unavailable)):  # only these two say that nothing has changed
        return error(f"ERR outcome unknown: {failure.message}")
    if isinstance(failure, Refused):
        if failure.code == "quota_exceeded":
            return error(
                "OOM command not allowed when used memory > 'maxmemory'. Delete keys, or raise the store's quota"
            )
        if failure.code in _NO_ACCESS_KEY:
            return error("NOAUTH Authentication required.")
        if failure.code == "access_denied":
            return error(f"NOPERM {failure.message}")
        return error(f"ERR {failure.message} [{failure.code}]")
    return loading(f"the store cannot do this now, and did not: {failure.message} [{failure.code}]")
