"""A simulated customer's visit: browse, order, pay and wait for delivery, or drop out along the way.

Each step is chosen at random. The visit's outcome is counted in the tally, and order responses are checked against the
ledger.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Sequence
from contextlib import aclosing, suppress
from random import Random
from typing import Any, Final
from urllib.parse import urlencode

import aiohttp
from msgspec import Struct

from demo.sandbox.failures import OF_RESPONSES, OF_WEBHOOKS
from demo.shoppers.accounts import ADDRESSES, Account, Guest
from demo.shoppers.client import Broken, GaveUp, Refused
from demo.shoppers.ledger import Ledger, OrderNote
from demo.shoppers.staff import COUPONS, ReturnsDesk
from demo.shoppers.tally import Tally
from services.contracts.orders import PaymentFlow
from services.shared.emails.writing import SHOP_URL

GOOD: Final = ("tok_ok",)
DECLINED: Final = (
    "tok_declined", "tok_insufficient_funds", "tok_stolen_card", "tok_expired_card", "tok_pending_declined",
    "tok_that_is_none",
)  # fmt: skip
ODD: Final = (
    "tok_pending", "tok_refund_pending", "tok_refund_fails",
    *(f"tok_{failure}" for failure in (*OF_RESPONSES, *OF_WEBHOOKS)),
    *(f"tok_{kind}_{failure}" for kind in ("capture", "void", "refund") for failure in OF_RESPONSES),
)  # fmt: skip
ACTION: Final = ("tok_requires_action",)
TOKENS: Final = ((GOOD, 50), (DECLINED, 10), (ODD, 25), (ACTION, 15))

GUESTS: Final = 0.2
PAYMENTS_MAX: Final = 3  # payment attempts before a customer gives up
CARTS_LEFT_MAX: Final = 8  # per account; leaves room for active carts within the service's limit of 20
POLL_MIN_S: Final = 0.3
POLL_MAX_S: Final = 2.0
_WAIT_S: Final = 2
_ACTION_TIMEOUT_S: Final = 5.0
_ENDED: Final = frozenset({"partially_captured", "captured", "voided", "failed"})
_GONE: Final = ("insufficient_stock", "coupon_used_up", "order_state", "customer_erased")
_WITHOUT_CARD: Final = {"redirect": 3, "qr": 1, "transfer": 1, "on_delivery": 1, "account": 2}
WORDS: Final = ("hot", "cup", "kettle", "lamp", "oak")


class Habits(Struct, frozen=True, kw_only=True):
    """Settings shared by all customers.

    `think_s` is the mean delay between steps, and `patience_s` is how long they wait for a payment or delivery.
    """

    skus: tuple[str, ...]
    think_s: float
    patience_s: float
    shop_url: str = os.environ.get("SHOP_URL") or SHOP_URL  # the return URL for payments


class Left(Exception):
    """Ends a visit early. The message names the outcome."""


class Customer:
    """A customer making a single visit."""

    def __init__(
        self,
        account: Account,
        staff: Account,
        session: aiohttp.ClientSession,
        habits: Habits,
        ledger: Ledger,
        tally: Tally,
        desk: ReturnsDesk,
        chance: Random,
    ) -> None:
        """`staff` enters telephone payments, which are captured manually. `session` is used for the bank's page."""
        self._account = Guest(account, chance) if chance.random() < GUESTS else account
        self._staff = staff
        self._session = session
        self._habits = habits
        self._ledger = ledger
        self._tally = tally
        self._desk = desk
        self._chance = chance
        self._address = chance.choice(ADDRESSES)
        self._coupon = {"coupon": chance.choice(COUPONS)} if self._happens(0.4) else {}
        self._method: Any = None  # a non-card payment method to try first

    @property
    def _is_guest(self) -> bool:
        return isinstance(self._account, Guest)

    async def visit(self) -> None:
        """Run the visit and count its outcome, including failed requests."""
        try:
            outcome = await self._visit()
        except Left as left:
            outcome = str(left)
        except GaveUp:
            outcome = "gave_up"
        except Broken:
            outcome = "broken"
        self._tally.outcomes[outcome] += 1

    async def _visit(self) -> str:
        await self._look_around()
        lines = self._wanted()
        paying = {"payment": self._payment(0)} if self._happens(0.5) else {}
        has_cart = self._happens(0.6) and not self._is_guest
        note = await (self._order_a_cart if has_cart else self._order_at_once)(lines, paying)
        if paying and self._happens(0.1):
            return await self._cancel(note, "cancelled_while_paying")
        if not paying and self._happens(0.12):
            return "left_unpaid"
        if not paying and self._happens(0.1):
            outcome = await self._cancel(note, "cancelled_unpaid")
            if note.cart_id is None or outcome != "cancelled_unpaid" or self._happens(0.5):
                return outcome
            note = await self._place(
                dict(note.lines), {"cart_id": note.cart_id, "ship_to": self._address}, note.cart_id
            )
        await self._pay(note, has_begun=bool(paying))
        if self._happens(0.08):
            return await self._cancel(note, "cancelled")
        return await self._wait_for_parcel(note)

    # --- browsing and ordering ----------------------------------------------------------------------------------------

    async def _look_around(self) -> None:
        chance, account = self._chance, self._account
        looks: list[tuple[str, tuple[object, ...], str]] = [
            ("/v1/products", (), "?limit=20"),
            ("/v1/products", (), f"?q={chance.choice(WORDS)}&limit=20"),
            ("/v1/products", (), "?sort=newest&in_stock=true"),
            ("/v1/products", (), "?currency=EUR&max_price=2000&sort=price"),
            ("/v1/products/{}", (chance.choice(self._habits.skus),), ""),
            ("/v1/products/{}/stock", (chance.choice(self._habits.skus),), ""),
        ]
        if not self._is_guest:
            looks.append(("/v1/orders", (), "?limit=5"))
        for template, parts, query in chance.sample(looks, chance.randint(1, 3)):
            await account.ask("GET", template, *parts, query=query)
            await self._think()
        if self._happens(0.5):
            offered = (await account.ask("GET", "/v1/payment-methods", query="?amount=1000&currency=EUR")).body
            offered = [one for one in offered if not (self._is_guest and PaymentFlow(one["flow"]).needs_account)]
            if offered := [one for one in offered if one["flow"] in _WITHOUT_CARD]:
                (self._method,) = chance.choices(offered, [_WITHOUT_CARD[one["flow"]] for one in offered])

    def _wanted(self) -> dict[str, int]:
        skus = self._chance.sample(self._habits.skus, min(len(self._habits.skus), self._chance.choice((1, 1, 2, 3))))
        return {sku: self._chance.choice((1, 1, 2)) for sku in skus}

    async def _order_at_once(self, lines: dict[str, int], paying: dict[str, Any]) -> OrderNote:
        body: dict[str, Any] = {"lines": [{"sku": sku, "quantity": quantity} for sku, quantity in lines.items()]}
        if self._is_guest or self._happens(0.9):  # otherwise staff have to add an address
            body["ship_to"] = self._address
        return await self._place(lines, body | paying, None)

    async def _order_a_cart(self, lines: dict[str, int], paying: dict[str, Any]) -> OrderNote:
        try:
            cart = (await self._account.do("/v1/carts", key=self._key(), allowed=("too_many_carts",))).body
        except Refused:
            raise Left("too_many_carts") from None
        for sku, quantity in lines.items():
            path = "/v1/carts/{}/lines/{}"
            cart = (await self._account.ask("PUT", path, cart["id"], sku, body={"quantity": quantity})).body
            await self._think()
        if len(lines) > 1 and self._happens(0.1):
            sku = self._chance.choice(sorted(lines))
            del lines[sku]
            try:
                cart = (
                    await self._account.ask("DELETE", "/v1/carts/{}/lines/{}", cart["id"], sku, allowed=("not_found",))
                ).body
            except Refused:  # an earlier attempt deleted it, but the response was lost
                cart = (await self._account.ask("GET", "/v1/carts/{}", cart["id"])).body
        if self._happens(0.08):
            if self._account.carts_left < CARTS_LEFT_MAX and self._happens(0.3):
                self._account.carts_left += 1
            else:
                await self._delete_cart(cart["id"])
            raise Left("abandoned_cart")
        placement = {"cart_id": cart["id"], "cart_version": cart["version"], "ship_to": self._address}
        query = "?" + urlencode({"country": self._address["country"], **self._coupon})
        cart = (await self._account.ask("GET", "/v1/carts/{}", cart["id"], query=query)).body
        if cart["problem"]:  # the coupon is exhausted, and the total excludes it
            self._coupon = {}
        if cart["total"] is not None:
            placement["expected_total"] = cart["total"]
        if self._happens(0.3):  # prices may change while the customer reads the terms
            await self._think()
        try:
            return await self._place(lines, placement | paying, cart["id"])
        except Left:
            await self._delete_cart(cart["id"])
            raise

    async def _delete_cart(self, cart_id: int) -> None:
        with suppress(Refused):  # an earlier attempt deleted it
            await self._account.ask("DELETE", "/v1/carts/{}", cart_id, allowed=("not_found",))

    async def _place(self, lines: dict[str, int], body: dict[str, Any], cart_id: int | None) -> OrderNote:
        account = self._account
        placement = self._ledger.asks(account, lines, cart_id)
        if "ship_to" in body:
            # unique, because emails are limited per recipient.
            email = f"buyer-{self._chance.getrandbits(64):x}@example.com"
            if self._method and self._method["flow"] == "on_delivery":  # requires the account's own email
                email = self._account.email
            body = body | {"contact": {"email": email, "language": self._chance.choice(("en", "zh"))}}
            if self._happens(0.2):
                body["bill_to"] = self._chance.choice(ADDRESSES)
        try:
            allowed = (
                "insufficient_stock",
                "total_changed",
                "coupon_used_up",
                *(["coupon_needs_account"] if self._is_guest else []),
                "unpaid_limit",
                "email_not_verified",
                "payment_method_unavailable",
            )
            path = "/v1/guest-orders" if self._is_guest else "/v1/orders"
            responses = await self._command(path, body=body | self._coupon, allowed=allowed)
        except Refused as refused:
            self._ledger.refused(placement)
            if refused.code == "coupon_used_up":
                self._tally.outcomes[f"(used up: {self._coupon['coupon']})"] += 1
            raise Left("sold_out" if refused.code == "insufficient_stock" else refused.code) from None
        if isinstance(account, Guest):
            responses = [*map(account.take_order, responses)]
            self._tally.outcomes["(orders of guests)"] += 1
        note = self._ledger.placed(placement, responses[0])
        if any(response["id"] != note.id for response in responses):
            self._tally.error(f"placed_twice: one Idempotency-Key, orders {[response['id'] for response in responses]}")
        self._tally.outcomes["(orders placed)"] += 1
        self._tally.outcomes["(orders with a coupon)"] += bool(self._coupon)
        return note

    # --- paying -------------------------------------------------------------------------------------------------------

    def _payment(self, number: int) -> dict[str, Any]:
        """Return the request body for payment attempt `number`, counting from 0."""
        if self._method and number == 0:
            return {"provider": self._method["provider"], "return_url": self._habits.shop_url}
        tokens: Sequence[str] = GOOD
        if number == 0 or self._happens(0.3):
            (tokens,) = self._chance.choices([one for one, _ in TOKENS], [weight for _, weight in TOKENS])
        body = {"token": self._chance.choice(tokens)}
        if self._happens(0.3):
            body["return_url"] = self._habits.shop_url
        return body

    async def _begin_payment(self, note: OrderNote, number: int, is_manual: bool) -> int:
        """Start a payment and return its attempt number. Raises `CustomerLeft`."""
        body = self._payment(number) | ({"capture": "manual"} if is_manual else {})
        known = note.known()
        path = "/v1/orders/{}/payments"
        allowed = (
            "order_state",
            "payment_in_progress",
            "insufficient_stock",  # the order had no reservation, and its items sold out
            "email_not_verified",
            "payment_method_unavailable",
        )
        by = self._staff if is_manual else self._account
        cannot_hold = ("unusable_value",) if is_manual and "provider" in body else ()
        try:
            payment, *_ = await self._command(path, note.id, body=body, allowed=(*allowed, *cannot_hold), by=by)
        except Refused as refused:
            raise Left(f"pay_{refused.code}") from None
        self._ledger.saw(note, known, ("payment", payment["attempt"]), payment["state"])
        return int(payment["attempt"])

    async def _pay(self, note: OrderNote, *, has_begun: bool) -> None:
        """Pay for the order, returning once the payment is captured or authorised. Raises `CustomerLeft`.

        `is_started` means that the first payment was submitted with the order.
        """
        for number in range(PAYMENTS_MAX):
            attempt, is_manual = 1, False
            if number or not has_begun:
                is_manual = self._happens(0.25) and (not self._method or self._method["flow"] == "redirect")
                attempt = await self._begin_payment(note, number, is_manual)
            if self._happens(0.05):  # try another card without waiting
                continue
            payment = await self._until_paid(note, attempt, is_manual)
            if payment["state"] == "requires_action" and payment["flow"] == "transfer":
                payment = await self._transfer(note, payment)
            elif payment["state"] == "requires_action":
                payment = await self._at_the_bank(note, payment, is_manual)
            if payment["state"] in ("captured", "partially_captured", "authorised"):
                self._tally.outcomes["(paid with store credit)"] += payment["flow"] == "account"
                return
            if payment["state"] == "voided":
                raise Left("too_late_to_pay")
            if self._happens(0.2):
                break
        raise Left("payment_failed")

    async def _transfer(self, note: OrderNote, payment: Any) -> Any:
        """Have staff record a bank transfer, and return the updated payment. Raises `CustomerLeft`."""
        if self._happens(0.15):  # switch to a card instead
            return payment
        is_late = self._happens(0.3)
        is_accepted = is_late and self._happens(0.5)
        if is_accepted:  # staff cancel while the transfer is in transit
            await self._command("/v1/orders/{}/cancel", note.id, body={"reason": "not paid"}, by=self._staff)
        elif is_late:  # the customer cancels
            await self._cancel(note, "")
        if is_late:
            await self._until_paid(note, payment["attempt"], False, beyond="requires_action")
            self._ledger.paid_late.add((note.id, payment["attempt"]))
        path, body = "/v1/orders/{}/payments/{}/mark-paid", {"amount": payment["amount"], "reference": "statement 1"}
        if is_accepted:
            self._ledger.reopened.add(note.id)
            accept = "/v1/orders/{}/payments/{}/accept-late"
            with suppress(Refused):
                marked, *_ = await self._command(
                    accept, note.id, payment["attempt"], body=body, by=self._staff, allowed=_GONE
                )
                self._tally.outcomes["(late transfers accepted)"] += 1
                return marked
        body["if_sold_out"] = "refund"
        marked, *_ = await self._command(path, note.id, payment["attempt"], body=body, by=self._staff)
        if is_late:
            raise Left("transferred_too_late")
        return marked

    async def _at_the_bank(self, note: OrderNote, payment: Any, is_manual: bool) -> Any:
        """Approve or refuse the payment on the bank's page, and return its new state. Raises `CustomerLeft`."""
        if self._happens(0.15):
            raise Left("left_at_the_bank")
        if self._happens(0.15):  # the customer closes the page, and tries another card
            return payment
        decision = "refuse" if self._happens(0.2) else "approve"
        try:
            async with self._session.post(
                payment["action_url"] or payment["action_qr"], data={"decision": decision}, allow_redirects=False,
                timeout=aiohttp.ClientTimeout(_ACTION_TIMEOUT_S),
            ) as response:  # fmt: skip
                self._tally.outcomes[f"(bank {decision}: {response.status})"] += 1
        except (aiohttp.ClientError, TimeoutError, OSError):
            self._tally.outcomes["(bank unavailable)"] += 1
        if self._happens(0.8):  # otherwise the customer closes the page too early
            await self._command("/v1/orders/{}/payments/{}/complete", note.id, payment["attempt"])
        return await self._until_paid(note, payment["attempt"], is_manual, beyond="requires_action")

    async def _until_paid(self, note: OrderNote, attempt: int, is_manual: bool, beyond: str = "") -> Any:
        """Return the payment once it has finished or needs customer action. Raises `CustomerLeft` on timeout."""
        wanted = _ENDED | ({"authorised"} if is_manual else set()) | ({"requires_action"} - {beyond})
        streams = self._happens(0.3)
        query = f"?wait={_WAIT_S}" if not streams and self._happens(0.6) else ""
        deadline = time.monotonic() + self._habits.patience_s
        pause_s = POLL_MIN_S
        while time.monotonic() < deadline:
            known = note.known()
            payment = (await self._account.ask("GET", "/v1/orders/{}/payments/{}", note.id, attempt, query=query)).body
            self._ledger.saw(note, known, ("payment", attempt), payment["state"])
            if payment["state"] in wanted or (payment["state"], payment["flow"]) == ("authorised", "on_delivery"):
                return payment
            if streams:
                await self._next_event(note, deadline)
            else:
                await asyncio.sleep(pause_s)
                pause_s = min(POLL_MAX_S, 1.5 * pause_s)
        raise Left("left_waiting_for_payment")

    async def _next_event(self, note: OrderNote, deadline: float) -> None:
        """Wait for the next event in the order's stream, but not past the deadline."""
        try:
            async with (
                asyncio.timeout(max(0.0, deadline - time.monotonic())),
                aclosing(await self._account.events(note.id, note.events_seen)) as events,
            ):
                async for event in events:
                    note.events_seen = max(note.events_seen, event.seq)
                    return
        except TimeoutError:
            return
        await asyncio.sleep(POLL_MIN_S)

    # --- after payment ------------------------------------------------------------------------------------------------

    async def _cancel(self, note: OrderNote, outcome: str) -> str:
        known = note.known()
        try:
            body, *_ = await self._command(
                "/v1/orders/{}/cancel", note.id, body={"reason": "changed my mind"}, allowed=("order_state",)
            )
        except Refused:
            return "too_late_to_cancel"
        self._ledger.saw_order(note, known, body)
        return outcome

    async def _wait_for_parcel(self, note: OrderNote) -> str:
        deadline = time.monotonic() + self._habits.patience_s
        pause_s = POLL_MIN_S
        while True:
            known = note.known()
            order = (await self._account.ask("GET", "/v1/orders/{}", note.id)).body
            self._ledger.saw_order(note, known, order)
            if order["state"] not in ("confirmed", "completed") or order["fulfilment_status"] == "delivered":
                break
            if time.monotonic() > deadline:
                return "left_waiting_for_parcel"
            await asyncio.sleep(pause_s)
            pause_s = min(POLL_MAX_S, 1.5 * pause_s)
        if order["fulfilment_status"] != "delivered":
            return str(order["state"])
        if not self._happens(0.2):
            return "delivered"
        line = self._chance.choice(order["lines"])
        quantity = line["delivered"] - line["returned"]
        if not quantity:
            return "delivered"
        body = {"lines": [{"sku": line["sku"], "quantity": self._chance.randint(1, quantity)}], "reason": "too small"}
        known = note.known()
        asked, *_ = await self._command("/v1/orders/{}/returns", note.id, body=body)
        self._ledger.saw(note, known, ("return", asked["number"]), asked["state"])
        self._desk.hand_in(note, asked["number"])
        return "returned"

    # --- helpers ------------------------------------------------------------------------------------------------------

    async def _command(
        self,
        template: str,
        *parts: object,
        body: Any = None,
        allowed: tuple[str, ...] = (),
        by: Account | None = None,
    ) -> list[Any]:
        """Send a command and return a list of response bodies.

        One command in twenty is sent twice, to simulate a double click. The two responses must match.
        """
        key = self._key()

        async def once() -> Any:
            return (await (by or self._account).do(template, *parts, key=key, body=body, allowed=allowed)).body

        if not self._happens(0.05):
            return [await once()]
        both = await asyncio.gather(once(), once(), return_exceptions=True)
        told = [str(one) if isinstance(one, Refused) else one for one in both if not isinstance(one, GaveUp)]
        if len(told) == 2 and told[0] != told[1]:
            self._tally.error(f"answers_differ: POST {template} with one key: {told[0]} and {told[1]}")
        for one in both:
            if isinstance(one, BaseException):
                raise one
        return list(both)

    def _key(self) -> str:
        return f"{self._chance.getrandbits(128):032x}"

    def _happens(self, share: float) -> bool:
        return self._chance.random() < share

    async def _think(self) -> None:
        await asyncio.sleep(self._chance.expovariate(1.0) * self._habits.think_s)
