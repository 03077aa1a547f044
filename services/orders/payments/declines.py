"""A rate limit on declined cards, against card testing. Without it, a fraudster could use the shop to find out which
stolen cards still work.

Each customer and each IP address may have some declined cards in an hour. Then no card is taken from them for a
while. A guest counts as a customer, by the IP address (`order/contacts.py`).

- A card counts from the moment when it is sent. Concurrent attempts therefore cannot bypass the limit.
- A card that pays takes one declined card off the count. So somebody who buys a lot may also mistype more often. That
  can only double the limit: a thief could pay with a good card after each test, and then cancel these orders.
- The shop does not see the cards on a provider's own page. So each page counts as one card, which is declined if the
  page ends without a payment. The provider limits the attempts on one page.

An attacker with many IP addresses stays below these limits. A limit for the whole shop would let them stop all card
sales, so the owner gets an alert instead, when the shop has as many declines in an hour as one IP address may have.

Each process counts in its memory. It watches the store's list of all declines (`records/declined_cards.py`), but knows
only the open cards that it has taken itself. It learns their results from waiting requests, or reads them before it
refuses a card. So a card that pays costs the other processes nothing. Cards that reach several processes before the
first ones are declined may pass together. The sender's wait is then longer by the same amount.
"""

from __future__ import annotations

import asyncio
import time
from collections import OrderedDict, deque
from collections.abc import Awaitable, Callable, Iterable
from typing import Final

import structlog
from aiohttp import web

import kvstore
from services.orders.records.alerts import Alarm, raise_alert
from services.orders.records.damage import decode_intact
from services.orders.records.declined_cards import (
    DECLINE_WINDOW_MS,
    DECLINED,
    UNRESOLVED,
    declined_ms,
    declined_since,
    parse_payer,
)
from services.orders.records.orders import Payment, decode_payment
from services.orders.rules.draft import WITHDRAWN
from services.shared.http.limits import Limit
from services.shared.problems import Problem
from services.shared.store.idempotency import Response
from services.shared.store.ids import now_ms
from services.shared.store.records import revision_of

DECLINED_CARDS: Final = 10  # of a customer in an hour, unless the operator sets another limit
_CUSTOMERS_AT_AN_ADDRESS: Final = 5  # who pay in the same hour, and have all their cards declined
_HOUR_S: Final = DECLINE_WINDOW_MS / 1000
_OPEN_MAX: Final = 25_000  # cards without a known result, some 25 MB. Past this, the oldest ones are not counted
# The newest declined cards that are read when the watch begins, some 20 MB. The first card waits for this read.
_RECALLED_MAX: Final = 100_000

log = structlog.get_logger("services.orders")


class Declines:
    """Counts declined cards, without any I/O. An IP address has the negative of its number as its name here, because a
    guest has the same number."""

    def __init__(self, of_customer: int, clock_s: Callable[[], float] = time.monotonic) -> None:
        self._clock_s = clock_s
        self._of_customer = Limit("declines", of_customer, _HOUR_S, clock_s)
        self._of_network = Limit("declines", of_customer * _CUSTOMERS_AT_AN_ADDRESS, _HOUR_S, clock_s)
        self._forgiven = {
            self._of_customer: Limit("forgiven", of_customer, _HOUR_S, clock_s),
            self._of_network: Limit("forgiven", of_customer * _CUSTOMERS_AT_AN_ADDRESS, _HOUR_S, clock_s),
        }
        # Since when a card is open, and who has sent it. Its name is the key of its payment, or stands for a request
        # that may write one.
        self._open: OrderedDict[object, tuple[float, tuple[int, ...]]] = OrderedDict()
        self._open_of: dict[int, set[object]] = {}
        self._listed_to = 0  # the revision of the newest entry of the store's list that is counted

    def wait_s(self, user_id: int, network: int) -> int:
        """Return in how many seconds this sender may send a card, or 0. `network` may be 0."""
        while self._open:  # an open card counts no longer than a declined one
            name, (since_s, _) = next(iter(self._open.items()))
            if len(self._open) < _OPEN_MAX and self._clock_s() < since_s + _HOUR_S:
                break
            self.close(name)
        senders = _senders(user_id, network)
        return max(self._limit(who).wait_s(who, len(self._open_of.get(who, ())) + 1) for who in senders)

    def open(self, name: object, user_id: int, network: int) -> None:
        """Count a card without a result."""
        self.close(name)
        senders = _senders(user_id, network)
        self._open[name] = self._clock_s(), senders
        for who in senders:
            self._open_of.setdefault(who, set()).add(name)

    def close(self, name: object) -> tuple[int, ...]:
        """Stop counting an open card, and return its senders. There are none if it was not counted."""
        _, senders = self._open.pop(name, (0.0, ()))
        for who in senders:
            self._open_of[who].remove(name)
            if not self._open_of[who]:
                del self._open_of[who]
        return senders

    def open_payments(self, user_id: int, network: int) -> list[bytes]:
        """Return the keys of the payments that count for this sender as open."""
        names = {name for who in _senders(user_id, network) for name in self._open_of.get(who, ())}
        return [name for name in names if isinstance(name, bytes)]

    def learn(self, key: bytes, payment: Payment, revision: int) -> None:
        """Close a card if its payment has a result. A declined card stays open until it counts as declined."""
        if payment.state in UNRESOLVED:
            return
        if payment.authorised and not payment.is_unwanted:
            for who in self.close(key):
                self._forgive(who)
        elif revision <= self._listed_to or payment.failure == WITHDRAWN:
            self.close(key)

    def declined(self, key: bytes, revision: int) -> None:
        """Count a new entry of the store's list."""
        self._listed_to = revision
        for who in _senders(*parse_payer(key)):
            self._limit(who).add(who, 1)

    def recall(self, keys: Iterable[bytes], revision: int) -> None:
        """Rebuild the counters from the entries of the last hour, as they were at a revision. They count as if they
        were new, so a restart never gives a fraudster more attempts. But they count only up to the limit: the cards
        that paid in this hour are not known."""
        self._listed_to = revision
        self._of_customer.clear()
        self._of_network.clear()
        for key in keys:
            for who in _senders(*parse_payer(key)):
                if not self._limit(who).wait_s(who):
                    self._limit(who).add(who, 1)

    def _forgive(self, who: int) -> None:
        limit = self._limit(who)
        if limit.has_usage(who) and not self._forgiven[limit].wait_s(who):
            self._forgiven[limit].add(who, 1)
            limit.refund(who)

    def _limit(self, who: int) -> Limit:
        return self._of_customer if who > 0 else self._of_network


class CardLimit:
    """Applies the limit to requests, and keeps its counts up to date. One per process. `of_customer` is the number of
    declined cards in an hour, or 0 for no limit."""

    def __init__(self, store: kvstore.Client, of_customer: int) -> None:
        self._store = store
        self._declines = Declines(of_customer) if of_customer else None
        self._alert_at = of_customer * _CUSTOMERS_AT_AN_ADDRESS
        self._watching: asyncio.Task[None] | None = None
        self._has_begun = asyncio.Event()  # the watch is established, or has failed

    async def send(
        self,
        user_id: int,
        network: int,
        command: Callable[[], Awaitable[Response]],
        payment_of: Callable[[Response], bytes],
    ) -> Response:
        """Carry out a command that sends a card, or opens a page for one. `payment_of` returns the key of the payment
        that it has made. Raises `Problem` `too_many_declines`, and `KvError`."""
        if (declines := self._declines) is None:
            return await command()
        await self._begin(declines)
        if declines.wait_s(user_id, network):
            await self._read_results(declines, declines.open_payments(user_id, network))
            if wait_s := declines.wait_s(user_id, network):
                detail = f"Wait {wait_s} s, or pay in another way"
                raise Problem("too_many_declines", detail, headers={"Retry-After": str(wait_s)})
        declines.open(request := object(), user_id, network)
        try:
            response = await command()
        finally:
            declines.close(request)
        if response.status == 201 and not response.is_repeated:
            declines.open(payment_of(response), user_id, network)
        return response

    def learn(self, key: bytes, payment: Payment, revision: int) -> None:
        """Take note of a payment that a request has seen. That may save a read."""
        if self._declines is not None:
            self._declines.learn(key, payment, revision)

    async def close(self, _: web.Application) -> None:
        """End the watch. For aiohttp's `on_shutdown`."""
        if self._watching is not None:
            self._watching.cancel()
            await asyncio.wait((self._watching,))

    async def _read_results(self, declines: Declines, keys: list[bytes]) -> None:
        for key, record in zip(keys, await self._store.get_many(keys), strict=True):
            if record is None:  # the order cost nothing, or the store was restored
                declines.close(key)
            for payment in await decode_intact(self._store, [record], decode_payment):
                declines.learn(key, payment, revision_of(record))

    async def _begin(self, declines: Declines) -> None:
        """Return when the watch is established, or has failed. After a failure, the next card begins a new one."""
        if self._watching is None or self._watching.done():
            has_begun = self._has_begun = asyncio.Event()
            self._watching = asyncio.create_task(self._watch(declines))
            self._watching.add_done_callback(lambda _: has_begun.set())
        await self._has_begun.wait()

    async def _watch(self, declines: Declines) -> None:
        try:
            revision, keys = (await self._store.range(DECLINED)).revision, []
            start, end = declined_since(now_ms()), kvstore.prefix_end(DECLINED)
            async for record in self._store.scan(start, end, revision=revision, keys_only=True, reverse=True):
                keys.append(record.key)
                if len(keys) == _RECALLED_MAX:
                    break
            declines.recall(keys, revision)
            newest_ms = deque(map(declined_ms, reversed(keys)), maxlen=self._alert_at)
            async with self._store.watch(prefix=DECLINED, from_revision=revision + 1, deletes=False) as changes:
                self._has_begun.set()
                async for change in changes:
                    declines.declined(change.key, change.revision)
                    newest_ms.append(declined_ms(change.key))
                    if len(newest_ms) == self._alert_at and now_ms() - newest_ms[0] < DECLINE_WINDOW_MS:
                        await raise_alert(self._store, Alarm.DECLINED_CARDS)
        except kvstore.KvError as error:
            log.warning("the watch of declined cards has ended", code=error.code)


def _senders(user_id: int, network: int) -> tuple[int, ...]:
    return (user_id, -network) if network else (user_id,)
