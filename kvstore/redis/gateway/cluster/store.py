"""Batching of command blocks into cluster requests, and dispatch of the replies.

Blocks submitted in the same event loop iteration share a request: one for writes and one for reads. While
`IN_FLIGHT_MAX` requests of a kind are in flight, new blocks accumulate for the next one, so the cost per command falls
as load rises.

The leader defers a block that writes a key on which a script holds a write intent (`contention.py`). Writes to that key
then move to a dedicated queue, or *lane*, whose requests wait at the leader without blocking other commands.

Every block receives exactly one reply before its deadline. Without this, the client could time out and retry a
write that still takes effect.

| outcome | reply |
|---|---|
| the block ran | its replies |
| it did not run, because the store is unavailable | `LOADING`, which clients retry (see `Connection.client_error`) |
| it timed out in the gateway, although the store is healthy | `ERR not run`, with the cause |
| it may or may not have run | `ERR outcome unknown` |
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
from kvstore.redis.protocol.reply import encode_error
from kvstore.redis.touched import written_records
from kvstore.shares import ADMINS, ShareOwner

# Redis clients time out after 5 s, and some then retry writes.
TIMEOUT_S = 4.5
# A block with less time remaining is not sent, because its outcome might stay unknown.
REMAINING_MIN_S = 0.5
# A request times out at the earliest deadline of its blocks, so blocks with less time than this are batched separately.
_URGENT_THRESHOLD_S = 1.5
# A slower request indicates a problem in the store, since no request may do this much work (`kvstore/work.py`).
_SLOW_REQUEST_THRESHOLD_S = 2.0
# Requests in flight per lane. The next batch accumulates while they are pending.
IN_FLIGHT_MAX = 2
# These limits keep a request to roughly 10 ms on the nodes.
_BLOCKS_MAX = 1024
_REQUEST_BYTES_MAX = 512 * 1024
# Blocks in a longer queue would time out before the store reached them.
QUEUED_BLOCKS_MAX = 100_000
# Additional keys share an existing lane, which bounds the requests that one gateway has waiting at the leader.
_KEY_LANES_MAX = 64
# Lifetime of a key's lane. Recreating it takes another deferral, which costs the writers one round trip.
_KEY_LANE_LIFETIME_S = 1.0
# Only the first keys of a block select its lane. If a later key has an intent, the leader defers the block.
_ROUTING_KEYS_MAX = 8

OnReply = Callable[[bytes, int], object]
"""Called with the replies and a revision. Any change that the replies do not reflect has a higher revision.

If the store did not reply, the arguments are a single error and `NO_REVISION`.
"""
OnLateReply = Callable[[bytes | None], object]
"""May be called after `ERR outcome unknown` if the store recovers soon. The argument is the block's replies, or None if
it did not run."""
NO_REVISION = -1
# The account of passwordless clients. Unlike their user name, `default`, this cannot be the name of an access key.
LOCAL_ACCOUNT = "*"
LOADING = b"-LOADING "
NOAUTH = b"-NOAUTH "
NOT_RUN = b"-ERR not run; retry only this command: "
_TIMEOUT_MESSAGE = (
    f"timed out after {TIMEOUT_S} s in the gateway, waiting for earlier commands; if this happens often, send smaller "
    "batches"
)
INTERNAL_ERROR = encode_error("ERR internal error; see the gateway log for details")
_OVERSIZED_CODES = ("request_too_large", "too_many_operations")
_UNAUTHENTICATED_CODES = ("unauthenticated", "certificate_missing")


class GatewayBusy(Unavailable):
    """The gateway, rather than the store, is temporarily overloaded. Nothing was changed."""

    default_code = "overloaded"


class Counts(Struct, frozen=True):
    """The store's reply to `block_replies.STATISTICS`. `received_at` is a `Backend.now` timestamp."""

    size_bytes: int | None
    databases: list[list[int]]
    received_at: float


class PendingBlock:
    """A block that is awaiting its reply.

    `needs_log` is true if it must go through the log, as all writes do. If `may_wait` is false, it receives
    `block_replies.DEFERRED` instead of waiting for a write intent.
    """

    __slots__ = ("block", "deadline", "may_wait", "needs_log", "on_late", "on_reply", "size_bytes", "writes")

    def __init__(self, block: Block, on_reply: OnReply, *, writes: bool, size_bytes: int, deadline: float) -> None:
        self.block = block
        self.on_reply = on_reply
        self.writes = self.needs_log = self.may_wait = writes
        self.size_bytes = size_bytes
        self.deadline = deadline
        self.on_late: OnLateReply | None = None


class Store:
    """The cluster as seen by the clients of one access key.

    `share_owner` identifies their fair share of resources. CPU time is charged to `cpu_account`, which is the key's
    name even for an admin key.
    """

    def __init__(
        self,
        client: Client,
        root: bytes,
        rng: Random,
        share_owner: ShareOwner = ADMINS,
        cpu_account: str = LOCAL_ACCOUNT,
    ) -> None:
        self.share_owner = share_owner
        self.cpu_account = cpu_account
        self.matching_lock = asyncio.Lock()
        """Held during pattern matching, which limits an access key to one time slice per event loop iteration."""
        self.client = client
        self.root = root
        self.rng = rng
        self.counts: Counts | None = None
        """The most recent counts fetched for INFO."""
        self.settings: dict[str, str] = {}
        """Values stored by CONFIG SET for settings that have no effect."""
        self.authorized_until = 0.0
        """The event loop time until which a successful `Permission.REDIS` check is cached."""
        self._problem = ""
        self._problem_at = 0.0
        self._writes = _Lane(self, writes=True, defers=True)
        self._reads = _Lane(self, writes=False)
        self._key_lanes: dict[bytes, _Lane] = {}  # by record key

    async def verify_key(self, timeout_s: float) -> None:
        """Update `share_owner` from the key's current admin status. Raises `KvError`, or `Refused` if revoked."""
        status = await self.client.status(timeout=timeout_s)
        share_owner = ADMINS if status.node_id else self.cpu_account  # only admin keys can see node IDs
        if share_owner != self.share_owner:
            self.share_owner = share_owner
            self.counts = None

    def run(
        self,
        block: Block,
        on_reply: OnReply,
        *,
        writes: bool,
        size_bytes: int,
        deadline: float,
        on_late: OnLateReply | None = None,
    ) -> None:
        """Submit a block. `deadline` is in event loop time.

        `on_reply` may also receive `block_replies.CHANGED`, `TOO_LARGE` or `REFUSED`, in which case nothing was
        written.
        """
        pending = PendingBlock(block, on_reply, writes=writes, size_bytes=size_bytes, deadline=deadline)
        pending.on_late = on_late
        self._add(pending)

    async def execute(self, block: Block, *, writes: bool, deadline: float) -> tuple[bytes, int]:
        """Run a block and return its reply and revision. If this is cancelled, the block may still take effect."""
        pending, future = _pending_with_future(block, writes, deadline)
        self._add(pending)
        return await future

    async def read_with_intent(self, intent: WriteIntent, block: Block, deadline: float) -> bytes:
        """Return the reply to a read-only block. While `intent` is held, the read is faster but may be stale."""
        pending, future = _pending_with_future(block, False, deadline)
        (_Lane(self, writes=False, intent=intent) if intent.keys else self._reads).add(pending)
        return (await future)[0]

    async def commit(self, block: Block, intent: WriteIntent, deadline: float) -> tuple[bytes, int]:
        """Commit the writes of scripts, release their intent, and return the reply and revision.

        If no intent is held, the reply may be `block_replies.DEFERRED`.
        """
        pending, future = _pending_with_future(block, True, deadline)
        pending.may_wait = False
        (_Lane(self, writes=True, intent=intent) if intent.keys else self._writes).add(pending)
        return await future

    def handle_reply(self, pending: PendingBlock, reply: bytes, revision: int) -> None:
        if not reply[:1].isalpha():
            pending.on_reply(reply, revision)
        elif reply == block_replies.AGAIN:
            self._add(pending)
        elif reply == block_replies.NEEDS_LOG:
            pending.needs_log = True
            self._add(pending)
        elif pending.may_wait and reply.startswith(block_replies.DEFERRED):
            self._lane_for_key(reply.removeprefix(block_replies.DEFERRED)).add(pending)
        else:
            pending.on_reply(reply, revision)

    def handle_failure(self, pending: PendingBlock, failure: KvError, *, is_alone: bool) -> None:
        """Retry or fail a block whose request failed. `is_alone` means that it was the only block in the request."""
        if isinstance(failure, OutcomeUnknown) and not pending.writes:
            pending.on_reply(loading_error(f"the store did not respond: {failure.message}"), NO_REVISION)
        elif not (is_alone or pending.needs_log) and reports_corruption(failure.code, failure.message):
            _Lane(self, writes=False).add(pending)  # the damaged record may belong to another block
        elif not isinstance(failure, Refused) or failure.code in _UNAUTHENTICATED_CODES:
            pending.on_reply(error_reply(failure), NO_REVISION)
        elif is_alone and failure.code in _OVERSIZED_CODES:
            if pending.writes or pending.block.watched:
                _Upload(self, pending).send_next()
            else:
                pending.on_reply(block_replies.TOO_LARGE, 0)
        elif is_alone and failure.code == "range_too_large" and not pending.needs_log:
            # Concurrent writes forced the read to scan too many old versions.
            pending.on_reply(block_replies.TOO_LARGE, 0)
        elif is_alone:
            pending.on_reply(block_replies.REFUSED + error_reply(failure)[1:].rstrip(), 0)
        else:  # nothing ran, and another block may be at fault, so retry this one alone
            _Lane(self, writes=pending.needs_log, defers=pending.needs_log).add(pending)

    def record_problem(self, problem: str) -> None:
        self._problem, self._problem_at = problem, asyncio.get_running_loop().time()

    def with_root_cause(self, failure: bytes) -> bytes:
        """Turn `ERR not run` into `LOADING` if the store had a problem recently.

        In that case the store, not the queue of scripts, is the real cause of the timeout.
        """
        is_recent = self._problem and asyncio.get_running_loop().time() - self._problem_at < TIMEOUT_S
        if is_recent and failure.startswith(NOT_RUN):
            return loading_error(f"the command has not run: {self._problem}")
        return failure

    def _add(self, pending: PendingBlock) -> None:
        if self._key_lanes and pending.may_wait:
            for key in islice(written_records(self.root, pending.block), _ROUTING_KEYS_MAX):
                if key in self._key_lanes:
                    self._key_lanes[key].add(pending)
                    return
        (self._writes if pending.needs_log else self._reads).add(pending)

    def _lane_for_key(self, key: bytes) -> _Lane:
        """Return the lane for writes to a record that is under a write intent."""
        lanes = self._key_lanes
        if key not in lanes:
            if len(lanes) >= _KEY_LANES_MAX:
                return next(reversed(lanes.values()))
            lanes[key] = _Lane(self, writes=True)
            asyncio.get_running_loop().call_later(_KEY_LANE_LIFETIME_S, lanes.pop, key)
        return lanes[key]


def _pending_with_future(
    block: Block, writes: bool, deadline: float
) -> tuple[PendingBlock, asyncio.Future[tuple[bytes, int]]]:
    future: asyncio.Future[tuple[bytes, int]] = asyncio.get_running_loop().create_future()

    def on_reply(reply: bytes, revision: int) -> None:
        if not future.done():
            future.set_result((reply, revision))

    size_bytes = sum(map(len, chain.from_iterable(block.commands)))
    return PendingBlock(block, on_reply, writes=writes, size_bytes=size_bytes, deadline=deadline), future


class _Upload:
    """Uploads an oversized block in sequential chunks, then runs it (`kvstore/redis/internal/uploads.py`)."""

    def __init__(self, store: Store, pending: PendingBlock) -> None:
        self._store = store
        self._pending = pending
        self._commands = uploads.build_commands(pending.block, b"%030x" % store.rng.getrandbits(120))

    def send_next(self) -> None:
        """Send the next chunk or, after the last chunk, the command that runs the upload."""
        store = self._store
        pending = self._pending
        try:
            command = next(self._commands)
        except RequestRefused as failure:
            pending.on_reply(block_replies.REFUSED + failure.text.encode(), 0)
            return
        if command[0] == UPLOADED:
            pending.block = replace(pending.block, commands=(command,), watched=())
            pending.size_bytes = _REQUEST_BYTES_MAX  # an expensive block gets a request to itself
            store.handle_reply(pending, block_replies.NEEDS_LOG, 0)
        else:
            block = Block(0, 2, (command,))
            store.run(block, self._on_chunk_reply, writes=True, size_bytes=len(command[-1]), deadline=pending.deadline)

    def _on_chunk_reply(self, reply: bytes, revision: int) -> None:
        if reply == b":1\r\n":
            self.send_next()
        elif reply[:1].isalpha() or reply.startswith((LOADING, NOAUTH, NOT_RUN)):
            self._pending.on_reply(reply, revision)
        else:  # whether or not the chunk was stored, the block has not run
            self._pending.on_reply(
                not_run_error("the upload of this large command to the store did not finish in time"), NO_REVISION
            )


class _Lane:
    """A queue that batches either reads or writes into requests.

    With `defers`, the leader defers blocks instead of making them wait for an intent. A write releases `intent`.
    """

    def __init__(self, store: Store, *, writes: bool, defers: bool = False, intent: WriteIntent | None = None) -> None:
        self._defers = defers
        self._intent = intent
        self._store = store
        self._writes = writes
        self._pending: deque[PendingBlock] = deque()
        self._in_flight = 0
        self._is_scheduled = False

    def add(self, pending: PendingBlock) -> None:
        if len(self._pending) >= QUEUED_BLOCKS_MAX:
            pending.on_reply(
                not_run_error(f"{QUEUED_BLOCKS_MAX} commands are already queued in this gateway; send fewer at a time"),
                NO_REVISION,
            )
            return
        self._pending.append(pending)
        if not self._is_scheduled and self._in_flight < IN_FLIGHT_MAX:
            self._is_scheduled = True
            asyncio.get_running_loop().call_soon(self._send)

    def _send(self, problem: str = "") -> None:
        """Send queued blocks. `problem` describes any store problem that delayed them."""
        self._is_scheduled = False
        store = self._store
        now = asyncio.get_running_loop().time()
        while self._pending and self._in_flight < IN_FLIGHT_MAX:
            batch = self._next_batch(now, problem)
            if not batch:
                continue
            request = RunCommands(store.root, tuple([pending.block for pending in batch]), self._defers)
            timeout_s = min([pending.deadline for pending in batch]) - now
            try:
                if self._intent is None:
                    has_late_callback = self._writes and any(pending.on_late for pending in batch)
                    on_late = partial(_deliver_late_replies, batch) if has_late_callback else None
                    future = store.client.run_commands(request, writes=self._writes, timeout=timeout_s, on_late=on_late)
                else:
                    future = (self._intent.commit if self._writes else self._intent.read)(request, timeout_s)
            except KvError as failure:
                for pending in batch:
                    store.handle_failure(pending, failure, is_alone=len(batch) == 1)
                continue
            self._in_flight += 1
            future.add_done_callback(
                partial(self._on_reply, batch, now, timeout_s < _URGENT_THRESHOLD_S and not problem)
            )

    def _next_batch(self, now: float, problem: str) -> list[PendingBlock]:
        """Dequeue the blocks for the next request, failing those that are too close to their deadline."""
        queue = self._pending
        batch = list[PendingBlock]()
        size_bytes = 0
        urgent_before = now + _URGENT_THRESHOLD_S
        while queue and len(batch) < _BLOCKS_MAX:
            pending = queue[0]
            size_bytes += pending.size_bytes
            if batch and (
                size_bytes > _REQUEST_BYTES_MAX
                or (pending.deadline < urgent_before) is not (batch[0].deadline < urgent_before)
            ):
                break
            queue.popleft()
            if pending.deadline > now + REMAINING_MIN_S:
                batch.append(pending)
            else:
                pending.on_reply(
                    loading_error(f"the command was not sent: {problem}")
                    if problem
                    else not_run_error(_TIMEOUT_MESSAGE),
                    NO_REVISION,
                )
        return batch

    def _on_reply(
        self, batch: list[PendingBlock], sent_at: float, is_urgent: bool, future: asyncio.Future[CommandsResult]
    ) -> None:
        """Dispatch the result of a request. `is_urgent` means that delays in the gateway left it a short timeout."""
        self._in_flight -= 1
        store = self._store
        failure = None if future.cancelled() else future.exception()
        if is_urgent and isinstance(failure, KvError) and failure.code == "timeout":
            failure = GatewayBusy(_TIMEOUT_MESSAGE)
        elapsed_s = asyncio.get_running_loop().time() - sent_at
        if failure is not None and not isinstance(failure, (Refused, GatewayBusy)):
            problem = str(failure)
        else:
            problem = (
                f"the store took {elapsed_s:.1f} s for the previous request"
                if elapsed_s > _SLOW_REQUEST_THRESHOLD_S
                else ""
            )
        # Ignore lanes that wait for write intents, since their delays need not be the store's fault.
        if problem and (self._defers or not self._writes):
            store.record_problem(problem)
        if failure is None and not future.cancelled():
            result = future.result()
            for position, (pending, reply) in enumerate(zip(batch, result.answers[: len(batch)], strict=True), 1):
                later_writes = len(batch) - position if self._writes else 0  # each may have advanced the revision
                store.handle_reply(pending, reply, max(0, result.revision - later_writes))
        else:
            assert isinstance(failure, KvError), f"expected a result or a KvError, got {failure!r}"
            for pending in batch:
                store.handle_failure(pending, failure, is_alone=len(batch) == 1)
        if self._pending and not self._is_scheduled:
            self._send(problem)


def _deliver_late_replies(batch: list[PendingBlock], result: CommandsResult) -> None:
    for index, pending in enumerate(batch):
        if pending.on_late is not None:
            has_run = result.answers and not result.answers[index][:1].isalpha()
            pending.on_late(result.answers[index] if has_run else None)


def rejection_reply(reply: bytes) -> bytes:
    """Convert `block_replies.REFUSED` or `TOO_LARGE` to an error reply."""
    if reply == block_replies.TOO_LARGE:
        return encode_error(f"ERR reply exceeds the limit of {RESULT_BYTES_MAX} bytes; request less data at a time")
    return encode_error(reply.removeprefix(block_replies.REFUSED).decode())


def loading_error(reason: str) -> bytes:
    """Return the error for a command that did not run because the store is unavailable."""
    return LOADING + encode_error(reason)[1:]


def not_run_error(reason: str) -> bytes:
    """Return the error for a command that did not run, although the store may be healthy."""
    return NOT_RUN + encode_error(reason)[1:]


def error_reply(failure: KvError) -> bytes:
    if isinstance(failure, GatewayBusy):
        return not_run_error(failure.message)
    if not isinstance(failure, (Refused, Unavailable)):  # only these two guarantee that nothing changed
        return encode_error(f"ERR outcome unknown: {failure.message}")
    if isinstance(failure, Refused):
        if failure.code == "quota_exceeded":
            return encode_error(
                "OOM command not allowed when used memory > 'maxmemory'. Delete keys, or raise the store's quota"
            )
        if failure.code in _UNAUTHENTICATED_CODES:
            return encode_error("NOAUTH Authentication required.")
        if failure.code == "access_denied":
            return encode_error(f"NOPERM {failure.message}")
        return encode_error(f"ERR {failure.message} [{failure.code}]")
    return loading_error(f"the store is unavailable, so the command did not run: {failure.message} [{failure.code}]")
