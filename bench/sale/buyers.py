"""Closed-loop buyers, each of which places an order, waits until it is paid, and repeats.

Buyers long-poll with `?wait=`, or poll the order if the shop does not support that. The delay before the first poll
adapts to recent latencies, so that fast and slow shops receive about the same number of polls per sale.
"""

from __future__ import annotations

import asyncio
import itertools
import random
import secrets
import time
from collections.abc import Iterator

import msgspec
from msgspec import Struct

from bench.common.results import BenchError
from bench.sale.connections import ConnectionPool
from bench.sale.orders import Order
from services.contracts.states import AWAITING_PROVIDER
from services.orders.payments.long_polling import WAIT_MAX_S
from services.shared.auth.tokens import TOKEN_TTL_S, Role
from services.users.authentication.signing_keys import KeyRing

FIRST_USER_ID = 10**15  # as long as real ids, and fixed so that an aged shop sees the same customers
_ADDRESS = b'{"name":"Customer %d","line1":"%d Bell Yard","city":"London","postal_code":"WC2A 2JR","country":"GB"}'
_WAIT_QUERY = b"?wait=%d" % WAIT_MAX_S
_PAYMENT = b'{"token":"tok_ok"}'
# The poll delay shrinks if the first poll finds the order paid, and grows otherwise. With these factors, about three in
# four first polls succeed.
_SHRINK_FACTOR = 0.8
_GROWTH_FACTOR = 1.5
_INITIAL_RATE_ESTIMATE = 1000  # sales per second
_MOVING_AVERAGE_SPAN = 1 / 8  # of the poll delay, in sales per buyer
_RETRY_DELAY_S = 1.0  # the API asks for this delay after a long poll without a result
_DELAY_MIN_S = 0.005  # no shop is faster under load, and event loop timers have millisecond resolution


class _Order(Struct, frozen=True):
    id: int
    state: str
    total: int
    captured: int


class _Payment(Struct, frozen=True):
    state: str
    captured: int


_decode = msgspec.json.Decoder(_Order).decode
_decode_payment = msgspec.json.Decoder(_Payment).decode


class Buyers:
    """State shared by all buyers.

    `paid_count` counts fully captured orders, and `read_count` counts status requests.
    Clearing `may_order` pauses new sales.
    """

    def __init__(
        self,
        shop: ConnectionPool,
        ring: KeyRing,
        orders: Iterator[Order],
        count: int,
        *,
        polls: bool,
        two_requests: bool,
        coupon: str = "",
        has_contact: bool = False,
    ) -> None:
        """Prepare for `count` concurrent calls to `buy`. Unless the buyers poll, `shop` needs a connection for each."""
        self.paid_count = self.read_count = 0
        self.latencies_s: list[float] = []  # from ordering to capture
        self.may_order = asyncio.Event()
        self.may_order.set()
        self._shop = shop
        self._uses_polling = polls
        self._ring = ring
        self._orders = orders
        self._two_requests = two_requests
        self._has_contact = has_contact
        self._coupon = b',"coupon":"%b"' % coupon.encode() if coupon else b""
        self._poll_delay_s = count / _INITIAL_RATE_ESTIMATE
        self._weight = min(1.0, 1 / (count * _MOVING_AVERAGE_SPAN))
        self._tokens: dict[int, tuple[bytes, float]] = {}
        # The keys are as long as a UUID.
        self._idempotency_header = b"Idempotency-Key: %b%%012d\r\n" % secrets.token_hex(12).encode()
        self._numbers = itertools.count()

    def authorization(self, customer: int) -> bytes:
        """Return a customer's Authorization header, renewing the token halfway through its lifetime."""
        header, renew_at = self._tokens.get(customer, (b"", 0.0))
        if time.monotonic() >= renew_at:
            token = self._ring.current.sign(FIRST_USER_ID + customer, Role.CUSTOMER, secrets.token_urlsafe(16))
            header = f"Authorization: Bearer {token}\r\n".encode()
            self._tokens[customer] = header, time.monotonic() + TOKEN_TTL_S / 2
        return header

    async def buy(self) -> None:
        """Place orders until none are left. Raises BenchError if a request is rejected or a payment fails."""
        while await self.may_order.wait() and (order := next(self._orders, None)):
            auth_header, started_at = self.authorization(order.customer), time.perf_counter()
            placed = await self._order_and_pay(order, auth_header)
            if placed.captured != placed.total:
                await (self._poll(placed.id, auth_header) if self._uses_polling else self._wait(placed, auth_header))
            self.paid_count += 1
            self.latencies_s.append(time.perf_counter() - started_at)

    def finish(self) -> None:
        """Let the sales in flight complete, but start no new ones."""
        self._orders = iter(())

    async def _order_and_pay(self, order: Order, auth_header: bytes) -> _Order:
        address = _ADDRESS % (order.customer, order.customer + 1)
        if self._has_contact:  # use a new address for each sale, because emails are rate-limited per recipient
            address += b',"contact":{"email":"buyer-%d@example.com"}' % next(self._numbers)
        if self._two_requests:
            body = b'{"lines":%b,"ship_to":%b%b}' % (order.lines, address, self._coupon)
            placed = _decode(await self._post(b"POST /v1/orders", auth_header, body))
            await self._post(b"POST /v1/orders/%d/payments" % placed.id, auth_header, _PAYMENT)
            return placed
        body = b'{"lines":%b,"ship_to":%b,"payment":%b%b}' % (order.lines, address, _PAYMENT, self._coupon)
        return _decode(
            await self._post(b"POST /v1/orders" + (b"" if self._uses_polling else _WAIT_QUERY), auth_header, body)
        )

    async def _post(self, line: bytes, auth_header: bytes, body: bytes) -> bytes:
        return await self._shop.send(line, auth_header + self._idempotency_header % next(self._numbers), body)

    async def _wait(self, order: _Order, auth_header: bytes) -> None:
        line = b"GET /v1/orders/%d/payments/1%b" % (order.id, _WAIT_QUERY)
        while True:  # `measure.py` aborts the run if sales stall
            self.read_count += 1
            payment = _decode_payment(await self._shop.send(line, auth_header))
            if payment.captured == order.total:
                return
            if payment.state not in AWAITING_PROVIDER:
                raise BenchError(f"an order was not paid: {order}, {payment}")
            await asyncio.sleep(_RETRY_DELAY_S)

    async def _poll(self, order_id: int, auth_header: bytes) -> None:
        # Jitter keeps the buyers from synchronising.
        waited_s = delay_s = max(_DELAY_MIN_S, self._poll_delay_s) * random.uniform(0.8, 1.2)
        target_s = waited_s * _SHRINK_FACTOR
        while True:  # `measure.py` aborts the run if sales stall
            await asyncio.sleep(delay_s)
            self.read_count += 1
            order = _decode(await self._shop.send(b"GET /v1/orders/%d" % order_id, auth_header))
            if order.state not in ("pending_payment", "confirmed"):
                raise BenchError(f"an order was not paid: {order}")
            if order.captured == order.total:  # an order can be confirmed before it is captured
                break
            delay_s = waited_s * (_GROWTH_FACTOR - 1)
            target_s = waited_s = waited_s + delay_s
        self._poll_delay_s += (target_s - self._poll_delay_s) * self._weight
