"""Long polling for payment results.

Each request watches only its own payment, so a process does no work for payments handled elsewhere. The watch starts
right after the revision at which the request read or wrote the payment, so it misses no change however late it is
established. A follower can serve it without contacting the leader. If the watch fails, the request stops waiting.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Final

import structlog
from aiohttp import web

import kvstore
from services.orders.payments.declines import CardLimit
from services.orders.records.orders import Payment, decode_payment
from services.shared.http.connections import connections_max
from services.shared.http.in_flight import STATE

WAIT_MAX_S: Final = 15  # above the provider timeout, and below typical client and proxy timeouts
WAITERS_MAX: Final = 4_000  # per process; each waiter needs a connection, a watch and about 20 KB
WAITERS_PER_USER_MAX: Final = 10  # per process; enough for a few tabs on two devices

log = structlog.get_logger("services.orders")


class PaymentResults:
    """Reads payments and waits for them to change, reporting each state that it sees to `cards`."""

    def __init__(self, store: kvstore.Client, cards: CardLimit) -> None:
        self.cards: Final = cards
        self._store = store
        self._watches: set[kvstore.Watch] = set()
        self._waiters_by_user: Counter[int] = Counter()
        # Leave most connections free for other requests.
        self._waiters_max = min(WAITERS_MAX, connections_max() // 4)

    async def wait(
        self,
        request: web.Request,
        user_id: int,
        key: bytes,
        wait_s: float,
        is_ready: Callable[[Payment, int], bool],
        write_revision: int = 0,
    ) -> tuple[Payment, int] | None:
        """Wait until `is_ready(payment, revision)` is true for the payment at `key`, and return that pair.

        Return the latest state after `wait_s` seconds, or immediately if too many requests are waiting, either in total
        or for the caller `user_id`. Return None if the payment does not exist. Raises `kvstore.KvError`.

        If the request has just written the payment, pass `write_revision` to skip the initial read. The result is then
        None unless the payment changes.
        """
        latest = None
        revision = write_revision
        state = request.app[STATE]
        if not write_revision:
            result = await self._store.range(key)
            if not result.records:
                return None
            latest = self._observe(result.records[0])
            revision = result.revision
        is_full = len(self._watches) >= self._waiters_max or self._waiters_by_user[user_id] >= WAITERS_PER_USER_MAX
        if not wait_s or is_full or state.stopping or (latest is not None and is_ready(*latest)):
            return latest
        try:
            with state.waiting(request):
                async with self._watch(key, revision, user_id) as changes, asyncio.timeout(wait_s):
                    async for change in changes:
                        assert change.record is not None  # deletes are not watched
                        if is_ready(*(latest := self._observe(change.record))):
                            break
        except kvstore.KvError as error:
            log.warning("watch on payment failed", code=error.code)
        except TimeoutError:
            return latest
        return latest

    async def close(self, _: web.Application) -> None:
        """Release all waiting requests. This is an aiohttp `on_shutdown` handler."""
        for watch in tuple(self._watches):
            await watch.close()

    @asynccontextmanager
    async def _watch(self, key: bytes, after: int, user_id: int) -> AsyncIterator[kvstore.Watch]:
        # With `future`, a follower need not ask the leader whether the revision exists.
        watch = self._store.watch(key, from_revision=after + 1, future=True, deletes=False)
        self._watches.add(watch)
        self._waiters_by_user[user_id] += 1
        try:
            yield watch
        finally:
            self._watches.remove(watch)
            self._waiters_by_user[user_id] -= 1
            if not self._waiters_by_user[user_id]:
                del self._waiters_by_user[user_id]
            await watch.close()

    def _observe(self, record: kvstore.Record) -> tuple[Payment, int]:
        result = decode_payment(record.value), record.mod_revision
        self.cards.observe(record.key, *result)
        return result
