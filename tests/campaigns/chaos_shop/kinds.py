"""Counts the scenarios that a campaign covered, since it proves nothing about the others.

Most are counted from the store at the end, so they only count if the shop actually recorded them.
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
from services.contracts.states import OrderState, RefundState
from services.orders.records.invoices import SUMMARIES, decode_summary
from services.orders.records.orders import PAYMENTS, decode_grant, decode_order, decode_payment, decode_refund
from tests.campaigns.chaos_shop.late_money import REFUNDS

# Shorter campaigns are allowed to miss some scenarios.
ALL_FROM_MINUTES: Final = 5.0
_GIVEN: Final = (RefundState.SUCCEEDED, RefundState.SETTLED_OUTSIDE)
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


async def count_kinds(store: kvstore.Client, outcomes: Mapping[str, int]) -> dict[str, int]:
    """Count each scenario, including those that never occurred, from the orders store and the shoppers' outcomes."""
    orders = [decode_order(record.value) async for record in store.scan(prefix=ORDERS)]
    payments = [decode_payment(record.value) async for record in store.scan(prefix=PAYMENTS)]
    refunds = [decode_refund(record.value) async for record in store.scan(prefix=REFUNDS)]
    grants = [decode_grant(record.value) async for record in store.scan(prefix=b"orders/grant/")]
    documents = Counter([decode_summary(record.value).kind async for record in store.scan(prefix=SUMMARIES)])
    provider_of = {(one.order_id, one.attempt): one.provider for one in payments}
    sold, taken = [one for one in orders if one.captured], [one for one in payments if one.captured]
    given = [one for one in refunds if one.state in _GIVEN]
    given_at = Counter(provider_of[one.order_id, one.attempt] for one in given if not one.to_credit)
    # A refund only gets a provider id once it has succeeded.
    failed_later = Counter(
        provider_of[one.order_id, one.attempt] == "stripe"
        for one in refunds
        if one.provider_id and one.state is not RefundState.SUCCEEDED
    )
    return {
        **{f"paid with {name}": sum(one.provider == name for one in taken) for name in _PROVIDERS},
        "Stripe captures later": sum(one.provider == "stripe" and one.capture is CaptureMode.MANUAL for one in taken),
        "a sale to a guest": sum(is_guest(one.user_id) for one in sold),
        "a sale with tax": sum(any(line.tax for line in one.lines) for one in sold),
        "a sale with shipping costs": sum(bool(one.quote.shipping) for one in sold),
        **{f"a sale at {mode} prices": sum(one.quote.prices is mode for one in sold) for mode in PriceMode},
        "a sale with a coupon": sum(bool(one.quote.coupon) for one in sold),
        "a coupon is released": sum(
            bool(one.quote.coupon) and one.state in (OrderState.EXPIRED, OrderState.CANCELLED) for one in orders
        ),
        **{kind: outcomes.get(outcome, 0) for kind, outcome in _OUTCOMES.items()},
        "money arrives after its order has expired": sum(one.state is OrderState.EXPIRED for one in sold),
        "a refund of items": sum(bool(one.lines) for one in grants),
        "a refund of shipping": sum(bool(one.shipping) for one in grants),
        "a goodwill refund": sum(one.is_goodwill for one in grants),
        "a refund to store credit": sum(one.to_credit for one in given),
        "a failed refund is retried": sum(
            count > 1 for count in Counter((one.order_id, one.grant) for one in refunds if one.grant).values()
        ),
        "a Stripe refund": given_at["stripe"],
        "a refund of a transfer or of cash": given_at["bank_transfer"] + given_at["cash_on_delivery"],
        "a sandbox refund succeeds and later fails": failed_later[False],
        "a Stripe refund succeeds and later fails": failed_later[True],
        "a dispute is opened": sum(bool(one.disputes.taken or one.disputes.won) for one in orders),
        "a dispute is won": sum(bool(one.disputes.won) for one in orders),
        "a dispute is lost": sum(bool(one.disputes.lost) for one in orders),
        "an invoice": documents[DocumentKind.INVOICE],
        "a credit note": documents[DocumentKind.CREDIT_NOTE],
        "a correction of a credit note": documents[DocumentKind.CORRECTION],
    }
