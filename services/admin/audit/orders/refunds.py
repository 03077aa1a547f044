"""Checks of what refunds are for, and of their tax. The arithmetic is the auditor's own."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from services.admin.audit.findings import Difference
from services.admin.audit.orders.money import counts
from services.admin.audit.orders.order_case import ORDER_CHECKS, Case, cancelled_worth


@ORDER_CHECKS("refund_split")
def refund_split(case: Case) -> Iterator[Difference]:
    """The parts of a refund by tax rate add up to its amount. It names no more money than it gives."""
    for refund in case.refunds:
        key = case.part("refund", refund.number)
        is_sound = all(min(one.net, one.tax) >= 0 and one.net + one.tax == one.gross for one in refund.by_rate)
        if not is_sound or sum(one.gross for one in refund.by_rate) != refund.amount:
            yield Difference(key, f"net and tax that add up to {refund.amount}", str(refund.by_rate))
        named = sum(line.amount for line in refund.lines) + sum(one.gross for one in refund.shipping)
        if named > refund.amount:
            yield Difference(key, f"at most {refund.amount} for lines and shipping", named)


@ORDER_CHECKS("refund_tax")
def refund_tax(case: Case) -> Iterator[Difference]:
    """At each tax rate, the refunds of an order give back at most the net amount and the tax of its quote. So if all
    money went back, exactly the tax went back."""
    left: Counter[tuple[str, int]] = Counter()
    for one in case.order.quote.by_rate:
        left.update({("net", one.rate): one.net, ("tax", one.rate): one.tax})
    for refund in filter(counts, case.refunds):
        for one in refund.by_rate:
            left.subtract({("net", one.rate): one.net, ("tax", one.rate): one.tax})
    for (what, rate), rest in left.items():
        if rest < 0:
            yield Difference(case.key, f"at most the {what} that was paid at the rate {rate}", f"{-rest} more")


@ORDER_CHECKS("refund_goods")
def refund_goods(case: Case) -> Iterator[Difference]:
    """No line, and no shipping, is refunded beyond what was paid for it. Only cancelled units may stay uncharged."""
    order, refunds = case.order, list(filter(counts, case.refunds))
    left = Counter({line.sku: line.total - line.uncharged for line in order.lines})
    for refund in refunds:
        for one in refund.lines:
            left[one.sku] -= one.amount
    for sku, rest in left.items():
        if rest < 0:
            yield Difference(case.key, f"at most the price of {sku} refunded", f"{-rest} more")
    shipping = sum(one.gross for refund in refunds for one in refund.shipping)
    if shipping > (paid := sum(one.gross for one in order.quote.shipping)):
        yield Difference(case.key, f"at most {paid} refunded for shipping", shipping)
    for line in order.lines:
        if not 0 <= line.uncharged <= min(cancelled_worth(line), order.total - order.captured):
            yield Difference(case.key, f"only cancelled units of {line.sku} uncharged", line.uncharged)


@ORDER_CHECKS("refunded_shipped")
def refunded_shipped(case: Case) -> Iterator[Difference]:
    """A line is not shipped after its whole price was refunded."""
    made = [event for event in case.events if event.type in ("refund.pending", "shipment.shipped")]
    refunds = {one.number: one for one in case.refunds if one.state in ("pending", "succeeded")}
    shipments = {one.number: one for one in case.shipments}
    left = {line.sku: line.total for line in case.order.lines}
    refunded: set[str] = set()
    for event in made:
        number = event.data.get("number", 0)
        if event.type == "refund.pending" and number in refunds:
            for one in refunds[number].lines:
                left[one.sku] = left.get(one.sku, 0) - one.amount
                if one.amount and left[one.sku] <= 0:
                    refunded.add(one.sku)
        elif event.type == "shipment.shipped" and number in shipments:
            for sku in sorted(refunded.intersection(one.sku for one in shipments[number].lines)):
                yield Difference(case.part("shipment", number), f"no {sku}, whose price was refunded", "it is shipped")


@ORDER_CHECKS("refunded_missed")
def refunded_missed(case: Case) -> Iterator[Difference]:
    """While units that did not arrive are neither shipped again nor cancelled, staff refund no unit of their line,
    except with all the money that the shop has. Otherwise a lost unit could be refunded twice."""
    refunds = {one.number: one for one in case.refunds}
    shipments = {one.number: one for one in case.shipments}
    missed: Counter[str] = Counter()  # `-=` stops at 0
    lost: set[int] = set()
    given = 0
    for event in case.events:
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
        elif event.type == "order.dispute_opened":
            given += event.data.get("amount", 0)
        elif event.type == "order.dispute_won":
            given -= event.data.get("amount", 0)
        elif event.type.startswith("refund.") and (refund := refunds.pop(number, None)):
            given += refund.amount
            if given < case.order.captured and not refund.return_number:
                for line in refund.lines:
                    if line.quantity and not line.is_cancelled and missed[line.sku]:
                        expected = f"no unit of {line.sku}, of which {missed[line.sku]} did not arrive"
                        yield Difference(case.part("refund", number), expected, line.quantity)
