"""Counts how often each scenario occurred, to show what a run actually tested.

Most counts come from the store's final state, so they include only what the shop recorded.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import Final

import kvstore
from demo.shoppers.staff import COUPON_SCARCE, COUPON_TWICE
from services.admin.audit.orders.orders import ORDERS
from services.contracts.invoices import DocumentKind
from services.contracts.orders import CaptureMode, is_guest
from services.contracts.prices import PriceMode
from services.contracts.states import ABORTED_ORDER_STATES, OrderState, RefundState
from services.orders.records.invoices import SUMMARIES, decode_summary
from services.orders.records.orders import PAYMENTS, decode_grant, decode_order, decode_payment, decode_refund
from tests.campaigns.chaos_shop.late_events import REFUNDS

# Shorter campaigns are allowed to miss some scenarios.
FULL_COVERAGE_MINUTES: Final = 5.0
_PAID_OUT_STATES: Final = (RefundState.SUCCEEDED, RefundState.SETTLED_OUTSIDE)
_OUTCOMES: Final = {
    "a coupon reaches its total limit": f"(used up: {COUPON_SCARCE})",
    "a coupon reaches its per-customer limit": f"(used up: {COUPON_TWICE})",
    "staff change the tax and shipping tables": "(tables changed)",
    "the total changes between quote and order": "total_changed",
    "a transfer arrives after its order was cancelled": "transferred_too_late",
    "staff accept a late transfer": "(late transfers accepted)",
    "staff release a hold": "(holds released)",
}

# Provider names as stored in payment records.
_PROVIDERS = ("sandbox", "sandbox_page", "sandbox_qr", "bank_transfer", "cash_on_delivery", "store_credit", "stripe")


async def count_release_outcomes(store: kvstore.Client, problems: Mapping[str, int]) -> dict[str, int]:
    """Count the outcomes that exercise a limited release's counters. `problems` counts error responses by code."""
    orders = [decode_order(record.value) async for record in store.scan(prefix=ORDERS)]
    states = Counter(order.state for order in orders if order.limited_release)
    return {
        "cancelled": states[OrderState.CANCELLED],
        "expired": states[OrderState.EXPIRED],
        "over the limit": problems.get("release_limit", 0),
    }


async def count_scenarios(store: kvstore.Client, outcomes: Mapping[str, int]) -> dict[str, int]:
    orders = [decode_order(record.value) async for record in store.scan(prefix=ORDERS)]
    payments = [decode_payment(record.value) async for record in store.scan(prefix=PAYMENTS)]
    refunds = [decode_refund(record.value) async for record in store.scan(prefix=REFUNDS)]
    grants = [decode_grant(record.value) async for record in store.scan(prefix=b"orders/grant/")]
    documents = Counter([decode_summary(record.value).kind async for record in store.scan(prefix=SUMMARIES)])
    providers = {(payment.order_id, payment.attempt): payment.provider for payment in payments}
    sales = [order for order in orders if order.captured]
    release_sales = [order for order in sales if order.limited_release]
    captured_payments = [payment for payment in payments if payment.captured]
    paid_refunds = [refund for refund in refunds if refund.state in _PAID_OUT_STATES]
    refunds_by_provider = Counter(
        providers[refund.order_id, refund.attempt] for refund in paid_refunds if not refund.to_credit
    )
    # A refund only gets a provider id once it has succeeded.
    late_failures = Counter(
        providers[refund.order_id, refund.attempt]
        for refund in refunds
        if refund.provider_id and refund.state is not RefundState.SUCCEEDED
    )
    return {
        **{f"paid with {name}": sum(payment.provider == name for payment in captured_payments) for name in _PROVIDERS},
        "Stripe captures later": sum(
            payment.provider == "stripe" and payment.capture is CaptureMode.MANUAL for payment in captured_payments
        ),
        "a sale to a guest": sum(is_guest(order.user_id) for order in sales),
        "a sale with tax": sum(any(line.tax for line in order.lines) for order in sales),
        "a sale with shipping costs": sum(bool(order.quote.shipping) for order in sales),
        **{f"a sale at {mode} prices": sum(order.quote.prices is mode for order in sales) for mode in PriceMode},
        "a sale with a coupon": sum(bool(order.quote.coupon) for order in sales),
        "a transfer with a limited coupon": sum(
            bool(order.coupon_max) and providers.get((order.id, 1)) == "bank_transfer" for order in orders
        ),
        "a coupon is released": sum(
            bool(order.quote.coupon) and order.state in (OrderState.EXPIRED, OrderState.CANCELLED) for order in orders
        ),
        **{kind: outcomes.get(outcome, 0) for kind, outcome in _OUTCOMES.items()},
        "money arrives after its order has expired": sum(order.state is OrderState.EXPIRED for order in sales),
        "a sale of a limited release": sum(order.state not in ABORTED_ORDER_STATES for order in release_sales),
        "money for a limited release arrives late": sum(order.state is OrderState.EXPIRED for order in release_sales),
        "a refund of items": sum(bool(grant.lines) for grant in grants),
        "a refund of shipping": sum(bool(grant.shipping) for grant in grants),
        "a goodwill refund": sum(grant.is_goodwill for grant in grants),
        "a refund to store credit": sum(refund.to_credit for refund in paid_refunds),
        "a failed refund is retried": sum(
            count > 1
            for count in Counter((refund.order_id, refund.grant) for refund in refunds if refund.grant).values()
        ),
        "a Stripe refund": refunds_by_provider["stripe"],
        "a transfer or cash refund": refunds_by_provider["bank_transfer"] + refunds_by_provider["cash_on_delivery"],
        "a sandbox refund succeeds and later fails": late_failures.total() - late_failures["stripe"],
        "a Stripe refund succeeds and later fails": late_failures["stripe"],
        "a dispute is opened": sum(bool(order.disputes.taken or order.disputes.won) for order in orders),
        "a dispute is won": sum(bool(order.disputes.won) for order in orders),
        "a dispute is lost": sum(bool(order.disputes.lost) for order in orders),
        "an invoice": documents[DocumentKind.INVOICE],
        "a credit note": documents[DocumentKind.CREDIT_NOTE],
        "a correction of a credit note": documents[DocumentKind.CORRECTION],
    }
