"""Lets requests wait for the result of a payment, by long polling.

One watch of all payments serves all waiting requests of a process. So a request that waits costs the store one read, or
none if it has written the payment itself. The watch begins with the first such request. If it fails, the requests stop
waiting.
"""

from __future__ import annotations

import asyncio
from collections import Counter, OrderedDict
from collections.abc import Awaitable, Callable
from typing import Final

import msgspec
import structlog
from aiohttp import web

import kvstore
from services.orders.payments.declines import Declines
from services.orders.records.declined_cards import DECLINED, WATCHED, declined_since
from services.orders.records.orders import Payment, decode_payment
from services.shared.http.connections import connections_max
from services.shared.http.in_flight import STATE
from services.shared.store.idempotency import Response
from services.shared.store.ids import now_ms
from services.shared.store.records import revision_of

WAIT_MAX_S: Final = (
    15  # longer than a call to a provider may take, and shorter than the patience of clients and proxies
)
WAITING_MAX: Final = 4_000  # per process; each needs a connection and some 20 KB
WAITING_EACH_MAX: Final = 10  # of one user, per process: a few windows on two devices
# A result may pass in the watch before the request that wrote its payment has got the store's response. So the newest
# records are kept, some 2 MB. If a result is not among them any more, its request waits until its time is over.
_RECENT_MAX: Final = 4096
# The newest declined cards that are read when the watch begins, some 20 MB. The first card waits for this read.
_RECALLED_MAX: Final = 100_000

log = structlog.get_logger("services.orders")


class _Waiter:
    """One waiting request. `newest` is the last record that the watch has brought for it."""

    __slots__ = ("is_over", "newest", "woken")

    def __init__(self) -> None:
        self.newest: kvstore.Record | None = None
        self.woken = asyncio.Event()
        self.is_over = False

    def give_up(self) -> None:
        self.is_over = True
        self.woken.set()


class PaymentResults:
    """Reads payments, and waits for their changes. One per process."""

    def __init__(self, store: kvstore.Client, declines: Declines | None = None) -> None:
        """`declines` learns of each change of a payment."""
        self._store = store
        self._declines = declines
        self._waiters: dict[bytes, list[_Waiter]] = {}  # by the key of the payment
        self._recent: OrderedDict[bytes, kvstore.Record | None] = OrderedDict()
        self._of_users: Counter[int] = Counter()
        self._count = 0
        # If the process may have few connections, most of them stay free for other requests.
        self._count_max = min(WAITING_MAX, connections_max() // 4)
        self._watching: asyncio.Task[None] | None = None
        self._has_begun = asyncio.Event()  # the watch is established, or has failed

    async def begin(self) -> None:
        """Return when the watch is established, or has failed. Call this before you write a payment for `wait`."""
        if self._watching is None:
            self._has_begun = asyncio.Event()
            self._watching = asyncio.create_task(self._watch())
            self._watching.add_done_callback(self._ended)
        await self._has_begun.wait()

    async def with_card(self, user_id: int, network: int, command: Callable[[], Awaitable[Response]]) -> Response:
        """Carry out a command that sends a card, or opens a page for one. Raises `Problem` `too_many_declines`."""
        if self._declines is None:
            return await command()
        await self.begin()
        self._declines.enter(user_id, network)
        try:
            return await command()
        finally:
            self._declines.leave(user_id, network)

    async def wait(
        self,
        request: web.Request,
        user_id: int,
        key: bytes,
        wait_s: float,
        is_enough: Callable[[Payment, int], bool],
        *,
        is_new: bool = False,
    ) -> tuple[Payment, int] | None:
        """Return the payment with this key and its revision as soon as `is_enough` accepts them. Return them as they
        are after `wait_s` seconds, or at once if too many requests wait. Return None if there is no such payment.
        `user_id` is the caller. Raises `kvstore.KvError`.

        `is_new`: the request has written the payment, after `begin`. Then it is not read, and the result is None if the
        watch has not brought it."""
        state = request.app[STATE]
        is_full = self._count >= self._count_max or self._of_users[user_id] >= WAITING_EACH_MAX
        if not wait_s or is_full or state.stopping or (is_new and self._watching is None):
            record = None if is_new else await self._store.get(key)
            return (decode_payment(record.value), record.mod_revision) if record is not None else None
        waiter = self._enter(key, user_id)
        timer = asyncio.get_running_loop().call_later(wait_s, waiter.give_up)
        state.in_flight -= 1  # it only waits, so it must not keep other requests out
        try:
            if is_new:
                record = self._recent.get(key)
            else:
                await self.begin()  # so no change after the read is missed
                if (record := await self._store.get(key)) is None:
                    return None
            while True:
                if waiter.newest is not None and waiter.newest.mod_revision > revision_of(record):
                    record = waiter.newest
                found = (decode_payment(record.value), record.mod_revision) if record is not None else None
                if waiter.is_over or (found is not None and is_enough(*found)):
                    return found
                waiter.woken.clear()
                await waiter.woken.wait()
        finally:
            state.in_flight += 1
            timer.cancel()
            self._leave(key, user_id, waiter)

    async def close(self, _: web.Application) -> None:
        """Respond to the waiting requests, and end the watch. For aiohttp's `on_shutdown`."""
        if self._watching is not None:
            self._watching.cancel()
            await asyncio.wait((self._watching,))

    def _enter(self, key: bytes, user_id: int) -> _Waiter:
        waiter = _Waiter()
        self._waiters.setdefault(key, []).append(waiter)
        self._of_users[user_id] += 1
        self._count += 1
        return waiter

    def _leave(self, key: bytes, user_id: int, waiter: _Waiter) -> None:
        self._count -= 1
        self._waiters[key].remove(waiter)
        if not self._waiters[key]:
            del self._waiters[key]
        self._of_users[user_id] -= 1
        if not self._of_users[user_id]:
            del self._of_users[user_id]

    async def _watch(self) -> None:
        try:
            async with self._store.watch(prefix=WATCHED, deletes=False) as changes:
                recalled = 0 if self._declines is None else await self._recall(self._declines)
                self._has_begun.set()
                async for change in changes:
                    if change.key.startswith(DECLINED):
                        if self._declines is not None and revision_of(change.record) > recalled:
                            self._declines.declined(change.key)
                        continue
                    self._recent[change.key] = change.record
                    if len(self._recent) > _RECENT_MAX:
                        self._recent.popitem(last=False)
                    if self._declines is not None and change.record is not None:
                        self._learn(self._declines, change.record)
                    for waiter in self._waiters.get(change.key, ()):
                        waiter.newest = change.record
                        waiter.woken.set()
        except kvstore.KvError as error:
            log.warning("the watch of payments has ended", code=error.code)

    async def _recall(self, declines: Declines) -> int:
        """Count the declined cards that the store has. Return the revision of the newest one."""
        found: list[kvstore.Record] = []
        start, end = declined_since(now_ms()), kvstore.prefix_end(DECLINED)
        async for record in self._store.scan(start, end, keys_only=True, reverse=True):
            found.append(record)
            if len(found) == _RECALLED_MAX:
                break
        declines.recall(record.key for record in found)
        return max(map(revision_of, found), default=0)

    @staticmethod
    def _learn(declines: Declines, record: kvstore.Record) -> None:
        try:
            declines.learn(record.key, decode_payment(record.value))
        except msgspec.DecodeError:  # a newer version wrote it; the other payments must still be watched
            log.warning("a payment cannot be read", key=record.key.decode())

    def _ended(self, _: asyncio.Task[None]) -> None:
        if self._declines is not None:
            self._declines.forget_open()
        self._watching = None
        self._has_begun.set()
        for waiters in self._waiters.values():
            for waiter in waiters:
                waiter.give_up()
