"""Checks the totals, payouts, line allocation and tax of grants, independently of the order service's arithmetic."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from services.admin.audit.findings import Difference
from services.admin.audit.orders.money import counts_as_refunded
from services.admin.audit.orders.order_case import ORDER_CHECKS, OrderRecords, cancelled_amount
from services.orders.records.orders import EventRecord, Grant


def _active_grants(case: OrderRecords) -> list[Grant]:
    return [grant for grant in case.grants if grant.state != "withdrawn"]


def _outstanding(grant: Grant) -> int:
    return grant.amount - grant.paid_out - grant.set_off


def _events_without_retries(case: OrderRecords) -> Iterator[EventRecord]:
    """Yield the order's events, skipping re-approvals of a grant after a failed refund."""
    approved: set[int] = set()
    for event in case.events:
        if event.type == "grant.approved":
            if (number := event.data.get("number", 0)) in approved:
                continue
            approved.add(number)
        yield event


@ORDER_CHECKS("grant_balance")
def grant_balance(case: OrderRecords) -> Iterator[Difference]:
    """An order's grants do not exceed what the customer paid, and equal the sum of the amounts paid out, offset and
    outstanding."""
    order = case.order
    grants = _active_grants(case)
    granted = sum(grant.amount for grant in grants)
    if granted > order.captured:
        yield Difference(case.key, f"at most {order.captured} granted", granted)
    paid_out = sum(refund.amount for refund in case.refunds if counts_as_refunded(refund) and refund.origin == "shop")
    offset = sum(grant.set_off for grant in grants)
    if granted != paid_out + offset + order.outstanding:
        actual = f"{paid_out} paid out, {offset} offset, {order.outstanding} owed"
        yield Difference(case.key, f"a sum of {granted}", actual)


@ORDER_CHECKS("grant_payouts")
def grant_payouts(case: OrderRecords) -> Iterator[Difference]:
    """Every refund issued by the shop pays a grant. A grant's paid-out amount is the sum of its refunds, excluding
    failed ones. No grant is overpaid, and a withdrawn grant is not paid at all."""
    paid: Counter[int] = Counter()
    numbers = {grant.number for grant in case.grants}
    for refund in case.refunds:
        if refund.grant not in (numbers if refund.origin == "shop" else {0}):
            yield Difference(
                case.child_key("refund", refund.number),
                "a grant for a refund issued by the shop, and none otherwise",
                refund.grant,
            )
        paid[refund.grant] += refund.amount * counts_as_refunded(refund)
    for grant in case.grants:
        limit = 0 if grant.state == "withdrawn" else grant.amount
        if grant.paid_out != paid[grant.number] or not 0 <= grant.set_off <= limit - grant.paid_out:
            expected = f"{paid[grant.number]} paid out, and at most {limit} settled"
            actual = f"{grant.paid_out} paid out, {grant.set_off} offset"
            yield Difference(case.child_key("grant", grant.number), expected, actual)


@ORDER_CHECKS("grant_set_off")
def grant_set_off(case: OrderRecords) -> Iterator[Difference]:
    """Lost disputes and refunds issued in the provider's dashboard are offset against outstanding grants. Dashboard
    refunds are offset first. If they exceed the grants, provisional grants cover the difference."""
    dashboard_refunds = sum(
        refund.amount for refund in case.refunds if counts_as_refunded(refund) and refund.origin != "shop"
    )
    grants = [grant for grant in _active_grants(case) if grant.origin != "provider"]
    expected = min(dashboard_refunds + case.order.disputes.lost, sum(grant.amount - grant.paid_out for grant in grants))
    if (actual := sum(grant.set_off for grant in grants)) != expected:
        yield Difference(case.key, f"{expected} offset", actual)
    remainder = max(0, dashboard_refunds - expected)
    if (actual := sum(grant.amount for grant in _active_grants(case) if grant.origin == "provider")) != remainder:
        yield Difference(case.key, f"provisional grants for {remainder}", actual)


@ORDER_CHECKS("forgotten_grant")
def grant_state(case: OrderRecords) -> Iterator[Difference]:
    """A grant is settled if and only if the customer has received the full amount. Otherwise it has a pending refund,
    is waiting for an open dispute, or is open and flagged for staff to pay."""
    grants_being_paid = {refund.grant for refund in case.refunds if refund.state == "pending"}
    is_flagged = not {"refund_failed", "refund_by_hand"}.isdisjoint(case.order.needs_attention.split())
    for grant in _active_grants(case):
        key, outstanding = case.child_key("grant", grant.number), _outstanding(grant)
        expected = ["approved" if grant.number in grants_being_paid else "settled"]
        if outstanding:
            expected = ["open", "approved"] if case.order.disputes.open else ["open"]
        if grant.state not in expected:
            yield Difference(key, f"{' or '.join(expected)}, with {outstanding} outstanding", grant.state)
        elif grant.state == "open" and not is_flagged:
            yield Difference(key, "an order flagged for attention", case.order.needs_attention or "none")


@ORDER_CHECKS("grant_missing")
def grant_missing(case: OrderRecords) -> Iterator[Difference]:
    """Grants, including withdrawn ones, cover the whole captured amount of a cancelled or expired order. A return and
    its grant refer to each other."""
    order = case.order
    grants = [grant for grant in case.grants if grant.origin != "provider"]
    granted = sum(grant.amount for grant in grants)
    if order.state in ("cancelled", "expired") and granted < order.captured:
        yield Difference(case.key, f"{order.captured} granted", granted)
    return_by_grant = {grant.number: grant.return_number for grant in grants}
    for return_ in case.returns:
        if return_.grant_number and return_by_grant.get(return_.grant_number) != return_.number:
            yield Difference(
                case.child_key("return", return_.number), "a grant for this return", f"grant {return_.grant_number}"
            )


@ORDER_CHECKS("grant_too_small")
def grant_too_small(case: OrderRecords) -> Iterator[Difference]:
    """Grants cover the price of cancelled and returned goods, plus shipping if the customer keeps nothing, unless no
    money is left, staff applied a deduction, or the order is flagged for attention."""
    order = case.order
    grants = [grant for grant in _active_grants(case) if grant.origin != "provider"]
    if sum(grant.amount for grant in grants) >= order.captured or "refund_incomplete" in order.attention_codes:
        return
    granted = Counter[str]()
    covered = Counter[str]()
    has_ended = order.state in ("cancelled", "expired")
    for grant in grants:
        granted.update(amounts := {line.sku: line.amount for line in grant.lines})
        covered.update({} if grant.origin == "staff" else amounts)
    for line in order.lines:
        units = line.quantity if has_ended else line.cancelled + line.returned
        due = line.total * units // (line.quantity or 1) - line.uncharged - line.deducted
        if covered[line.sku] < due and granted[line.sku] < line.total - line.uncharged:
            yield Difference(case.key, f"at least {due} granted for {line.sku}", covered[line.sku])
    if has_ended or all(line.cancelled + line.returned == line.quantity for line in order.lines):
        due = sum(part.gross for part in order.quote.shipping) - order.shipping_deducted
        due -= order.quote.shipping_surcharge if order.withdrawals else 0
        if (shipping := sum(part.gross for grant in grants for part in grant.shipping)) < due:
            yield Difference(case.key, f"at least {due} granted for shipping", shipping)


@ORDER_CHECKS("grant_split")
def grant_split(case: OrderRecords) -> Iterator[Difference]:
    """A grant's tax breakdown adds up to its amount, and its line and shipping amounts do not exceed it."""
    for grant in case.grants:
        key = case.child_key("grant", grant.number)
        is_valid = all(min(part.net, part.tax) >= 0 and part.net + part.tax == part.gross for part in grant.by_rate)
        if not is_valid or sum(part.gross for part in grant.by_rate) != grant.amount:
            yield Difference(key, f"net and tax that add up to {grant.amount}", str(grant.by_rate))
        itemised = sum(line.amount for line in grant.lines) + sum(part.gross for part in grant.shipping)
        if itemised > grant.amount:
            yield Difference(key, f"at most {grant.amount} for lines and shipping", itemised)


@ORDER_CHECKS("grant_tax")
def grant_tax(case: OrderRecords) -> Iterator[Difference]:
    """At each tax rate, an order's grants do not exceed the quoted net amount and tax. A full refund therefore returns
    exactly the tax that was charged."""
    remaining: Counter[tuple[str, int]] = Counter()
    for part in case.order.quote.by_rate:
        remaining.update({("net", part.rate): part.net, ("tax", part.rate): part.tax})
    for grant in _active_grants(case):
        for part in grant.by_rate:
            remaining.subtract({("net", part.rate): part.net, ("tax", part.rate): part.tax})
    for (component, rate), balance in remaining.items():
        if balance < 0:
            yield Difference(case.key, f"at most the {component} paid at rate {rate}", f"{-balance} more")


@ORDER_CHECKS("grant_goods")
def grant_goods(case: OrderRecords) -> Iterator[Difference]:
    """Grants for a line or for shipping do not exceed what was paid for it. Only cancelled units may be uncharged."""
    order = case.order
    grants = _active_grants(case)
    remaining = Counter({line.sku: line.total - line.uncharged for line in order.lines})
    for grant in grants:
        for grant_line in grant.lines:
            remaining[grant_line.sku] -= grant_line.amount
    for sku, balance in remaining.items():
        if balance < 0:
            yield Difference(case.key, f"at most the price of {sku} granted", f"{-balance} more")
    shipping = sum(part.gross for grant in grants for part in grant.shipping)
    if shipping > (paid := sum(part.gross for part in order.quote.shipping)):
        yield Difference(case.key, f"at most {paid} granted for shipping", shipping)
    for line in order.lines:
        if not 0 <= line.uncharged <= min(cancelled_amount(line), order.total - order.captured):
            yield Difference(
                case.key, f"an uncharged amount no greater than the cancelled value of {line.sku}", line.uncharged
            )


@ORDER_CHECKS("refunded_shipped")
def shipped_after_refund(case: OrderRecords) -> Iterator[Difference]:
    """A line is never shipped after being fully refunded."""
    grants = {grant.number: grant for grant in _active_grants(case) if not grant.is_migrated}
    shipments = {shipment.number: shipment for shipment in case.shipments}
    remaining = {line.sku: line.total for line in case.order.lines}
    refunded_skus: set[str] = set()
    for event in _events_without_retries(case):
        number = event.data.get("number", 0)
        if event.type == "grant.approved" and number in grants:
            for line in grants[number].lines:
                remaining[line.sku] = remaining.get(line.sku, 0) - line.amount
                if line.amount and remaining[line.sku] <= 0:
                    refunded_skus.add(line.sku)
        elif event.type == "shipment.shipped" and number in shipments:
            for sku in sorted(refunded_skus.intersection(line.sku for line in shipments[number].lines)):
                yield Difference(case.child_key("shipment", number), f"no shipment of refunded {sku}", "a shipment")


@ORDER_CHECKS("refunded_missed")
def refunded_lost_units(case: OrderRecords) -> Iterator[Difference]:
    """Until a line's lost units are reshipped or cancelled, staff may refund its units only by refunding the whole
    order. This prevents a lost unit from being refunded twice."""
    grants = {grant.number: grant for grant in case.grants if grant.origin != "provider"}
    shipments = {shipment.number: shipment for shipment in case.shipments}
    missing: Counter[str] = Counter()  # Counter subtraction clamps at 0
    lost_shipments: set[int] = set()
    granted = 0
    for event in _events_without_retries(case):
        number = event.data.get("number", 0)
        if event.type in ("order.lines_lost", "order.lines_cancelled"):
            quantities = Counter({line["sku"]: line["quantity"] for line in event.data.get("lines", ())})
            missing = missing + quantities if event.type == "order.lines_lost" else missing - quantities
        elif event.type.startswith("shipment.") and (shipment := shipments.get(number)):
            goods = Counter({line.sku: line.quantity for line in shipment.goods})
            if event.type == "shipment.shipped":
                missing -= Counter({line.sku: line.quantity for line in shipment.lines})
            elif event.type == "shipment.delivered":
                missing -= goods if number in lost_shipments else Counter()
            elif number not in lost_shipments:
                lost_shipments.add(number)
                missing += goods
        elif event.type == "grant.approved" and (grant := grants.get(number)) and not grant.is_migrated:
            granted += grant.amount
            if granted < case.order.captured and not grant.return_number:
                for line in grant.lines:
                    if line.quantity and not line.is_cancelled and missing[line.sku]:
                        expected = f"no refund of {line.sku} while {missing[line.sku]} units are missing"
                        yield Difference(case.child_key("grant", number), expected, line.quantity)
