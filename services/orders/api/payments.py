"""Endpoints for payments, refunds and provider webhooks.

Endpoints do not send payment requests themselves. They enqueue a job for a worker, and clients long-poll for the result
(`payments/long_polling.py`) or stream the order's events. A webhook and a customer returning from their bank have
the same effect: a worker looks up the payment immediately.

Most webhooks merely echo the provider's response to one of our requests, and are acknowledged without touching the
store. This is safe even if the webhook arrives first, because the job that sent the request is retried until the
response is stored.
"""

from __future__ import annotations

import hmac
import time
from collections.abc import Mapping
from contextlib import suppress
from typing import Annotated, Any, ClassVar, Final, Literal

from aiohttp import web
from msgspec import UNSET, Meta, UnsetType

import kvstore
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
from services.contracts.states import AWAITING_PROVIDER
from services.orders.checkout.unpaid_budget import reservation_for, reservation_limits
from services.orders.fulfilment.blocked_customers import is_customer_blocked
from services.orders.order.contacts import confirmation_code, guest_id_for_ip, read_ship_to, uses_verified_email
from services.orders.order.order_store import OrderStore, may_see
from services.orders.payments.inbox import Inbox
from services.orders.payments.long_polling import WAIT_MAX_S, PaymentResults
from services.orders.providers.methods import PaymentMethods
from services.orders.providers.provider import AMOUNT_MAX, InvalidWebhook, News, ProviderUnknown
from services.orders.records.orders import Grant, Payment, Refund, Reservation, part_key
from services.orders.records.products import Currency
from services.orders.records.restores import read_restore
from services.orders.records.unpaid_counts import ReservationLimitExceeded
from services.orders.rules import payment_rules, refund_rules
from services.orders.rules.bodies import part_body, redact_part
from services.orders.rules.draft import PAYMENT_JOB, Draft, job_subject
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

# A webhook that echoes a response is ignored only up to this age. An older one indicates an outage, during which the
# request's job may have backed off or been dead-lettered, so it triggers a lookup.
_ECHO_AGE_MAX_MS: Final = 30_000

Number = Annotated[int, Meta(ge=1, le=999_999, examples=[1])]
Amount = Annotated[int, Meta(ge=1, le=AMOUNT_MAX)]


class EmailConfirmationInput(RequestBody, frozen=True):
    """`code` is the `confirm` parameter of the link in the order's first email."""

    code: Annotated[str, Meta(max_length=100, pattern=r"\A[0-9a-f]*\Z")] = ""


class MethodsQuery(Query, frozen=True):
    amount: Annotated[Amount, Meta(description="The amount to pay, in minor units.", examples=[1000])]
    currency: Currency


class WaitQuery(Query, frozen=True):
    wait: Annotated[
        int, Meta(ge=0, le=WAIT_MAX_S, description="The maximum number of seconds to wait for the payment result.")
    ] = 0


class CaptureInput(RequestBody, frozen=True):
    """The empty body of a capture request."""


class PaidInput(RequestBody, frozen=True):
    """A payment received by bank transfer or in cash. `amount` is in minor units. `reference` identifies the evidence,
    such as a bank statement number. Customers see it only in their data export."""

    amount: Amount
    reference: Text


class MarkPaidInput(PaidInput, frozen=True):
    """A received payment. `if_sold_out` applies if the order is unreserved and its items have sold out."""

    if_sold_out: payment_rules.IfSoldOut = "reject"


class RefundLineInput(RequestBody, frozen=True):
    """A line to refund. Specify either `quantity`, a number of shipped units, or `amount`, a price reduction. The money
    is not refunded a second time if the units are later returned."""

    sku: Sku
    quantity: Annotated[int, Meta(ge=1, le=QUANTITY_MAX)] | None = None
    amount: Amount | None = None


def _required_integer_schema(name: str) -> dict[str, Any]:
    return {"required": [name], "properties": {name: {"type": "integer"}}}


_RefundLine = Annotated[
    RefundLineInput,
    Meta(extra_json_schema={"oneOf": [_required_integer_schema("quantity"), _required_integer_schema("amount")]}),
]


class RefundInput(RequestBody, frozen=True):
    """A refund of `lines`, `shipping` costs or both. Alternatively, `amount` on its own is a goodwill refund, for
    example for late delivery, which the customer keeps even after a return. If all three are omitted, the entire
    remaining balance is refunded. Amounts are in minor units, including tax.

    `to_credit` refunds as store credit, which requires an admin for orders paid by bank transfer or in cash. If an
    earlier grant is still unpaid, set `in_addition` to confirm that this is a separate refund.
    """

    bytes_max: ClassVar[int] = LINES_BYTES_MAX

    schema_extra: ClassVar[dict[str, Any]] = {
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
    """How to pay a grant. `outside` means that staff have already sent the money, as described in `note`."""

    via: Payout
    note: Text | None = None


class WithdrawalInput(RequestBody, frozen=True):
    """The reason for withdrawing the grant, which is shown to the customer."""

    note: Text


class FailureInput(RequestBody, frozen=True):
    """The reason why the refund failed."""

    note: Text


class OutcomeInput(RequestBody, frozen=True):
    """The refund's outcome at the provider. Use `failed` also if the provider never received it."""

    outcome: Literal["succeeded", "failed"]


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
        """List the payment methods available for an amount

        Providers that do not accept the currency or the amount are omitted, so the list may be empty.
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
            "release_needs_online_payment",
            "coupon_needs_online_payment",
            "payment_needs_account",
            "payment_method_unavailable",
            "amount_too_small",
            "unusable_value",
        ),
    )
    async def pay_order(self, call: Call, id: Id, body: PaymentInput) -> Response:
        """Pay for an order

        This starts a payment attempt for the full amount. To get the result, read the payment with `wait`, or stream
        the order's events. A payment can also be started when the order is placed.

        The customer may try another card at any time until the order is paid. The earlier attempt is voided before the
        new one is sent. If it has already been captured, it pays for the order and the new attempt fails as
        `withdrawn`, so the customer is never charged twice. Resubmitting a card while it is being charged fails with
        `payment_in_progress`.

        Switching payment method may change the order's `is_unreserved` and `expires_at`, so read the order again.

        Staff can set `capture` to `manual` to authorise now and capture later. Only the customer can spend their store
        credit.
        """
        flow = self._methods.get_flow(body.provider)
        has_card = flow is not None and flow.takes_cards
        reservation = reservation_for(flow)
        is_long_reservation = reservation is Reservation.LONG
        is_email_verified = is_long_reservation and (
            call.caller.is_staff or uses_verified_email(call.caller, await read_ship_to(self._store, id))
        )
        network = await guest_id_for_ip(self._personal, client_address(call.request)) if has_card else 0

        def pay(draft: Draft, limits: Mapping[bytes, int] | UnsetType | None) -> Payment:
            body.check_allowed(call.caller)
            method = self._methods.select(body.provider, body.token, body.capture, body.return_url)
            if method.flow is PaymentFlow.ACCOUNT and call.caller.user_id != draft.order.user_id:
                raise Problem("forbidden", f"Only the customer may pay with {method.name}: use another method")
            if is_email_verified:
                payment_rules.verify_email(draft)
            if draft.order.is_waiting_unreserved or (
                is_long_reservation and draft.order.reservation is not Reservation.LONG
            ):
                if limits is UNSET:
                    raise ReservationLimitExceeded
                payment_rules.reserve(draft, reservation, limits, self._pay_within_ms)
            payment = payment_rules.pay(draft, method, body.token, body.capture, body.return_url or "")
            return draft.put(payment, network=network)

        async def start_payment() -> Response:
            # First try without reading the reservation limits, which card payments rarely need. Then try with them, and
            # finally without a reservation.
            with suppress(ReservationLimitExceeded):
                return await self._orders.change(call.command, call.caller, id, pay, UNSET)
            order = (await self._orders.read_for(call.caller, id)).order
            with suppress(ReservationLimitExceeded):
                limits = await reservation_limits(self._store, order, flow)
                return await self._orders.change(call.command, call.caller, id, pay, limits)
            return await self._orders.change(call.command, call.caller, id, pay, None)

        def payment_key(response: Response) -> bytes:
            return part_key("payment", id, int(response.location.rpartition("/")[2]))

        return await (
            self._results.cards.send(call.caller.user_id, network, start_payment, payment_key, flow)
            if has_card
            else start_payment()
        )

    @post(
        "/v1/orders/{id}/confirm-email",
        {200: OrderBody},
        access=Access.SIGNED_IN,
        idempotent=True,
        condition=Condition.OPTIONAL,
        problems=("order_state", "unusable_value"),
    )
    async def confirm_email(self, call: Call, id: Id, body: EmailConfirmationInput) -> Response:
        """Confirm the email address of an unpaid order

        Until the address is confirmed, cash on delivery is unavailable and fewer emails are sent. The verified address
        of the customer's account needs no confirmation. Staff can omit `code`.
        """
        order = (await self._orders.read_for(call.caller, id)).order
        code = await confirmation_code(self._personal, order, (await read_restore(self._store)).link_key)
        is_valid = hmac.compare_digest(body.code.encode(), code.encode())
        if not (
            is_valid or call.caller.is_staff or uses_verified_email(call.caller, await read_ship_to(self._store, id))
        ):
            raise unusable_value(
                "/code", "invalid_value", "Invalid code: use the link in the order email, or ask the shop"
            )
        return await self._orders.change(call.command, call.caller, id, payment_rules.verify_email)

    @get("/v1/orders/{id}/payments", {200: list[PaymentBody]}, access=Access.SIGNED_IN)
    async def list_payments(self, call: Call, id: Id) -> web.Response:
        """List an order's payment attempts, oldest first"""
        full_order = await self._orders.read_for(call.caller, id)
        payments = (redact_part(payment, is_staff=call.caller.is_staff) for payment in full_order.payments.values())
        return json_response(encode(list(map(part_body, payments))))

    @get("/v1/orders/{id}/payments/{attempt}", {200: PaymentBody, 304: None}, access=Access.SIGNED_IN)
    async def read_payment(self, call: Call, id: Id, attempt: Number, query: WaitQuery) -> web.Response:
        """Read a payment attempt

        With `wait`, the request blocks until the payment has a result or needs customer action (`requires_action`). If
        you also send `If-None-Match`, it blocks while the ETag matches. After `wait` seconds, it returns the current
        state. It may also return early, for example during a shutdown, in which case retry after a second.
        """
        caller = call.caller
        request = call.request

        def is_ready(payment: Payment, revision: int) -> bool:
            should_wait = payment.state in AWAITING_PROVIDER or is_not_modified(request, etag(revision))
            return not (should_wait and may_see(caller, payment))

        result = await self._results.wait(
            request, caller.user_id, part_key("payment", id, attempt), query.wait, is_ready
        )
        if result is None or not may_see(caller, result[0]):
            raise Problem("not_found", "The payment does not exist, or you do not have access to it")
        return etag_response(request, encode(part_body(redact_part(result[0], is_staff=caller.is_staff))), result[1])

    @post("/v1/orders/{id}/payments/{attempt}/complete", {200: PaymentBody}, access=Access.SIGNED_IN, idempotent=True)
    async def complete_payment(self, call: Call, id: Id, attempt: Number) -> Response:
        """Check a payment after the customer has confirmed it

        Call this when the customer returns from the provider's page, so that a worker fetches the result immediately
        instead of at the next poll.
        """

        def schedule_poll(draft: Draft) -> Payment:
            draft.schedule(PAYMENT_JOB, job_subject(id, attempt), once=True)
            return draft.find(Payment, attempt)

        return await self._orders.change(call.command, call.caller, id, schedule_poll)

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

        This captures the full amount due. To capture less, cancel lines first, and the provider releases the remainder.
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

        `amount` must equal the amount due. If the customer has overpaid, send back the difference. If they have
        underpaid, wait for the rest.

        An unreserved order claims its stock now. If that is no longer available, the response is 409 unless
        `if_sold_out` is set: `refund` cancels the order, and `wait` flags it and suspends its expiry until it is paid.

        If a transfer arrives after the order has expired or been cancelled, use `accept-late`. Marking it as paid
        instead creates an open grant, which staff must pay back.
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
        """Accept a late bank transfer

        The order must have expired or been cancelled by the shop. It is confirmed as paid at its original prices, and
        reclaims its stock and coupon. If they are no longer available, the request fails. In that case, use `mark-paid`
        and send the money back.
        """
        order = (await self._orders.read_for(call.caller, id)).order
        is_blocked = await is_customer_blocked(self._store, order.user_id, await read_ship_to(self._store, id))

        def accept(draft: Draft) -> Payment:
            payment = payment_rules.accept_late(draft, attempt, body.amount, body.reference)
            if is_blocked:  # blocking a customer only puts open orders on hold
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
        """Refund all or part of an order

        This creates a grant, which is paid out automatically once no dispute is open. If the order was paid by bank
        transfer or in cash, the grant stays `open` until staff pay it.

        A fully refunded line can no longer be shipped. To refund unshipped units, cancel them. Refunding units that
        are ready for pickup puts the order on hold (`pickup_refunded`).
        """
        lines = [RefundLine(line.sku, line.quantity or 0, line.amount or 0) for line in body.lines or ()]

        def refund(draft: Draft) -> Grant:
            self._methods.check_credit(is_needed=body.to_credit)
            options = {"to_credit": body.to_credit, "in_addition": body.in_addition}
            return refund_rules.refund(draft, body.amount, body.reason, lines, body.shipping or 0, **options)

        return await self._orders.change(call.command, call.caller, id, refund)

    @get("/v1/orders/{id}/grants/{number}", {200: GrantBody, 304: None}, access=Access.SIGNED_IN)
    async def read_grant(self, call: Call, id: Id, number: Number) -> web.Response:
        """Read a granted refund

        To list an order's grants, read its overview.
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
        """Pay the outstanding amount of a grant

        Retry the refund, give store credit, or record that you have sent the money yourself. If the order is
        `cancelling`, this can complete the cancellation.
        """

        def pay(draft: Draft) -> Refund:
            self._methods.check_credit(is_needed=body.via is Payout.STORE_CREDIT)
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
        """Withdraw the outstanding amount of a grant

        Its credit note is cancelled by a correction. A partly paid grant is replaced with one for the paid part.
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
        """Mark a manual refund as failed

        Call this if a refund sent outside the provider bounces, for example because the customer's account is closed.
        It also undoes a success from `record-outcome`. The grant is reopened, and the order is flagged for attention.
        """
        return await self._orders.change(call.command, call.caller, id, refund_rules.mark_failed, number, body.note)

    @post(
        "/v1/orders/{id}/refunds/{number}/record-outcome",
        {200: RefundBody},
        access=Access.ADMIN,
        idempotent=True,
        condition=Condition.REQUIRED,
        problems=("order_state",),
    )
    async def record_refund_outcome(self, call: Call, id: Id, number: Number, body: OutcomeInput) -> Response:
        """Record the outcome of a refund whose job is parked

        First check the provider account that took the payment, because the refund may have succeeded with a lost reply.
        This deletes the job and sends no money. After `failed`, the grant stays open until staff pay or withdraw it.
        """
        return await self._orders.change(
            call.command,
            call.caller,
            id,
            refund_rules.record_outcome,
            number,
            has_succeeded=body.outcome == "succeeded",
        )

    @get("/v1/orders/{id}/refunds", {200: list[RefundBody]}, access=Access.SIGNED_IN)
    async def list_refunds(self, call: Call, id: Id) -> web.Response:
        """List an order's refunds, oldest first"""
        full_order = await self._orders.read_for(call.caller, id)
        refunds = [refund for refund in full_order.refunds.values() if refund.is_for_customer or call.caller.is_staff]
        return json_response(encode(list(map(part_body, refunds))))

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
        """Receive a webhook from a payment provider

        The request must be signed by the provider. Duplicate events are ignored. The response format depends on the
        provider.
        """
        adapter = self._methods.providers.get(provider)
        if adapter is None:
            raise Problem("not_found", "Unknown payment provider")
        body = await read_body(call.request)
        try:
            webhook = await adapter.verify(call.request.headers, body, time.time())
        except InvalidWebhook as error:
            raise Problem("invalid_webhook", str(error)) from None
        except ProviderUnknown:
            raise Problem(
                "provider_unavailable", "The event cannot be verified at the moment: resend it later"
            ) from None
        for event in webhook.events:
            if not (event.news is News.ANSWER and now_ms() - event.created_ms < _ECHO_AGE_MAX_MS):
                try:
                    await self._inbox.receive(provider, event)
                except kvstore.Again:
                    raise Problem("contended", "Too many concurrent updates to the order: resend the event") from None
        if webhook.body:
            return web.Response(status=webhook.status, body=webhook.body, content_type="text/plain")
        return web.Response(status=webhook.status)
