"""The buyers. Each one orders with an address, pays, waits until the order is paid, and then orders again.

A buyer sends `?wait=`, and the shop responds when the payment has a result. If a shop does not offer that, the buyer
polls the order. The pause before the first poll follows the time that recent sales took. So the number of polls for a
sale is about the same in a fast shop and in a slow one.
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
from bench.sale.connections import Connections
from bench.sale.orders import Order
from services.contracts.states import AWAITING_PROVIDER
from services.orders.payments.waiting_requests import WAIT_MAX_S
from services.shared.auth.tokens import TOKEN_TTL_S, Role
from services.users.authentication.signing_keys import KeyRing

_FIRST_USER_ID = 10**15  # as long as real ids, and the same in every run: an aged shop knows its customers
_ADDRESS = b'{"name":"Customer %d","line1":"%d Bell Yard","city":"London","postal_code":"WC2A 2JR","country":"GB"}'
_WAIT = b"?wait=%d" % WAIT_MAX_S
_PAYMENT = b'{"token":"tok_ok"}'
# If the first poll finds the order paid, later buyers wait less. If not, this buyer waits longer, and so do later ones.
# With these factors, about three of four first polls find the order paid.
_SHORTER, _LONGER = 0.8, 1.5
_FIRST_GUESS_PER_S = 1000  # sales
_SALES_TO_ADAPT = 1 / 8  # for each buyer
_ASK_AGAIN_S = 1.0  # after a wait that ended without a result, as the API asks for
_PAUSE_MIN_S = 0.005  # no shop is faster under load, and the loop's timers count milliseconds


class _Order(Struct, frozen=True):
    """The part of the shop's response that is needed here."""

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
    """`paid` counts the orders whose whole price was captured, and `reads` the further requests that asked for that.
    While `may_order` is not set, no new sale begins."""

    def __init__(
        self,
        shop: Connections,
        ring: KeyRing,
        orders: Iterator[Order],
        count: int,
        *,
        polls: bool,
        two_requests: bool,
        coupon: str = "",
        has_contact: bool = False,
    ) -> None:
        """`count` is how many will call `buy`. Unless they poll, `shop` needs a connection for each of them. With
        `two_requests`, the payment is not sent with the order."""
        self.paid = self.reads = 0
        self.latencies_s: list[float] = []  # of each sale, until it was paid
        self.may_order = asyncio.Event()
        self.may_order.set()
        self._shop = shop
        self._polls = polls
        self._ring = ring
        self._orders = orders
        self._two_requests = two_requests
        self._has_contact = has_contact
        self._coupon = b',"coupon":"%b"' % coupon.encode() if coupon else b""
        self._pause_s = count / _FIRST_GUESS_PER_S
        self._weight = min(1.0, 1 / (count * _SALES_TO_ADAPT))
        self._tokens: dict[int, tuple[bytes, float]] = {}
        self._key = b"Idempotency-Key: %b%%012d\r\n" % secrets.token_hex(12).encode()  # as long as a UUID
        self._numbers = itertools.count()

    def authorization(self, customer: int) -> bytes:
        """Return the header of a signed-in customer. Make a token if there is none that lasts long enough."""
        header, renew_s = self._tokens.get(customer, (b"", 0.0))
        if time.monotonic() >= renew_s:
            token = self._ring.current.sign(_FIRST_USER_ID + customer, Role.CUSTOMER, secrets.token_urlsafe(16))
            header = f"Authorization: Bearer {token}\r\n".encode()
            self._tokens[customer] = header, time.monotonic() + TOKEN_TTL_S / 2
        return header

    async def buy(self) -> None:
        """Be one buyer, until no order is left. Raises BenchError if a request is refused or an order is not paid."""
        while await self.may_order.wait() and (order := next(self._orders, None)):
            signed_in, begun_s = self.authorization(order.customer), time.perf_counter()
            placed = await self._order_and_pay(order, signed_in)
            if placed.captured != placed.total:
                await (self._poll(placed.id, signed_in) if self._polls else self._wait(placed, signed_in))
            self.paid += 1
            self.latencies_s.append(time.perf_counter() - begun_s)

    def finish(self) -> None:
        """Begin no more sales."""
        self._orders = iter(())

    async def _order_and_pay(self, order: Order, signed_in: bytes) -> _Order:
        address = _ADDRESS % (order.customer, order.customer + 1)
        if self._has_contact:  # a mailbox for each sale, because one gets only some emails a day
            address += b',"contact":{"email":"buyer-%d@example.com"}' % next(self._numbers)
        if self._two_requests:
            body = b'{"lines":%b,"ship_to":%b%b}' % (order.lines, address, self._coupon)
            placed = _decode(await self._post(b"POST /v1/orders", signed_in, body))
            await self._post(b"POST /v1/orders/%d/payments" % placed.id, signed_in, _PAYMENT)
            return placed
        body = b'{"lines":%b,"ship_to":%b,"payment":%b%b}' % (order.lines, address, _PAYMENT, self._coupon)
        return _decode(await self._post(b"POST /v1/orders" + (b"" if self._polls else _WAIT), signed_in, body))

    async def _post(self, line: bytes, signed_in: bytes, body: bytes) -> bytes:
        return await self._shop.send(line, signed_in + self._key % next(self._numbers), body)

    async def _wait(self, order: _Order, signed_in: bytes) -> None:
        line = b"GET /v1/orders/%d/payments/1%b" % (order.id, _WAIT)
        while True:  # `measure.py` ends the run if sales stop
            self.reads += 1
            payment = _decode_payment(await self._shop.send(line, signed_in))
            if payment.captured == order.total:
                return
            if payment.state not in AWAITING_PROVIDER:
                raise BenchError(f"an order was not paid: {order}, {payment}")
            await asyncio.sleep(_ASK_AGAIN_S)

    async def _poll(self, order_id: int, signed_in: bytes) -> None:
        # Chance keeps the buyers from moving in step.
        waited_s = pause_s = max(_PAUSE_MIN_S, self._pause_s) * random.uniform(0.8, 1.2)
        enough_s = waited_s * _SHORTER
        while True:  # `measure.py` ends the run if sales stop
            await asyncio.sleep(pause_s)
            self.reads += 1
            order = _decode(await self._shop.send(b"GET /v1/orders/%d" % order_id, signed_in))
            if order.state not in ("pending_payment", "confirmed"):
                raise BenchError(f"an order was not paid: {order}")
            if order.captured == order.total:  # an order may be confirmed before that
                break
            pause_s = waited_s * (_LONGER - 1)
            enough_s = waited_s = waited_s + pause_s
        self._pause_s += (enough_s - self._pause_s) * self._weight
