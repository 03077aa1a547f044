"""Rate-limits declined cards, so that fraudsters cannot use the shop to test stolen ones.

Each customer and each IP address is allowed a number of declines per hour, after which their card payments are
temporarily rejected. Guests are identified by IP address (`order/contacts.py`).

- An attempt counts as soon as it is submitted, so concurrent attempts cannot bypass the limit.
- A successful payment forgives one decline, so frequent buyers can mistype more often. This is capped at double the
  limit, because a fraudster could follow each test with a good card and then cancel those orders.
- The shop cannot see attempts on a provider's hosted page, which the provider limits itself. Each page counts as one
  attempt, which is declined if the page closes without a payment. While a guest's page is open, it counts only against
  the IP address's larger allowance, because all guests in an office or a mobile network count as one customer.
- A request that the provider refuses is not a decline, and raises no alert here. Its attempt stays open for the hour,
  because a visitor could otherwise exhaust the provider's rate limit with invalid tokens or return URLs.

An attacker with many IP addresses can stay below these limits. A shop-wide limit would let them block all card sales,
so instead the owner is alerted when the shop's hourly declines reach the limit for one IP address.

Counts are kept in memory. Each process watches the shared list of declines (`records/declined_cards.py`), but tracks
only its own open attempts, so a successful payment costs other processes nothing. It gets their results from
long-polling requests, or reads them before rejecting a card. A burst spread across processes can exceed the limit, in
which case the sender has to wait correspondingly longer.
"""

from __future__ import annotations

import asyncio
import time
from collections import OrderedDict, deque
from collections.abc import Awaitable, Callable, Iterable
from contextvars import Context
from typing import Final

import structlog
from aiohttp import web

import kvstore
from services.contracts.orders import PaymentFlow, is_guest
from services.orders.records.alerts import AlertKind, raise_alert
from services.orders.records.damage import decode_intact
from services.orders.records.declined_cards import (
    DECLINE_WINDOW_MS,
    DECLINES,
    UNRESOLVED_STATES,
    parse_decline_time_ms,
    parse_payer,
    window_start_key,
)
from services.orders.records.orders import Payment, decode_payment
from services.orders.rules.draft import PROVIDER_REFUSED, WITHDRAWN
from services.shared.http.limits import Limit
from services.shared.problems import Problem
from services.shared.store.idempotency import Response
from services.shared.store.ids import now_ms
from services.shared.store.records import revision_of

DECLINED_CARDS: Final = 10  # the default limit per customer per hour
_CUSTOMERS_PER_ADDRESS: Final = 5  # an IP address gets the allowance of this many customers
_HOUR_S: Final = DECLINE_WINDOW_MS / 1000
_OPEN_ATTEMPTS_MAX: Final = 25_000  # attempts awaiting a result, about 25 MB. Beyond this, the oldest are dropped
# How many recent declines to load when the watch starts, about 20 MB. The first card payment waits for this read.
_PRELOADED_DECLINES_MAX: Final = 100_000

log = structlog.get_logger("services.orders")


class DeclineCounter:
    """Counts declined cards, without doing any I/O.

    Declines are counted per *sender*: a user id, or the `guest_id_for_ip` of an IP address. Network numbers are negated
    to keep them apart from guests' user ids, which are network numbers too.
    """

    def __init__(self, customer_limit: int, clock_s: Callable[[], float] = time.monotonic) -> None:
        self._clock_s = clock_s
        self._customer_limit = Limit("declines", customer_limit, _HOUR_S, clock_s)
        self._network_limit = Limit("declines", customer_limit * _CUSTOMERS_PER_ADDRESS, _HOUR_S, clock_s)
        self._forgiveness_limits = {
            self._customer_limit: Limit("forgiven", customer_limit, _HOUR_S, clock_s),
            self._network_limit: Limit("forgiven", customer_limit * _CUSTOMERS_PER_ADDRESS, _HOUR_S, clock_s),
        }
        # The start time and senders of each open attempt, by payment key. A placeholder object stands in for the key
        # until the payment has been created.
        self._open: OrderedDict[object, tuple[float, tuple[int, ...]]] = OrderedDict()
        self._open_by_sender: dict[int, set[object]] = {}
        self._counted_revision = 0  # revision up to which the shared list has been counted

    def wait_s(self, user_id: int, network: int) -> int:
        """Return the seconds until the next attempt is allowed, or 0 if it is allowed now. `network` may be 0."""
        while self._open:  # open attempts expire after an hour, like declines
            attempt, (opened_at, _) = next(iter(self._open.items()))
            if len(self._open) < _OPEN_ATTEMPTS_MAX and self._clock_s() < opened_at + _HOUR_S:
                break
            self.close(attempt)
        senders = _senders(user_id, network)
        return max(
            self._limit(sender).wait_s(sender, len(self._open_by_sender.get(sender, ())) + 1) for sender in senders
        )

    def open(self, attempt: object, user_id: int, network: int, flow: PaymentFlow | None = None) -> None:
        self.close(attempt)
        senders = _senders(user_id, network)
        self._open[attempt] = self._clock_s(), senders
        is_guest_page = flow is PaymentFlow.REDIRECT and is_guest(user_id)
        for sender in (-network,) if is_guest_page and network else senders:
            self._open_by_sender.setdefault(sender, set()).add(attempt)

    def close(self, attempt: object) -> tuple[int, ...]:
        """Stop counting an open attempt. Return its senders, or () if it was not open."""
        _, senders = self._open.pop(attempt, (0.0, ()))
        for sender in self._open_by_sender.keys() & senders:
            self._open_by_sender[sender].discard(attempt)
            if not self._open_by_sender[sender]:
                del self._open_by_sender[sender]
        return senders

    def open_payments(self, user_id: int, network: int) -> list[bytes]:
        attempts = {
            attempt for sender in _senders(user_id, network) for attempt in self._open_by_sender.get(sender, ())
        }
        return [attempt for attempt in attempts if isinstance(attempt, bytes)]

    def observe(self, key: bytes, payment: Payment, revision: int) -> None:
        """Close an attempt once its payment has a result. A declined one stays open until the decline is counted."""
        if payment.state in UNRESOLVED_STATES or payment.failure == PROVIDER_REFUSED:
            return
        if payment.authorised and not payment.is_unwanted:
            for sender in self.close(key):
                self._forgive(sender)
        elif revision <= self._counted_revision or payment.failure == WITHDRAWN:
            self.close(key)

    def record_decline(self, key: bytes, revision: int) -> None:
        self._counted_revision = revision
        for sender in _senders(*parse_payer(key)):
            self._limit(sender).add(sender, 1)

    def rebuild(self, keys: Iterable[bytes], revision: int) -> None:
        """Rebuild the counters from the last hour's declines, as of `revision`.

        They count as new, so that a restart never gives a fraudster extra attempts. Counts are capped at the limit,
        because we do not know which declines were forgiven.
        """
        self._counted_revision = revision
        self._customer_limit.clear()
        self._network_limit.clear()
        for key in keys:
            for sender in _senders(*parse_payer(key)):
                if not self._limit(sender).wait_s(sender):
                    self._limit(sender).add(sender, 1)

    def _forgive(self, sender: int) -> None:
        limit = self._limit(sender)
        if limit.has_usage(sender) and not self._forgiveness_limits[limit].wait_s(sender):
            self._forgiveness_limits[limit].add(sender, 1)
            limit.refund(sender)

    def _limit(self, sender: int) -> Limit:
        return self._customer_limit if sender > 0 else self._network_limit


class CardLimit:
    """Enforces the decline limit in one process. `customer_limit` is in declines per hour, and 0 disables it."""

    def __init__(self, store: kvstore.Client, customer_limit: int) -> None:
        self._store = store
        self._declines = DeclineCounter(customer_limit) if customer_limit else None
        self._alert_threshold = customer_limit * _CUSTOMERS_PER_ADDRESS
        self._watch_task: asyncio.Task[None] | None = None
        self._watch_ready = asyncio.Event()  # also set if the watch fails

    async def send(
        self,
        user_id: int,
        network: int,
        command: Callable[[], Awaitable[Response]],
        get_payment_key: Callable[[Response], bytes],
        flow: PaymentFlow | None = None,
    ) -> Response:
        """Run a command that submits a card or opens a hosted payment page, subject to the limit.

        `get_payment_key` extracts the new payment's key from the response. Raises `Problem` `too_many_declines` or
        `KvError`.
        """
        if (declines := self._declines) is None:
            return await command()
        await self._ensure_watch(declines)
        if declines.wait_s(user_id, network):
            await self._read_results(declines, declines.open_payments(user_id, network))
            if wait_s := declines.wait_s(user_id, network):
                detail = f"Wait {wait_s} s, or use another payment method"
                raise Problem("too_many_declines", detail, headers={"Retry-After": str(wait_s)})
        declines.open(request := object(), user_id, network, flow)
        try:
            response = await command()
        finally:
            declines.close(request)
        if response.status == 201 and not response.is_replay:
            declines.open(get_payment_key(response), user_id, network, flow)
        return response

    def observe(self, key: bytes, payment: Payment, revision: int) -> None:
        """Record a payment that a request has just read, which may save a read later."""
        if self._declines is not None:
            self._declines.observe(key, payment, revision)

    async def close(self, _: web.Application) -> None:
        if self._watch_task is not None:
            self._watch_task.cancel()
            await asyncio.wait((self._watch_task,))

    async def _read_results(self, declines: DeclineCounter, keys: list[bytes]) -> None:
        for key, record in zip(keys, await self._store.get_many(keys), strict=True):
            if record is None:  # the order was free, or the store was restored
                declines.close(key)
            for payment in await decode_intact(self._store, [record], decode_payment):
                declines.observe(key, payment, revision_of(record))

    async def _ensure_watch(self, declines: DeclineCounter) -> None:
        """Start or restart the watch if necessary, and wait until it is established or has failed."""
        if self._watch_task is None or self._watch_task.done():
            ready = self._watch_ready = asyncio.Event()
            self._watch_task = asyncio.create_task(self._watch(declines), context=Context())  # shared by requests
            self._watch_task.add_done_callback(lambda _: ready.set())
        await self._watch_ready.wait()

    async def _watch(self, declines: DeclineCounter) -> None:
        try:
            revision = (await self._store.range(DECLINES)).revision
            keys = []
            start = window_start_key(now_ms())
            end = kvstore.prefix_end(DECLINES)
            async for record in self._store.scan(start, end, revision=revision, keys_only=True, reverse=True):
                keys.append(record.key)
                if len(keys) == _PRELOADED_DECLINES_MAX:
                    break
            declines.rebuild(keys, revision)
            recent_times_ms = deque(map(parse_decline_time_ms, reversed(keys)), maxlen=self._alert_threshold)
            async with self._store.watch(prefix=DECLINES, from_revision=revision + 1, deletes=False) as changes:
                self._watch_ready.set()
                async for change in changes:
                    declines.record_decline(change.key, change.revision)
                    recent_times_ms.append(parse_decline_time_ms(change.key))
                    if (
                        len(recent_times_ms) == self._alert_threshold
                        and now_ms() - recent_times_ms[0] < DECLINE_WINDOW_MS
                    ):
                        await raise_alert(self._store, AlertKind.DECLINED_CARDS)
        except kvstore.KvError as error:
            log.warning("watch on declined cards failed", code=error.code)


def _senders(user_id: int, network: int) -> tuple[int, ...]:
    return (user_id, -network) if network else (user_id,)
