"""Checks the totals, payouts, line allocation and tax of grants, independently of the order service's arithmetic."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from services.admin.audit.findings import Difference
from services.admin.audit.orders.money import counts
from services.admin.audit.orders.order_case import ORDER_CHECKS, Case, cancelled_worth
from services.orders.records.orders import EventRecord, Grant


def _valid(case: Case) -> list[Grant]:
    return [one for one in case.grants if one.state != "withdrawn"]


def _rest(grant: Grant) -> int:
    return grant.amount - grant.paid_out - grant.set_off


def _without_retries(case: Case) -> Iterator[EventRecord]:
    """Yield the order's events, skipping re-approvals of a grant after a failed refund."""
    approved: set[int] = set()
    for event in case.events:
        if event.type == "grant.approved":
            if (number := event.data.get("number", 0)) in approved:
                continue
            approved.add(number)
        yield event


@ORDER_CHECKS("grant_balance")
def grant_balance(case: Case) -> Iterator[Difference]:
    """An order's grants do not exceed what the customer paid, and equal the sum of the amounts paid out, offset and
    outstanding."""
    order, grants = case.order, _valid(case)
    granted = sum(one.amount for one in grants)
    if granted > order.captured:
        yield Difference(case.key, f"at most {order.captured} granted", granted)
    paid_out = sum(one.amount for one in case.refunds if counts(one) and one.origin == "shop")
    set_off = sum(one.set_off for one in grants)
    if granted != paid_out + set_off + order.outstanding:
        found = f"{paid_out} paid out, {set_off} offset, {order.outstanding} owed"
        yield Difference(case.key, f"a sum of {granted}", found)


@ORDER_CHECKS("grant_payouts")
def grant_payouts(case: Case) -> Iterator[Difference]:
    """Every refund issued by the shop pays a grant. A grant's paid-out amount is the sum of its refunds, excluding
    failed ones. No grant is overpaid, and a withdrawn grant is not paid at all."""
    paid: Counter[int] = Counter()
    numbers = {one.number for one in case.grants}
    for refund in case.refunds:
        if refund.grant not in (numbers if refund.origin == "shop" else {0}):
            yield Difference(
                case.part("refund", refund.number), "a grant if and only if the shop issued it", refund.grant
            )
        paid[refund.grant] += refund.amount * counts(refund)
    for grant in case.grants:
        most = 0 if grant.state == "withdrawn" else grant.amount
        if grant.paid_out != paid[grant.number] or not 0 <= grant.set_off <= most - grant.paid_out:
            expected = f"{paid[grant.number]} paid out, and at most {most} settled"
            found = f"{grant.paid_out} paid out, {grant.set_off} offset"
            yield Difference(case.part("grant", grant.number), expected, found)


@ORDER_CHECKS("grant_set_off")
def grant_set_off(case: Case) -> Iterator[Difference]:
    """Lost disputes and refunds issued in the provider's dashboard are offset against outstanding grants. Dashboard
    refunds are offset first, and any excess of them is covered by provisional grants."""
    dashboard = sum(one.amount for one in case.refunds if counts(one) and one.origin != "shop")
    grants = [one for one in _valid(case) if one.origin != "provider"]
    expected = min(dashboard + case.order.disputes.lost, sum(one.amount - one.paid_out for one in grants))
    if (found := sum(one.set_off for one in grants)) != expected:
        yield Difference(case.key, f"{expected} offset", found)
    remainder = max(0, dashboard - expected)
    if (found := sum(one.amount for one in _valid(case) if one.origin == "provider")) != remainder:
        yield Difference(case.key, f"provisional grants for {remainder}", found)


@ORDER_CHECKS("forgotten_grant")
def forgotten_grant(case: Case) -> Iterator[Difference]:
    """A grant is settled if and only if the customer has received the full amount. Otherwise it has a pending refund,
    is waiting for an open dispute, or is open and flagged for staff to pay."""
    paying = {one.grant for one in case.refunds if one.state == "pending"}
    is_told = not {"refund_failed", "refund_by_hand"}.isdisjoint(case.order.needs_attention.split())
    for grant in _valid(case):
        key, rest = case.part("grant", grant.number), _rest(grant)
        expected = ["approved" if grant.number in paying else "settled"]
        if rest:
            expected = ["open", "approved"] if case.order.disputes.open else ["open"]
        if grant.state not in expected:
            yield Difference(key, f"{' or '.join(expected)}, with {rest} outstanding", grant.state)
        elif grant.state == "open" and not is_told:
            yield Difference(key, "an order flagged for attention", case.order.needs_attention or "none")


@ORDER_CHECKS("grant_missing")
def grant_missing(case: Case) -> Iterator[Difference]:
    """Grants, including withdrawn ones, cover the whole captured amount of a cancelled or expired order. A return and
    its grant refer to each other."""
    order, ever = case.order, [one for one in case.grants if one.origin != "provider"]
    granted = sum(one.amount for one in ever)
    if order.state in ("cancelled", "expired") and granted < order.captured:
        yield Difference(case.key, f"{order.captured} granted", granted)
    returns = {one.number: one.return_number for one in ever}
    for one in case.returns:
        if one.grant_number and returns.get(one.grant_number) != one.number:
            yield Difference(case.part("return", one.number), "a grant for this return", f"grant {one.grant_number}")


@ORDER_CHECKS("grant_too_small")
def grant_too_small(case: Case) -> Iterator[Difference]:
    """Grants cover the price of cancelled and returned goods, plus shipping if the customer keeps nothing, unless no
    money is left, staff applied a deduction, or the order is flagged for attention."""
    order, grants = case.order, [grant for grant in _valid(case) if grant.origin != "provider"]
    if sum(grant.amount for grant in grants) >= order.captured or "refund_incomplete" in order.attention_codes:
        return
    named, covered, has_ended = Counter[str](), Counter[str](), order.state in ("cancelled", "expired")
    for grant in grants:
        named.update(amounts := {line.sku: line.amount for line in grant.lines})
        covered.update({} if grant.origin == "staff" else amounts)
    for line in order.lines:
        units = line.quantity if has_ended else line.cancelled + line.returned
        due = line.total * units // (line.quantity or 1) - line.uncharged - line.deducted
        if covered[line.sku] < due and named[line.sku] < line.total - line.uncharged:
            yield Difference(case.key, f"at least {due} granted for {line.sku}", covered[line.sku])
    if has_ended or all(line.cancelled + line.returned == line.quantity for line in order.lines):
        due = sum(part.gross for part in order.quote.shipping) - order.shipping_deducted
        due -= order.quote.shipping_surcharge if order.withdrawals else 0
        if (shipping := sum(part.gross for grant in grants for part in grant.shipping)) < due:
            yield Difference(case.key, f"at least {due} granted for shipping", shipping)


@ORDER_CHECKS("grant_split")
def grant_split(case: Case) -> Iterator[Difference]:
    """A grant's tax breakdown adds up to its amount, and its line and shipping amounts do not exceed it."""
    for grant in case.grants:
        key = case.part("grant", grant.number)
        is_sound = all(min(one.net, one.tax) >= 0 and one.net + one.tax == one.gross for one in grant.by_rate)
        if not is_sound or sum(one.gross for one in grant.by_rate) != grant.amount:
            yield Difference(key, f"net and tax that add up to {grant.amount}", str(grant.by_rate))
        named = sum(line.amount for line in grant.lines) + sum(one.gross for one in grant.shipping)
        if named > grant.amount:
            yield Difference(key, f"at most {grant.amount} for lines and shipping", named)


@ORDER_CHECKS("grant_tax")
def grant_tax(case: Case) -> Iterator[Difference]:
    """At each tax rate, an order's grants do not exceed the quoted net amount and tax. A full refund therefore returns
    exactly the tax that was charged."""
    left: Counter[tuple[str, int]] = Counter()
    for one in case.order.quote.by_rate:
        left.update({("net", one.rate): one.net, ("tax", one.rate): one.tax})
    for grant in _valid(case):
        for one in grant.by_rate:
            left.subtract({("net", one.rate): one.net, ("tax", one.rate): one.tax})
    for (what, rate), rest in left.items():
        if rest < 0:
            yield Difference(case.key, f"at most the {what} paid at rate {rate}", f"{-rest} more")


@ORDER_CHECKS("grant_goods")
def grant_goods(case: Case) -> Iterator[Difference]:
    """Grants for a line or for shipping do not exceed what was paid for it. Only cancelled units may be uncharged."""
    order, grants = case.order, _valid(case)
    left = Counter({line.sku: line.total - line.uncharged for line in order.lines})
    for grant in grants:
        for one in grant.lines:
            left[one.sku] -= one.amount
    for sku, rest in left.items():
        if rest < 0:
            yield Difference(case.key, f"at most the price of {sku} granted", f"{-rest} more")
    shipping = sum(one.gross for grant in grants for one in grant.shipping)
    if shipping > (paid := sum(one.gross for one in order.quote.shipping)):
        yield Difference(case.key, f"at most {paid} granted for shipping", shipping)
    for line in order.lines:
        if not 0 <= line.uncharged <= min(cancelled_worth(line), order.total - order.captured):
            yield Difference(case.key, f"only cancelled units of {line.sku} uncharged", line.uncharged)


@ORDER_CHECKS("refunded_shipped")
def refunded_shipped(case: Case) -> Iterator[Difference]:
    """A line is never shipped after being fully refunded."""
    grants = {one.number: one for one in _valid(case) if not one.is_migrated}
    shipments = {one.number: one for one in case.shipments}
    left = {line.sku: line.total for line in case.order.lines}
    refunded: set[str] = set()
    for event in _without_retries(case):
        number = event.data.get("number", 0)
        if event.type == "grant.approved" and number in grants:
            for one in grants[number].lines:
                left[one.sku] = left.get(one.sku, 0) - one.amount
                if one.amount and left[one.sku] <= 0:
                    refunded.add(one.sku)
        elif event.type == "shipment.shipped" and number in shipments:
            for sku in sorted(refunded.intersection(one.sku for one in shipments[number].lines)):
                yield Difference(case.part("shipment", number), f"no shipment of refunded {sku}", "a shipment")


@ORDER_CHECKS("refunded_missed")
def refunded_missed(case: Case) -> Iterator[Difference]:
    """Until a line's lost units are reshipped or cancelled, staff may refund its units only by refunding the whole
    order. This prevents a lost unit from being refunded twice."""
    grants = {one.number: one for one in case.grants if one.origin != "provider"}
    shipments = {one.number: one for one in case.shipments}
    missed: Counter[str] = Counter()  # Counter subtraction clamps at 0
    lost: set[int] = set()
    given = 0
    for event in _without_retries(case):
        number = event.data.get("number", 0)
        if event.type in ("order.lines_lost", "order.lines_cancelled"):
            named = Counter({one["sku"]: one["quantity"] for one in event.data.get("lines", ())})
            missed = missed + named if event.type == "order.lines_lost" else missed - named
        elif event.type.startswith("shipment.") and (parcel := shipments.get(number)):
            goods = Counter({one.sku: one.quantity for one in parcel.goods})
            if event.type == "shipment.shipped":
                missed -= Counter({one.sku: one.quantity for one in parcel.lines})
            elif event.type == "shipment.delivered":
                missed -= goods if number in lost else Counter()
            elif number not in lost:
                lost.add(number)
                missed += goods
        elif event.type == "grant.approved" and (grant := grants.get(number)) and not grant.is_migrated:
            given += grant.amount
            if given < case.order.captured and not grant.return_number:
                for line in grant.lines:
                    if line.quantity and not line.is_cancelled and missed[line.sku]:
                        expected = f"no refund of {line.sku} while {missed[line.sku]} units are missing"
                        yield Difference(case.part("grant", number), expected, line.quantity)
