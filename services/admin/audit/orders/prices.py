"""Checks order totals and coupon usage.

An order stores the inputs of its price calculation (unit prices, tax rates, discount and shipping cost), from which all
other figures are recalculated here. The rates themselves cannot be checked, because old price tables are not kept.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from itertools import dropwhile
from typing import Final

import msgspec

from services.admin.audit.findings import Difference, declare
from services.admin.audit.orders.order_case import ORDER_CHECKS, OrderRecords
from services.admin.audit.view import RECORD_KEY, View
from services.orders.records.prices import decode_coupon, decode_tables

COUPONS: Final = b"orders/prices/coupon/"
USES: Final = b"orders/coupon-uses/"
COUPON_USES: Final = declare(
    "coupon_uses",
    """Every coupon on an order exists. Its total and per-customer usage counts match the orders that use it, excluding
    those that ended unpaid or were cancelled by the shop, and unreserved orders from 3.6.0 not yet counted.""",
)
COUPON_LIMIT: Final = declare(
    "coupon_limit",
    """The orders that use a coupon are within its current limit, and none exceeded the total or per-customer limit in
    effect when it claimed the coupon. Orders from before 4.0.0 are exempt.""",
)
_RATE_SCALE: Final = 100_000  # 100 %, as a tax rate


def _apportion(amount: int, weights: Sequence[int]) -> list[int]:
    """Split `amount` in proportion to `weights`, using the largest remainder method."""
    quotas = [divmod(amount * weight, sum(weights) or 1) for weight in weights]
    ranked = sorted((-remainder, index) for index, (_, remainder) in enumerate(quotas))
    rounded_up = {index for _, index in ranked[: amount - sum(floor for floor, _ in quotas)]}
    return [floor + (index in rounded_up) for index, (floor, _) in enumerate(quotas)]


@ORDER_CHECKS("order_total")
def order_total(case: OrderRecords) -> Iterator[Difference]:
    """An order has exactly one line per product. Its discounts, taxes, shipping costs and totals follow from its unit
    prices and tax rates, as specified in `kvstore docs shop/prices`."""
    quote = case.order.quote
    lines = case.order.lines
    skus = [line.sku for line in lines]
    if not skus or len(skus) != len(set(skus)):
        yield Difference(case.key, "one line for each product", skus)
    subtotals = [line.quantity * line.unit_price for line in lines]
    has_invalid_line = any(
        line.quantity < 1 or line.unit_price < 0 or not 0 <= line.rate <= _RATE_SCALE for line in lines
    )
    discount_max = sum(subtotals) if quote.coupon else 0
    if has_invalid_line or quote.shipping_price < 0 or not 0 <= quote.discount <= discount_max:
        yield Difference(case.key, "no negative figures, and no discount without a coupon or above the subtotal", quote)
        return
    yield from _recalculate_totals(case, subtotals)


def _recalculate_totals(case: OrderRecords, subtotals: list[int]) -> Iterator[Difference]:
    order = case.order
    quote = case.order.quote
    lines = case.order.lines
    discounts = _apportion(quote.discount, subtotals)
    discounted = [amount - discount for amount, discount in zip(subtotals, discounts, strict=True)]
    rates = [0] if quote.is_export else sorted({line.rate for line in lines}, reverse=True)
    groups = [[index for index, line in enumerate(lines) if line.rate == rate] for rate in rates]
    # Weight the shippable lines by discounted price, falling back to list price and then quantity if all are 0.
    bases = (
        [amount * line.needs_shipping for amount, line in zip(amounts, lines, strict=True)]
        for amounts in (discounted, subtotals, [line.quantity for line in lines])
    )
    basis = next(filter(any, bases), [0] * len(lines))
    if quote.shipping_price and not any(basis):
        yield Difference(case.key, "no shipping costs, because no line needs shipping", quote.shipping_price)
        return
    shares = _apportion(quote.shipping_price, [sum(basis[index] for index in group) for group in groups])
    is_gross = quote.prices == "gross"

    def breakdown(rate: int, amount: int, tax: int) -> tuple[int, int, int, int]:
        net = amount - tax if is_gross else amount
        return rate, net, tax, net + tax

    shipping = []
    by_rate = []
    for rate, group, share in zip(rates, groups, shares, strict=True):
        amounts, divisor = [*(discounted[index] for index in group), share], _RATE_SCALE + rate * is_gross
        quotient, remainder = divmod(sum(amounts) * rate, divisor)
        *taxes, shipping_tax = _apportion(quotient + (2 * remainder >= divisor), amounts)
        for index, tax in zip(group, taxes, strict=True):
            line, expected = lines[index], (discounts[index], tax, breakdown(rate, discounted[index], tax)[-1])
            if (actual := (line.discount, line.tax, line.total)) != expected:
                yield Difference(case.key, f"discount, tax and total {expected} for {line.sku}", actual)
        shipping += [breakdown(rate, share, shipping_tax)] if share else []
        by_rate.append(breakdown(rate, sum(amounts), sum(taxes) + shipping_tax))
    for name, calculated, stored in (
        ("subtotal", sum(subtotals), quote.subtotal),
        ("shipping", shipping, [*map(msgspec.structs.astuple, quote.shipping)]),
        ("by_rate", by_rate, [*map(msgspec.structs.astuple, quote.by_rate)]),
        ("tax", sum(tax for _, _, tax, _ in by_rate), quote.tax),
        ("total", sum(gross for *_, gross in by_rate), order.total),
    ):
        if calculated != stored:
            yield Difference(case.key, f"{name} {calculated}", stored)


class CouponUses:
    """Coupon usage derived from the orders, keyed by `CODE` and `CODE/user`.

    A coupon's limits may change between orders, so `claims` counts the orders by the limit that applied to each, which
    is 0 if there was none. It omits orders from before 4.0.0.
    """

    def __init__(self) -> None:
        self.counts: Counter[str] = Counter()
        self.claims: defaultdict[str, Counter[int]] = defaultdict(Counter)

    def add(self, case: OrderRecords) -> None:
        order = case.order
        code = order.quote.coupon
        if not code:
            return
        is_released = order.state == "expired" or (order.state == "cancelled" and not _keeps_coupon(case))
        if is_released or (order.is_unreserved and order.coupon_claim is None):
            self.counts[code] += 0  # the coupon must still exist
            return
        limits = {code: order.coupon_max}
        if order.coupon_limit:
            limits[f"{code}/{order.user_id}"] = order.coupon_limit
        for name, limit in limits.items():
            self.counts[name] += 1
            if order.coupon_claim == "within_limits":
                self.claims[name][limit] += 1


def _check_claims(view: View, name: str, claims: Counter[int]) -> None:
    """Check that at most n orders claimed the coupon under a limit of n or less.

    The last of them to commit counted all the others, so this needs no timestamps, which concurrent orders would blur.
    """
    count = 0
    for limit in sorted(claims.keys() - {0}):
        count += claims[limit]
        if count > limit:
            view.findings.add(COUPON_LIMIT, USES + name.encode(), f"at most {limit} orders under that limit", count)


def _keeps_coupon(case: OrderRecords) -> bool:
    """Return whether the customer cancelled the order after paying. Payments after the cancellation do not count."""
    earlier_events = dropwhile(lambda event: event.type != "order.cancelled", reversed(case.events))
    was_paid = any(event.type in ("payment.captured", "payment.partially_captured") for event in earlier_events)
    return was_paid and not case.order.is_cancelled_by_shop


async def check_coupons(view: View, uses: CouponUses) -> int:
    """Check all coupons, and that the price tables can be decoded. Return the number of coupons."""
    if (tables := (await view.get([b"orders/prices/tables"]))[0]) is not None:
        view.decode(decode_tables, tables)
    missing_codes = {name for name in uses.counts if "/" not in name}
    coupon_count = 0
    async for record in view.scan(COUPONS):
        if (coupon := view.decode(decode_coupon, record)) is not None:
            if record.key != COUPONS + coupon.code.encode():
                view.findings.add(RECORD_KEY, record.key, coupon.code, record.key)
            if 0 < coupon.limit < (count := uses.claims.get(coupon.code, Counter()).total()):
                view.findings.add(COUPON_LIMIT, USES + coupon.code.encode(), f"at most {coupon.limit} orders", count)
            missing_codes.discard(coupon.code)
            coupon_count += 1
    for code in sorted(missing_codes):
        view.findings.add(COUPON_USES, COUPONS + code.encode(), "a coupon", "none")
    for name, claims in uses.claims.items():
        _check_claims(view, name, claims)
    unseen = dict(+uses.counts)
    async for record in view.scan(USES):
        expected = unseen.pop(record.key[len(USES) :].decode(errors="replace"), 0)
        if (actual := view.decode_int(record)) != expected:
            view.findings.add(COUPON_USES, record.key, expected, actual)
    for name, expected in unseen.items():
        view.findings.add(COUPON_USES, USES + name.encode(), expected, "no record")
    return coupon_count
