"""A simulated customer's visit: browse, order, pay and wait for delivery, or drop out along the way.

Each step is chosen at random. The visit's outcome is counted in the tally, and order responses are checked against the
ledger.
"""

from __future__ import annotations

import asyncio
import operator
import os
import time
import uuid
from collections.abc import Sequence
from contextlib import aclosing, suppress
from random import Random
from typing import Any, Final
from urllib.parse import urlencode

import aiohttp
from msgspec import Struct

from demo.sandbox.failures import REQUEST_FAILURES, WEBHOOK_FAILURES
from demo.shoppers.accounts import ADDRESSES, Account, Guest, order_body
from demo.shoppers.client import Refused, RetryTimeout, UnexpectedResponse
from demo.shoppers.ledger import Ledger, TrackedOrder
from demo.shoppers.staff import COUPON_SCARCE, COUPONS, ReturnsDesk
from demo.shoppers.tally import Tally
from services.contracts.orders import PaymentFlow
from services.shared.emails.rendering import SHOP_URL

VALID_TOKENS: Final = ("tok_ok",)
DECLINED_TOKENS: Final = (
    "tok_declined", "tok_insufficient_funds", "tok_stolen_card", "tok_expired_card", "tok_pending_declined",
    "tok_that_is_none",
)  # fmt: skip
UNRELIABLE_TOKENS: Final = (
    "tok_pending", "tok_refund_pending", "tok_refund_fails",
    *(f"tok_{failure}" for failure in (*REQUEST_FAILURES, *WEBHOOK_FAILURES)),
    *(f"tok_{kind}_{failure}" for kind in ("capture", "void", "refund") for failure in REQUEST_FAILURES),
)  # fmt: skip
ACTION_TOKENS: Final = ("tok_requires_action",)
TOKEN_WEIGHTS: Final = ((VALID_TOKENS, 50), (DECLINED_TOKENS, 10), (UNRELIABLE_TOKENS, 25), (ACTION_TOKENS, 15))

GUEST_PROBABILITY: Final = 0.2
PAYMENT_ATTEMPTS_MAX: Final = 3  # payment attempts before a customer gives up
ABANDONED_CARTS_MAX: Final = 8  # per account; leaves room for active carts within the service's limit of 20
POLL_INTERVAL_MIN_S: Final = 0.3
POLL_INTERVAL_MAX_S: Final = 2.0
_LONG_POLL_TIMEOUT_S: Final = 2
_ACTION_TIMEOUT_S: Final = 5.0
_FINAL_PAYMENT_STATES: Final = frozenset({"partially_captured", "captured", "voided", "failed"})
_LATE_TRANSFER_ERRORS: Final = ("insufficient_stock", "coupon_used_up", "order_state", "customer_erased")
_NON_CARD_FLOW_WEIGHTS: Final = {"redirect": 3, "qr": 1, "transfer": 1, "on_delivery": 1, "account": 2}
SEARCH_TERMS: Final = ("hot", "cup", "kettle", "lamp", "oak")


class CustomerSettings(Struct, frozen=True, kw_only=True):
    """Settings shared by all customers.

    `think_s` is the mean delay between steps, and `patience_s` is how long they wait for a payment or delivery.
    """

    skus: tuple[str, ...]
    think_s: float
    patience_s: float
    has_mixed_releases: bool = False
    shop_url: str = os.environ.get("SHOP_URL") or SHOP_URL  # the return URL for payments


def agree_on_shared_fields(first: Any, second: Any) -> bool:
    """Return whether two responses are equal, apart from fields that only one release has."""
    if isinstance(first, dict) and isinstance(second, dict):
        return all(agree_on_shared_fields(first[name], second[name]) for name in first.keys() & second.keys())
    if isinstance(first, list) and isinstance(second, list):
        return len(first) == len(second) and all(map(agree_on_shared_fields, first, second))
    return bool(first == second)


class CustomerLeft(Exception):
    """Ends a visit early. The message names the outcome."""


class Customer:
    def __init__(
        self,
        account: Account,
        staff: Account,
        session: aiohttp.ClientSession,
        settings: CustomerSettings,
        ledger: Ledger,
        tally: Tally,
        desk: ReturnsDesk,
        rng: Random,
    ) -> None:
        """`staff` enters telephone payments, which are captured manually. `session` is used for the bank's page."""
        self._account = Guest(account, rng) if rng.random() < GUEST_PROBABILITY else account
        self._staff = staff
        self._session = session
        self._settings = settings
        self._ledger = ledger
        self._tally = tally
        self._desk = desk
        self._rng = rng
        self._address = rng.choice(ADDRESSES)
        self._coupon = {"coupon": rng.choice(COUPONS)} if self._with_probability(0.4) else {}
        self._preferred_method: Any = None  # a non-card payment method to try first

    @property
    def _is_guest(self) -> bool:
        return isinstance(self._account, Guest)

    async def visit(self) -> None:
        """Run the visit and count its outcome. A failed request ends the visit without raising."""
        try:
            outcome = await self._visit()
        except CustomerLeft as reason:
            outcome = str(reason)
        except RetryTimeout:
            outcome = "gave_up"
        except UnexpectedResponse:
            outcome = "broken"
        self._tally.outcomes[outcome] += 1

    async def _visit(self) -> str:
        await self._browse()
        lines = self._choose_lines()
        payment_fields = {"payment": self._payment_body(0)} if self._with_probability(0.5) else {}
        has_cart = self._with_probability(0.6) and not self._is_guest
        tracked = await (self._order_from_cart if has_cart else self._order_directly)(lines, payment_fields)
        if payment_fields and self._with_probability(0.1):
            return await self._cancel(tracked, "cancelled_while_paying")
        if not payment_fields and self._with_probability(0.12):
            return "left_unpaid"
        if not payment_fields and self._with_probability(0.1):
            outcome = await self._cancel(tracked, "cancelled_unpaid")
            if tracked.cart_id is None or outcome != "cancelled_unpaid" or self._with_probability(0.5):
                return outcome
            tracked = await self._place_order(
                dict(tracked.lines), {"cart_id": tracked.cart_id, "ship_to": self._address}, tracked.cart_id
            )
        await self._pay(tracked, is_started=bool(payment_fields))
        if self._with_probability(0.08):
            return await self._cancel(tracked, "cancelled")
        return await self._wait_for_parcel(tracked)

    # --- browsing and ordering ----------------------------------------------------------------------------------------

    async def _browse(self) -> None:
        rng = self._rng
        account = self._account
        requests: list[tuple[str, tuple[object, ...], str]] = [
            ("/v1/products", (), "?limit=20"),
            ("/v1/products", (), f"?q={rng.choice(SEARCH_TERMS)}&limit=20"),
            ("/v1/products", (), "?sort=newest&in_stock=true"),
            ("/v1/products", (), "?currency=EUR&max_price=2000&sort=price"),
            ("/v1/products/{}", (rng.choice(self._settings.skus),), ""),
            ("/v1/products/{}/stock", (rng.choice(self._settings.skus),), ""),
        ]
        if not self._is_guest:
            requests.append(("/v1/orders", (), "?limit=5"))
        for template, parts, query in rng.sample(requests, rng.randint(1, 3)):
            await account.request("GET", template, *parts, query=query)
            await self._think()
        if self._with_probability(0.5):
            methods = await account.get("/v1/payment-methods", query="?amount=1000&currency=EUR")
            methods = [
                method for method in methods if not (self._is_guest and PaymentFlow(method["flow"]).needs_account)
            ]
            if methods := [method for method in methods if method["flow"] in _NON_CARD_FLOW_WEIGHTS]:
                (self._preferred_method,) = rng.choices(
                    methods, [_NON_CARD_FLOW_WEIGHTS[method["flow"]] for method in methods]
                )
                if self._preferred_method["flow"] == "transfer" and self._with_probability(0.5):
                    self._coupon = {"coupon": COUPON_SCARCE}  # or transfers would rarely compete for its uses

    def _choose_lines(self) -> dict[str, int]:
        skus = self._rng.sample(self._settings.skus, min(len(self._settings.skus), self._rng.choice((1, 1, 2, 3))))
        return {sku: self._rng.choice((1, 1, 2)) for sku in skus}

    async def _order_directly(self, lines: dict[str, int], payment_fields: dict[str, Any]) -> TrackedOrder:
        body = order_body(lines)
        if self._is_guest or self._with_probability(0.9):  # otherwise staff have to add an address
            body["ship_to"] = self._address
        return await self._place_order(lines, body | payment_fields, None)

    async def _order_from_cart(self, lines: dict[str, int], payment_fields: dict[str, Any]) -> TrackedOrder:
        try:
            cart = await self._account.command("/v1/carts", allowed=("too_many_carts",))
        except Refused:
            raise CustomerLeft("too_many_carts") from None
        for sku, quantity in lines.items():
            path = "/v1/carts/{}/lines/{}"
            cart = (await self._account.request("PUT", path, cart["id"], sku, body={"quantity": quantity})).body
            await self._think()
        if len(lines) > 1 and self._with_probability(0.1):
            sku = self._rng.choice(sorted(lines))
            del lines[sku]
            try:
                cart = (
                    await self._account.request(
                        "DELETE", "/v1/carts/{}/lines/{}", cart["id"], sku, allowed=("not_found",)
                    )
                ).body
            except Refused:  # an earlier attempt deleted it, but the response was lost
                cart = await self._account.get("/v1/carts/{}", cart["id"])
        if self._with_probability(0.08):
            if self._account.abandoned_carts < ABANDONED_CARTS_MAX and self._with_probability(0.3):
                self._account.abandoned_carts += 1
            else:
                await self._delete_cart(cart["id"])
            raise CustomerLeft("abandoned_cart")
        placement = {"cart_id": cart["id"], "cart_version": cart["version"], "ship_to": self._address}
        query = "?" + urlencode({"country": self._address["country"], **self._coupon})
        cart = await self._account.get("/v1/carts/{}", cart["id"], query=query)
        if cart["problem"]:  # the coupon is exhausted, and the total excludes it
            self._coupon = {}
        if cart["total"] is not None:
            placement["expected_total"] = cart["total"]
        if self._with_probability(0.3):  # prices may change while the customer reads the terms
            await self._think()
        try:
            return await self._place_order(lines, placement | payment_fields, cart["id"])
        except CustomerLeft:
            await self._delete_cart(cart["id"])
            raise

    async def _delete_cart(self, cart_id: int) -> None:
        with suppress(Refused):  # an earlier attempt deleted it
            await self._account.request("DELETE", "/v1/carts/{}", cart_id, allowed=("not_found",))

    async def _place_order(self, lines: dict[str, int], body: dict[str, Any], cart_id: int | None) -> TrackedOrder:
        account = self._account
        placement = self._ledger.record_request(account, lines, cart_id)
        if "ship_to" in body:
            # Use a unique address, because emails are rate-limited per recipient.
            email = f"buyer-{self._rng.getrandbits(64):x}@example.com"
            if self._preferred_method and self._preferred_method["flow"] == "on_delivery":
                email = self._account.email  # cash on delivery requires the account's own email
            body = body | {"contact": {"email": email, "language": self._rng.choice(("en", "zh"))}}
            if self._with_probability(0.2):
                body["bill_to"] = self._rng.choice(ADDRESSES)
        try:
            allowed = (
                "insufficient_stock",
                "total_changed",
                "coupon_used_up",
                "coupon_needs_online_payment",
                *(["coupon_needs_account"] if self._is_guest else []),
                "unpaid_limit",
                "email_not_verified",
                "payment_method_unavailable",
            )
            path = "/v1/guest-orders" if self._is_guest else "/v1/orders"
            responses = await self._command(path, body=body | self._coupon, allowed=allowed)
        except Refused as error:
            self._ledger.record_rejection(placement)
            if error.code == "coupon_used_up":
                self._tally.outcomes[f"(used up: {self._coupon['coupon']})"] += 1
            raise CustomerLeft("sold_out" if error.code == "insufficient_stock" else error.code) from None
        if isinstance(account, Guest):
            responses = [*map(account.adopt_order, responses)]
            self._tally.outcomes["(orders of guests)"] += 1
        tracked = self._ledger.record_order(placement, responses[0])
        if any(response["id"] != tracked.id for response in responses):
            self._tally.error(
                f"placed_twice: one Idempotency-Key created orders {[response['id'] for response in responses]}"
            )
        self._tally.outcomes["(orders placed)"] += 1
        self._tally.outcomes["(orders with a coupon)"] += bool(self._coupon)
        return tracked

    # --- paying -------------------------------------------------------------------------------------------------------

    def _payment_body(self, number: int) -> dict[str, Any]:
        """Return the request body for payment attempt `number`, counting from 0."""
        if self._preferred_method and number == 0:
            return {"provider": self._preferred_method["provider"], "return_url": self._settings.shop_url}
        tokens: Sequence[str] = VALID_TOKENS
        if number == 0 or self._with_probability(0.3):
            (tokens,) = self._rng.choices(
                [group for group, _ in TOKEN_WEIGHTS], [weight for _, weight in TOKEN_WEIGHTS]
            )
        body = {"token": self._rng.choice(tokens)}
        if self._with_probability(0.3):
            body["return_url"] = self._settings.shop_url
        return body

    async def _start_payment(self, tracked: TrackedOrder, number: int, is_manual: bool) -> int:
        """Start a payment and return its attempt number. Raises `CustomerLeft`."""
        body = self._payment_body(number) | ({"capture": "manual"} if is_manual else {})
        snapshot = tracked.snapshot()
        path = "/v1/orders/{}/payments"
        allowed = (
            "order_state",
            "payment_in_progress",
            "insufficient_stock",  # the order had no reservation, and its items sold out
            "coupon_needs_online_payment",
            "email_not_verified",
            "payment_method_unavailable",
        )
        actor = self._staff if is_manual else self._account
        capture_errors = ("unusable_value",) if is_manual and "provider" in body else ()
        try:
            payment, *_ = await self._command(
                path, tracked.id, body=body, allowed=(*allowed, *capture_errors), actor=actor
            )
        except Refused as error:
            raise CustomerLeft(f"pay_{error.code}") from None
        self._ledger.check_state(tracked, snapshot, ("payment", payment["attempt"]), payment["state"])
        return int(payment["attempt"])

    async def _pay(self, tracked: TrackedOrder, *, is_started: bool) -> None:
        """Pay for the order, returning once the payment is captured or authorised. Raises `CustomerLeft`.

        `is_started` means that the first payment was submitted with the order.
        """
        for number in range(PAYMENT_ATTEMPTS_MAX):
            attempt = 1
            is_manual = False
            if number or not is_started:
                is_manual = self._with_probability(0.25) and (
                    not self._preferred_method or self._preferred_method["flow"] == "redirect"
                )
                attempt = await self._start_payment(tracked, number, is_manual)
            if self._with_probability(0.05):  # try another card without waiting
                continue
            payment = await self._wait_for_payment(tracked, attempt, is_manual)
            if payment["state"] == "requires_action" and payment["flow"] == "transfer":
                payment = await self._pay_by_transfer(tracked, payment)
            elif payment["state"] == "requires_action":
                payment = await self._visit_bank_page(tracked, payment, is_manual)
            if payment["state"] in ("captured", "partially_captured", "authorised"):
                self._tally.outcomes["(paid with store credit)"] += payment["flow"] == "account"
                return
            if payment["state"] == "voided":
                raise CustomerLeft("too_late_to_pay")
            if self._with_probability(0.2):
                break
        raise CustomerLeft("payment_failed")

    async def _pay_by_transfer(self, tracked: TrackedOrder, payment: Any) -> Any:
        """Have staff record a bank transfer, and return the updated payment. Raises `CustomerLeft`."""
        if self._with_probability(0.15):  # switch to a card instead
            return payment
        is_late = self._with_probability(0.3)
        is_accepted = is_late and self._with_probability(0.5)
        if is_accepted:  # staff cancel while the transfer is in transit
            await self._command("/v1/orders/{}/cancel", tracked.id, body={"reason": "not paid"}, actor=self._staff)
        elif is_late:  # the customer cancels
            await self._cancel(tracked, "")
        if is_late:
            await self._wait_for_payment(tracked, payment["attempt"], False, ignore_state="requires_action")
            self._ledger.paid_late.add((tracked.id, payment["attempt"]))
        path = "/v1/orders/{}/payments/{}/mark-paid"
        body = {"amount": payment["amount"], "reference": "statement 1"}
        if is_accepted:
            self._ledger.reopened.add(tracked.id)
            accept_path = "/v1/orders/{}/payments/{}/accept-late"
            with suppress(Refused):
                updated, *_ = await self._command(
                    accept_path,
                    tracked.id,
                    payment["attempt"],
                    body=body,
                    actor=self._staff,
                    allowed=_LATE_TRANSFER_ERRORS,
                )
                self._tally.outcomes["(late transfers accepted)"] += 1
                return updated
        body["if_sold_out"] = "refund"
        updated, *_ = await self._command(path, tracked.id, payment["attempt"], body=body, actor=self._staff)
        if is_late:
            raise CustomerLeft("transferred_too_late")
        return updated

    async def _visit_bank_page(self, tracked: TrackedOrder, payment: Any, is_manual: bool) -> Any:
        """Approve or refuse the payment on the bank's page, and return its new state. Raises `CustomerLeft`."""
        if self._with_probability(0.15):
            raise CustomerLeft("left_at_the_bank")
        if self._with_probability(0.15):  # the customer closes the page, and tries another card
            return payment
        decision = "refuse" if self._with_probability(0.2) else "approve"
        try:
            async with self._session.post(
                payment["action_url"] or payment["action_qr"], data={"decision": decision}, allow_redirects=False,
                timeout=aiohttp.ClientTimeout(_ACTION_TIMEOUT_S),
            ) as response:  # fmt: skip
                self._tally.outcomes[f"(bank {decision}: {response.status})"] += 1
        except (aiohttp.ClientError, TimeoutError, OSError):
            self._tally.outcomes["(bank unavailable)"] += 1
        if self._with_probability(0.8):  # otherwise the customer closes the page too early
            await self._command("/v1/orders/{}/payments/{}/complete", tracked.id, payment["attempt"])
        return await self._wait_for_payment(tracked, payment["attempt"], is_manual, ignore_state="requires_action")

    async def _wait_for_payment(
        self, tracked: TrackedOrder, attempt: int, is_manual: bool, ignore_state: str = ""
    ) -> Any:
        """Return the payment once it has finished or needs customer action. Raises `CustomerLeft` on timeout."""
        target_states = (
            _FINAL_PAYMENT_STATES | ({"authorised"} if is_manual else set()) | ({"requires_action"} - {ignore_state})
        )
        use_stream = self._with_probability(0.3)
        query = f"?wait={_LONG_POLL_TIMEOUT_S}" if not use_stream and self._with_probability(0.6) else ""
        deadline = time.monotonic() + self._settings.patience_s
        delay_s = POLL_INTERVAL_MIN_S
        while time.monotonic() < deadline:
            snapshot = tracked.snapshot()
            payment = await self._account.get("/v1/orders/{}/payments/{}", tracked.id, attempt, query=query)
            self._ledger.check_state(tracked, snapshot, ("payment", attempt), payment["state"])
            is_due_on_delivery = payment["state"] == "authorised" and payment["flow"] == "on_delivery"
            if payment["state"] in target_states or is_due_on_delivery:
                return payment
            if use_stream:
                await self._next_event(tracked, deadline)
            else:
                await asyncio.sleep(delay_s)
                delay_s = min(POLL_INTERVAL_MAX_S, 1.5 * delay_s)
        raise CustomerLeft("left_waiting_for_payment")

    async def _next_event(self, tracked: TrackedOrder, deadline: float) -> None:
        try:
            async with (
                asyncio.timeout(max(0.0, deadline - time.monotonic())),
                aclosing(await self._account.events(tracked.id, tracked.events_seen)) as events,
            ):
                async for event in events:
                    tracked.events_seen = max(tracked.events_seen, event.seq)
                    return
        except TimeoutError:
            return
        await asyncio.sleep(POLL_INTERVAL_MIN_S)

    # --- after payment ------------------------------------------------------------------------------------------------

    async def _cancel(self, tracked: TrackedOrder, outcome: str) -> str:
        snapshot = tracked.snapshot()
        try:
            body, *_ = await self._command(
                "/v1/orders/{}/cancel", tracked.id, body={"reason": "changed my mind"}, allowed=("order_state",)
            )
        except Refused:
            return "too_late_to_cancel"
        self._ledger.check_order(tracked, snapshot, body)
        return outcome

    async def _wait_for_parcel(self, tracked: TrackedOrder) -> str:
        deadline = time.monotonic() + self._settings.patience_s
        delay_s = POLL_INTERVAL_MIN_S
        while True:
            snapshot = tracked.snapshot()
            order = await self._account.get("/v1/orders/{}", tracked.id)
            self._ledger.check_order(tracked, snapshot, order)
            if order["state"] not in ("confirmed", "completed") or order["fulfilment_status"] == "delivered":
                break
            if time.monotonic() > deadline:
                return "left_waiting_for_parcel"
            await asyncio.sleep(delay_s)
            delay_s = min(POLL_INTERVAL_MAX_S, 1.5 * delay_s)
        if order["fulfilment_status"] != "delivered":
            return str(order["state"])
        if not self._with_probability(0.2):
            return "delivered"
        line = self._rng.choice(order["lines"])
        quantity = line["delivered"] - line["returned"]
        if not quantity:
            return "delivered"
        body = {"lines": [{"sku": line["sku"], "quantity": self._rng.randint(1, quantity)}], "reason": "too small"}
        snapshot = tracked.snapshot()
        return_request, *_ = await self._command("/v1/orders/{}/returns", tracked.id, body=body)
        self._ledger.check_state(tracked, snapshot, ("return", return_request["number"]), return_request["state"])
        self._desk.submit(tracked, return_request["number"])
        return "returned"

    # --- helpers ------------------------------------------------------------------------------------------------------

    async def _command(
        self,
        template: str,
        *parts: object,
        body: Any = None,
        allowed: tuple[str, ...] = (),
        actor: Account | None = None,
    ) -> list[Any]:
        """Send a command and return a list of response bodies.

        One command in twenty is sent twice, to simulate a double click. The two responses must match.
        """
        key = uuid.uuid4().hex  # not seeded, because later runs reuse the account

        async def send() -> Any:
            return await (actor or self._account).command(template, *parts, key=key, body=body, allowed=allowed)

        if not self._with_probability(0.05):
            return [await send()]
        results = await asyncio.gather(send(), send(), return_exceptions=True)
        responses = [
            str(result) if isinstance(result, Refused) else result
            for result in results
            if not isinstance(result, RetryTimeout)
        ]
        is_same = agree_on_shared_fields if self._settings.has_mixed_releases else operator.eq
        if len(responses) == 2 and not is_same(*responses):
            self._tally.error(f"answers_differ: duplicate POST {template} returned {responses[0]} and {responses[1]}")
        for result in results:
            if isinstance(result, BaseException):
                raise result
        return list(results)

    def _with_probability(self, probability: float) -> bool:
        return self._rng.random() < probability

    async def _think(self) -> None:
        await asyncio.sleep(self._rng.expovariate(1.0) * self._settings.think_s)
