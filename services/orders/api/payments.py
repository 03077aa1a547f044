"""Endpoints of payments and refunds, and of the provider's webhooks.

No endpoint calls the provider. It enqueues a job and responds, and a worker runs the job. Clients wait for the result
(`payments/waiting_requests.py`), or follow the order's events. A webhook, and a customer who comes back from the bank,
have the same effect: a worker asks the provider about the payment now.

Most webhooks only repeat the provider's response to one of our requests. They are acknowledged without even a read.
That is safe even if the webhook arrives first, because the job that sent the request is retried until the response is
stored.
"""

from __future__ import annotations

import hmac
import time
from collections.abc import Mapping
from contextlib import suppress
from typing import Annotated, Any, ClassVar, Final

from aiohttp import web
from msgspec import UNSET, Meta, UnsetType

import kvstore
from services.contracts import credit
from services.contracts.catalogue.products import QUANTITY_MAX, Sku
from services.contracts.order_inputs import PaymentInput
from services.contracts.orders import (
    LINES_BYTES_MAX,
    LINES_MAX,
    GrantBody,
    HoldReason,
    OrderBody,
    PaymentBody,
    PaymentFlow,
    PaymentMethodBody,
    Payout,
    RefundBody,
    RefundLine,
)
from services.contracts.states import AT_THE_PROVIDER
from services.orders.checkout.unpaid_budget import reservation_for, reservation_limits
from services.orders.fulfilment.blocked_customers import is_customer_blocked
from services.orders.order.contacts import confirmation_code, is_own_mailbox, network_number, read_ship_to
from services.orders.order.order_store import OrderStore, may_see
from services.orders.payments.inbox import Inbox
from services.orders.payments.waiting_requests import WAIT_MAX_S, PaymentResults
from services.orders.providers.methods import PaymentMethods
from services.orders.providers.provider import AMOUNT_MAX, InvalidWebhook, News, ProviderUnknown
from services.orders.records.orders import Grant, Payment, Refund, Reservation, part_key
from services.orders.records.prices import coupon_key, decode_coupon
from services.orders.records.products import Currency
from services.orders.records.unpaid_counts import DoesNotFit
from services.orders.rules import payment_rules, refund_rules
from services.orders.rules.bodies import part_body, visible
from services.orders.rules.draft import PAYMENT_JOB, Draft, payment_subject
from services.shared.api.endpoints import Access, Call, Condition, Query, get, post
from services.shared.api.etags import etag, etag_response, is_not_modified
from services.shared.http.bodies import RequestBody, Text
from services.shared.http.client_addresses import client_address
from services.shared.http.in_flight import read_body
from services.shared.http.responses import json_response
from services.shared.problems import Problem, unusable_value
from services.shared.store.idempotency import Response
from services.shared.store.ids import Id, now_ms
from services.shared.store.owners import Service
from services.shared.store.personal_data import personal_data
from services.shared.store.records import encode

# If a webhook that repeats a response is older than this, the provider or the shop was unavailable. Then the request's
# job may be in a long pause, or dead-lettered.
_RESPONSE_FRESH_MS: Final = 30_000

Number = Annotated[int, Meta(ge=1, le=999_999)]
Amount = Annotated[int, Meta(ge=1, le=AMOUNT_MAX)]


class EmailConfirmationInput(RequestBody, frozen=True):
    """`code` is the parameter `confirm` of the link in the order's first email."""

    code: Annotated[str, Meta(max_length=100, pattern=r"\A[0-9a-f]*\Z")] = ""


class MethodsQuery(Query, frozen=True):
    amount: Annotated[Amount, Meta(description="The amount to pay, in minor units.", examples=[1000])]
    currency: Currency


class WaitQuery(Query, frozen=True):
    wait: Annotated[
        int, Meta(ge=0, le=WAIT_MAX_S, description="How many seconds to wait for the payment's result, at most.")
    ] = 0


class CaptureInput(RequestBody, frozen=True):
    """A capture. It has no fields."""


class PaidInput(RequestBody, frozen=True):
    """Money that has come by bank transfer or in cash. `amount` is in minor units. `reference` names the proof, such as
    the number of the bank statement. The customer sees it. Write no name and no bank account: it is never erased."""

    amount: Amount
    reference: Text


class MarkPaidInput(PaidInput, frozen=True):
    """Money that has arrived, and what to do if the order is unreserved and its goods are gone."""

    if_sold_out: payment_rules.IfSoldOut = "reject"


class RefundLineInput(RequestBody, frozen=True):
    """A line to refund. Give either `quantity`, a number of shipped units, or `amount`, which reduces the price of the
    line. If units of the line are returned later, this money is not refunded again."""

    sku: Sku
    quantity: Annotated[int, Meta(ge=1, le=QUANTITY_MAX)] | None = None
    amount: Amount | None = None


def _given(name: str) -> dict[str, Any]:
    """Return the JSON Schema of an object in which this number is neither missing nor null."""
    return {"required": [name], "properties": {name: {"type": "integer"}}}


_RefundLine = Annotated[RefundLineInput, Meta(extra_json_schema={"oneOf": [_given("quantity"), _given("amount")]})]


class RefundInput(RequestBody, frozen=True):
    """A refund. It names `lines`, an amount of the `shipping` costs, or both. Or it has only an `amount`. That is
    goodwill, for example for a parcel that came late: the customer keeps it even if goods are returned. Without any of
    them, all money goes back that was not refunded yet. Amounts are in minor units, with tax.

    With `to_credit` the customer gets store credit. For a bank transfer or cash, that needs an admin. While the shop
    owes an earlier grant, `in_addition` confirms that this is not meant to pay that one."""

    bytes_max: ClassVar[int] = LINES_BYTES_MAX

    schema_adds: ClassVar[dict[str, Any]] = {
        "anyOf": [
            {"properties": {"amount": {"type": "null"}}},
            {"properties": {"lines": {"type": "null"}, "shipping": {"type": "null"}}},
        ]
    }

    reason: Text
    lines: Annotated[tuple[_RefundLine, ...], Meta(min_length=1, max_length=LINES_MAX)] | None = None
    shipping: Amount | None = None
    amount: Amount | None = None
    to_credit: bool = False
    in_addition: bool = False


class PayoutInput(RequestBody, frozen=True):
    """How to pay a grant. With `outside`, staff have sent the money already, and `note` says how."""

    via: Payout
    note: Text | None = None


class WithdrawalInput(RequestBody, frozen=True):
    """Why the shop does not owe the money. The customer sees it."""

    note: Text


class FailureInput(RequestBody, frozen=True):
    """Why the money came back."""

    note: Text


class PaymentEndpoints:
    def __init__(
        self,
        store: kvstore.Client,
        orders: OrderStore,
        results: PaymentResults,
        methods: PaymentMethods,
        pay_within_ms: int,
    ) -> None:
        self._store = store
        self._pay_within_ms = pay_within_ms
        self._personal = personal_data(store, Service.ORDERS)
        self._methods = methods
        self._orders = orders
        self._results = results

    @get("/v1/payment-methods", {200: list[PaymentMethodBody]}, reads_token=False)
    async def list_payment_methods(self, call: Call, query: MethodsQuery) -> web.Response:
        """List the payment methods an amount

        A provider is left out if it does not take the currency, or if the amount is too small or too large for it. So
        the list may be empty.
        """
        return json_response(encode(self._methods.offered(query.amount, query.currency)))

    @post(
        "/v1/orders/{id}/payments",
        {201: PaymentBody},
        access=Access.SIGNED_IN,
        idempotent=True,
        problems=(
            "forbidden",
            "order_state",
            "payment_in_progress",
            "too_many_payments",
            "too_many_declines",
            "insufficient_stock",
            "email_not_verified",
            "payment_needs_account",
            "payment_method_unavailable",
            "amount_too_small",
            "unusable_value",
        ),
    )
    async def pay_order(self, call: Call, id: Id, body: PaymentInput) -> Response:
        """Pay an order

        This begins an attempt to pay the whole order. To learn the result, read the payment with `wait`, or follow the
        order's events. The request that places an order can also begin to pay it.

        The customer may try another card at any time until the order is paid. The earlier attempt is voided, and the
        new one is sent after that. If the earlier one has taken the money by then, it pays the order, and the new one
        fails as `withdrawn`. So the customer is never charged twice. While a card is being charged, the same card is
        refused (`payment_in_progress`).

        Another payment method may change `is_unreserved` and `expires_at` of the order, so read it again.

        With `capture` `manual`, which is for staff, the money is only authorised. Staff capture it later. Only the
        customer can pay with the customer's store credit.
        """
        flow = self._methods.flow_of(body.provider)
        has_card = flow is not None and flow.takes_cards
        reservation = reservation_for(flow)
        is_long = reservation is Reservation.LONG
        is_proved = is_long and (
            call.caller.is_staff or is_own_mailbox(call.caller, await read_ship_to(self._store, id))
        )
        network = await network_number(self._personal, client_address(call.request)) if has_card else 0

        def pay(draft: Draft, limits: Mapping[bytes, int] | UnsetType | None) -> Payment:
            body.check_allowed(call.caller)
            method = self._methods.chosen(body.provider, body.token, body.capture, body.return_url)
            if method.flow is PaymentFlow.ACCOUNT and call.caller.user_id != draft.order.user_id:
                raise Problem("forbidden", f"Only the customer may pay with {method.name}: pay in another way")
            if is_proved:
                payment_rules.verify_email(draft)
            if draft.order.waits_unreserved or (is_long and draft.order.reservation is not Reservation.LONG):
                if limits is UNSET:
                    raise DoesNotFit
                payment_rules.reserve(draft, reservation, limits, self._pay_within_ms)
            payment = payment_rules.pay(draft, method, body.token, body.capture, body.return_url or "")
            return draft.put(payment, network=network)

        async def change() -> Response:
            with suppress(DoesNotFit):  # a card usually needs no other reservation, and then no limits are read
                return await self._orders.change(call.command, call.caller, id, pay, UNSET)
            order = (await self._orders.read_for(call.caller, id)).order
            with suppress(DoesNotFit):
                limits = await reservation_limits(self._store, order, flow)
                return await self._orders.change(call.command, call.caller, id, pay, limits)
            return await self._orders.change(call.command, call.caller, id, pay, None)

        def key_of(created: Response) -> bytes:
            return part_key("payment", id, int(created.location.rpartition("/")[2]))

        return await (self._results.cards.send(call.caller.user_id, network, change, key_of) if has_card else change())

    @post(
        "/v1/orders/{id}/confirm-email",
        {200: OrderBody},
        access=Access.SIGNED_IN,
        idempotent=True,
        condition=Condition.OFFERED,
        problems=("order_state", "unusable_value"),
    )
    async def confirm_email(self, call: Call, id: Id, body: EmailConfirmationInput) -> Response:
        """Confirm the email of an unpaid order

        Until then, the order cannot be paid by cash on delivery, and gets fewer emails. This is not
        needed if the contact is the verified email of the customer's account. Staff need no `code`.
        """
        code = await confirmation_code(self._personal, (await self._orders.read_for(call.caller, id)).order)
        is_right = hmac.compare_digest(body.code.encode(), code.encode())
        if not (is_right or call.caller.is_staff or is_own_mailbox(call.caller, await read_ship_to(self._store, id))):
            raise unusable_value("/code", "invalid_value", "Open the link in the email about this order")
        return await self._orders.change(call.command, call.caller, id, payment_rules.verify_email)

    @get("/v1/orders/{id}/payments", {200: list[PaymentBody]}, access=Access.SIGNED_IN)
    async def list_payments(self, call: Call, id: Id) -> web.Response:
        """List the attempts to pay an order, the oldest first"""
        found = await self._orders.read_for(call.caller, id)
        shown = (visible(one, is_staff=call.caller.is_staff) for one in found.payments.values())
        return json_response(encode(list(map(part_body, shown))))

    @get("/v1/orders/{id}/payments/{attempt}", {200: PaymentBody, 304: None}, access=Access.SIGNED_IN)
    async def read_payment(self, call: Call, id: Id, attempt: Number, query: WaitQuery) -> web.Response:
        """Read an attempt to pay an order

        With `wait`, the response comes as soon as the payment has a result, or needs the customer (`requires_action`).
        With `If-None-Match` as well, it also waits while the payment has that ETag. After `wait` seconds, the response
        is the payment as it is. That may also happen earlier, for example if the process stops. Then ask again after a
        second.
        """
        caller, request = call.caller, call.request

        def is_enough(payment: Payment, revision: int) -> bool:
            is_open = payment.state in AT_THE_PROVIDER or is_not_modified(request, etag(revision))
            return not (is_open and may_see(caller, payment))

        found = await self._results.wait(
            request, caller.user_id, part_key("payment", id, attempt), query.wait, is_enough
        )
        if found is None or not may_see(caller, found[0]):
            raise Problem("not_found", "There is no such payment, or you may not read it")
        return etag_response(request, encode(part_body(visible(found[0], is_staff=caller.is_staff))), found[1])

    @post("/v1/orders/{id}/payments/{attempt}/complete", {200: PaymentBody}, access=Access.SIGNED_IN, idempotent=True)
    async def complete_payment(self, call: Call, id: Id, attempt: Number) -> Response:
        """Check a payment after the customer has confirmed it

        Call this when the customer comes back from the provider's page. Then a worker asks the provider for the result
        at once. Without this call it asks a little later.
        """

        def ask(draft: Draft) -> Payment:
            draft.schedule(PAYMENT_JOB, payment_subject(id, attempt), once=True)
            return draft.find(Payment, attempt)

        return await self._orders.change(call.command, call.caller, id, ask)

    @post(
        "/v1/orders/{id}/payments/{attempt}/capture",
        {200: PaymentBody},
        access=Access.STAFF,
        idempotent=True,
        condition=Condition.REQUIRED,
        problems=("order_state",),
    )
    async def capture_payment(self, call: Call, id: Id, attempt: Number, body: CaptureInput) -> Response:
        """Capture an authorised payment

        This takes all that is owed. To take less, cancel lines first. The provider releases the rest.
        """
        return await self._orders.change(call.command, call.caller, id, payment_rules.capture, attempt)

    @post(
        "/v1/orders/{id}/payments/{attempt}/mark-paid",
        {200: PaymentBody},
        access=Access.STAFF,
        idempotent=True,
        condition=Condition.REQUIRED,
        problems=("order_state", "amount_not_due", "insufficient_stock"),
    )
    async def mark_paid(self, call: Call, id: Id, attempt: Number, body: MarkPaidInput) -> Response:
        """Mark a bank transfer or cash on delivery as paid

        The amount must be the one that is due. If more has come, send the difference back. If less has come, wait for
        the rest. Then mark the amount that is due.

        An unreserved order takes its goods and its coupon now. If they are gone, the response is 409, unless
        `if_sold_out` is set: `refund` cancels the order, and `wait` flags it and stops its expiry until it is paid.

        If a transfer comes after its order has ended, use `accept-late`. Or mark it all the same: then the order gets
        an open grant, which staff have to pay.
        """
        rule = payment_rules.mark_paid
        return await self._orders.change(
            call.command, call.caller, id, rule, attempt, body.amount, body.reference, body.if_sold_out
        )

    @post(
        "/v1/orders/{id}/payments/{attempt}/accept-late",
        {200: PaymentBody},
        access=Access.STAFF,
        idempotent=True,
        condition=Condition.REQUIRED,
        problems=("order_state", "amount_not_due", "insufficient_stock", "coupon_used_up", "customer_erased"),
    )
    async def accept_late_transfer(self, call: Call, id: Id, attempt: Number, body: PaidInput) -> Response:
        """Accept a bank transfer that came after its order had ended

        The order must have expired, or the shop must have cancelled it. It is confirmed and paid, at its old prices,
        and takes its goods and its coupon again. If they are gone, nothing changes. Then use `mark-paid`, and send the
        money back.
        """
        order = (await self._orders.read_for(call.caller, id)).order
        coupon = await self._store.get(coupon_key(order.quote.coupon)) if order.quote.coupon else None
        limit = decode_coupon(coupon.value).limit if coupon else 0
        is_blocked = await is_customer_blocked(self._store, order.user_id, await read_ship_to(self._store, id))

        def accept(draft: Draft) -> Payment:
            payment = payment_rules.accept_late(draft, attempt, body.amount, body.reference, limit)
            if is_blocked:  # a block does not hold the orders that have ended
                draft.hold(HoldReason.CUSTOMER_BLOCKED)
            return payment

        return await self._orders.change(call.command, call.caller, id, accept)

    @post(
        "/v1/orders/{id}/refunds",
        {201: GrantBody},
        access=Access.STAFF,
        idempotent=True,
        condition=Condition.REQUIRED,
        problems=(
            "order_state",
            "not_in_order",
            "amount_too_large",
            "too_many_refunds",
            "refund_outstanding",
            "customer_erased",
            "payment_method_unavailable",
        ),
    )
    async def refund_order(self, call: Call, id: Id, body: RefundInput) -> Response:
        """Refund an order, or part of its price

        This creates a grant, which the shop pays out as soon as no dispute is open. If the order was paid by transfer
        or in cash, the grant stays `open` until staff have paid it.

        If the whole price of a line is granted, the line cannot be shipped any more. To refund units that are not
        shipped, cancel them.
        """
        lines = [RefundLine(one.sku, one.quantity or 0, one.amount or 0) for one in body.lines or ()]

        def refund(draft: Draft) -> Grant:
            self._check_credit(is_needed=body.to_credit)
            options = {"to_credit": body.to_credit, "in_addition": body.in_addition}
            return refund_rules.refund(draft, body.amount, body.reason, lines, body.shipping or 0, **options)

        return await self._orders.change(call.command, call.caller, id, refund)

    def _check_credit(self, *, is_needed: bool) -> None:
        if is_needed and credit.PROVIDER not in self._methods.providers:
            raise Problem("payment_method_unavailable", "The shop has no store credit: refund the payment instead")

    @get("/v1/orders/{id}/grants/{number}", {200: GrantBody, 304: None}, access=Access.SIGNED_IN)
    async def read_grant(self, call: Call, id: Id, number: Number) -> web.Response:
        """Read a granted refund

        The order's overview lists all of them.
        """
        return etag_response(call.request, *await self._orders.read_part_for(call.caller, id, Grant, number))

    @post(
        "/v1/orders/{id}/grants/{number}/pay",
        {201: RefundBody},
        access=Access.STAFF,
        idempotent=True,
        condition=Condition.REQUIRED,
        problems=("order_state", "too_many_refunds", "customer_erased", "payment_method_unavailable"),
    )
    async def pay_grant(self, call: Call, id: Id, number: Number, body: PayoutInput) -> Response:
        """Pay what is outstanding of a grant

        Retry the refund, give store credit, or record that you have sent the money yourself. If the order is
        `cancelling`, this can complete the cancellation.
        """

        def pay(draft: Draft) -> Refund:
            self._check_credit(is_needed=body.via is Payout.STORE_CREDIT)
            return refund_rules.pay_out(draft, number, body.via, body.note or "")

        return await self._orders.change(call.command, call.caller, id, pay)

    @post(
        "/v1/orders/{id}/grants/{number}/withdraw",
        {200: GrantBody},
        access=Access.STAFF,
        idempotent=True,
        condition=Condition.REQUIRED,
        problems=("order_state",),
    )
    async def withdraw_grant(self, call: Call, id: Id, number: Number, body: WithdrawalInput) -> Response:
        """Withdraw what is outstanding of a grant

        A correction cancels its credit note. If a part is paid already, a new grant for that part replaces it.
        """
        return await self._orders.change(call.command, call.caller, id, refund_rules.withdraw_grant, number, body.note)

    @post(
        "/v1/orders/{id}/refunds/{number}/mark-failed",
        {200: RefundBody},
        access=Access.STAFF,
        idempotent=True,
        condition=Condition.REQUIRED,
        problems=("order_state",),
    )
    async def mark_refund_failed(self, call: Call, id: Id, number: Number, body: FailureInput) -> Response:
        """Mark a refund that staff have sent as failed

        Call this if the money of a refund that was settled outside the provider comes back, for example because the
        customer's account is closed. Its grant is open again, and the order needs attention.
        """
        return await self._orders.change(call.command, call.caller, id, refund_rules.mark_failed, number, body.note)

    @get("/v1/orders/{id}/refunds", {200: list[RefundBody]}, access=Access.SIGNED_IN)
    async def list_refunds(self, call: Call, id: Id) -> web.Response:
        """List an order's refunds, the oldest first"""
        found = await self._orders.read_for(call.caller, id)
        shown = [one for one in found.refunds.values() if one.is_for_customer or call.caller.is_staff]
        return json_response(encode(list(map(part_body, shown))))

    @get("/v1/orders/{id}/refunds/{number}", {200: RefundBody, 304: None}, access=Access.SIGNED_IN)
    async def read_refund(self, call: Call, id: Id, number: Number) -> web.Response:
        """Read a refund"""
        return etag_response(call.request, *await self._orders.read_part_for(call.caller, id, Refund, number))


class WebhookEndpoints:
    def __init__(self, store: kvstore.Client, methods: PaymentMethods) -> None:
        self._inbox = Inbox(store)
        self._methods = methods

    @post(
        "/v1/webhooks/{provider}",
        {204: None, 200: None},
        reads_token=False,
        signed=True,
        problems=("invalid_webhook", "body_timeout", "provider_unavailable"),
    )
    async def take_webhook(self, call: Call, provider: Annotated[str, Meta(max_length=40)]) -> web.Response:
        """Receive a webhook of a payment provider

        Only for the provider: the request must have its signature. If an event comes twice, the second one has no
        effect. The response is the one that the provider expects.
        """
        found = self._methods.providers.get(provider)
        if found is None:
            raise Problem("not_found", "There is no provider of this name")
        body = await read_body(call.request)
        try:
            webhook = await found.verify(call.request.headers, body, time.time())
        except InvalidWebhook as error:
            raise Problem("invalid_webhook", str(error)) from None
        except ProviderUnknown:
            raise Problem("provider_unavailable", "The event could not be checked now: send it again") from None
        for event in webhook.events:
            if not (event.news is News.ANSWER and now_ms() - event.created_ms < _RESPONSE_FRESH_MS):
                try:
                    await self._inbox.take(provider, event)
                except kvstore.Again:
                    raise Problem("contended", "Others kept changing the order: send the event again") from None
        if webhook.body:
            return web.Response(status=webhook.status, body=webhook.body, content_type="text/plain")
        return web.Response(status=webhook.status)
