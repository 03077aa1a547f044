"""Allocates a refund to lines, shipping and tax rates. These functions are pure.

Example: a lamp costs 100 and a bulb 20. Staff refund 30 for a scratch, and name the lamp. If the bulb comes back, 20
are refunded. If the lamp comes back, 70 are refunded.

- A refund names lines, or shipping, or neither. No line, and no shipping, is refunded beyond its price.
- An amount for a line counts for those of its units that are cancelled or come back first.
- If units are refunded while in transit and some are then lost, the refunded units count as the lost ones.
- While lost units are neither reshipped nor cancelled, no unit of their line can be refunded. Example: one of two cups
  is lost. A refund of "one cup" could mean the lost one, and cancelling it later would refund it twice. For the same
  reason, a failed refund of units cannot be settled outside the provider if their parcel was lost and the refund was
  not counted against that loss.
- A refund of the shop that names nothing is goodwill. It counts for no goods.
- A chargeback or an external refund names no lines. It counts for whichever goods are cancelled or returned first.
- If the shop has less than their price, units are refunded for less. If it has the money again, the rest goes back once
  a unit of their line is cancelled or returned.
- Each refund is split by tax rate. All refunds together give back exactly the tax that was paid at each rate.

A refund that has failed counts for nothing (`failed_refunds.py`). Amounts are in minor units, and include tax.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from services.contracts.orders import RefundLine, RefundOrigin
from services.contracts.prices import Taxed, by_rate, first_units, part_of, spread, whole_line
from services.contracts.states import RefundState, ShipmentState
from services.orders.records.orders import OrderLine, Refund
from services.orders.rules.draft import Draft


class Purpose(Struct, frozen=True):
    """The lines that a refund names, and the amount that it names of the shipping costs."""

    lines: tuple[RefundLine, ...] = ()
    shipping: int = 0

    @classmethod
    def of(cls, refund: Refund) -> Purpose:
        return cls(refund.lines, sum(part.gross for part in refund.shipping))

    @property
    def amount(self) -> int:
        return sum(line.amount for line in self.lines) + self.shipping

    def up_to(self, amount: int) -> Purpose:
        """Return the same purpose for at most `amount`. The first lines get their money first, and shipping last."""
        lines = []
        for line in self.lines:
            share = min(line.amount, amount)
            amount -= share
            if share or line.quantity:
                lines.append(replace(line, amount=share))
        return Purpose(tuple(lines), min(self.shipping, amount))


NO_PURPOSE: Final = Purpose()


class Refunded:
    """The sums of an order's refunds, as they are when this is made. `by_others` is the money of external refunds and
    disputes."""

    def __init__(self, draft: Draft) -> None:
        self._order = order = draft.order
        self._refunds: list[Refund] = []
        self._amounts: Counter[str] = Counter()
        self._named_units = Counter({one.sku: -one.refunded_cancelled for one in order.lines})
        self._shipping = order.quote.shipping
        self.by_others = order.captured - order.refunded - order.refundable  # in disputes
        self.add(*(one for one in draft.refunds.values() if one.state is not RefundState.FAILED))

    def add(self, *refunds: Refund) -> None:
        """Count these refunds too, whatever their state."""
        self._refunds += refunds
        for refund in refunds:
            for line in refund.lines:
                self._amounts[line.sku] += line.amount
                self._named_units[line.sku] += 0 if line.is_cancelled else line.quantity
        self._units = +self._named_units
        self._shipping = less(self._shipping, (part for one in refunds for part in one.shipping))
        self.by_others += sum(one.amount for one in refunds if one.origin is not RefundOrigin.SHOP)

    @property
    def shipping_left(self) -> int:
        """The part of the shipping costs that can still be refunded."""
        return sum(part.gross for part in self._shipping)

    def left(self, line: OrderLine) -> int:
        """Return the part of a line's total that can still be refunded."""
        return line.total - line.uncharged - self._amounts[line.sku]

    def shipped_units(self, line: OrderLine) -> int:
        """Return how many shipped units of a line were refunded."""
        return min(self._units[line.sku] - self.open_units(line), line.shipped)

    def open_units(self, line: OrderLine) -> int:
        """Return how many units of a line were refunded, did not arrive, and are not cancelled yet."""
        return min(line.refunded_open, self._units[line.sku], line.open)

    def units_since(self, since_ms: int) -> Counter[str]:
        """Return, by SKU, how many shipped units the refunds have named from this moment on."""
        units: Counter[str] = Counter()
        for refund in self._refunds:
            if refund.created_ms >= since_ms:
                units.update({line.sku: line.quantity for line in refund.lines if not line.is_cancelled})
        return units

    def _given_up(self, line: OrderLine) -> int:
        """Return how many units of a line the customer will not get."""
        return line.cancelled + self.open_units(line)

    def price_of(self, line: OrderLine, count: int) -> int:
        """Return the amount to refund for `count` more shipped units of a line."""
        before = self._given_up(line) + self.shipped_units(line)
        return min(first_units(line, before + count) - first_units(line, before), self.left(line))

    def shippable(self, line: OrderLine) -> int:
        """Return how many units of a line may be shipped. A unit may not if its price has gone back, except as
        goodwill."""
        order = self._order
        if not line.total:
            return line.open
        if self.by_others and not order.refundable and self.by_others > self.unpaid().amount:
            return 0
        is_reduced_to_nothing = self._amounts[line.sku] and not self.left(line)
        if is_reduced_to_nothing or self._units[line.sku] + line.cancelled >= line.quantity:
            return 0
        return line.open - self.open_units(line)

    def everything(self, *, is_cancelled: bool) -> Purpose:
        """Return all that can still be refunded."""
        lines = (
            RefundLine(line.sku, line.quantity - self._given_up(line) - self.shipped_units(line), left, is_cancelled)
            for line in self._order.lines
            if (left := self.left(line))
        )
        return Purpose(tuple(lines), self.shipping_left)

    def unpaid(self, first: Sequence[RefundLine] = ()) -> Purpose:
        """Return the money for cancelled and returned units that no refund names yet. If no unit stays, this includes
        shipping. The lines of `first` come first, with their numbers of units."""
        lines = {one.sku: one for one in first}
        for line in self._order.lines:
            kept = line.total - first_units(line, self._given_up(line) + max(line.returned, self.shipped_units(line)))
            amount = max(0, self.left(line) - kept) if line.cancelled or line.returned else 0
            lines[line.sku] = replace(lines.get(line.sku) or RefundLine(line.sku, 0, 0), amount=amount)
        is_all_gone = all(line.cancelled + line.returned == line.quantity for line in self._order.lines)
        return Purpose(tuple(one for one in lines.values() if one.amount), self.shipping_left if is_all_gone else 0)

    def overpaid(self, won: int = 0) -> int:
        """Return what the customer has paid for goods that were cancelled or came back, and has not got back. `won` is
        money in disputes that counts as if the shop had won it."""
        not_captured = max(0, self._order.owed - self._order.captured)
        return max(0, self.unpaid().amount - self.by_others + won - not_captured)

    def split(self, amount: int, purpose: Purpose) -> tuple[tuple[Taxed, ...], tuple[Taxed, ...]]:
        """Return `shipping` and `by_rate` of a new refund.

        A line and the shipping costs have their own rates. Money that names nothing is spread over what is left at each
        rate. So is the money of a line, as far as such refunds have used up its rate, and all money of an order that is
        paid only in part: its invoice was spread in the same way."""
        order = self._order
        lines = {line.sku: line for line in order.lines}
        paid = (part_of(whole_line(line), line.uncharged, line.total - line.uncharged) for line in order.lines)
        left = less([*paid, *order.quote.shipping], (part for one in self._refunds for part in one.by_rate))
        shipping = _spread_over(self._shipping, purpose.shipping)
        named = list(shipping)
        for one in purpose.lines:
            line = lines[one.sku]
            named.append(part_of(whole_line(line), line.total - self.left(line), one.amount))
        return shipping, taken_from(left, amount, named if order.captured >= order.owed else ())


def overpaid(draft: Draft, won: int = 0) -> int:
    """Return `Refunded.overpaid`. The usual order has no unit that is gone, and needs no sums."""
    is_any_gone = any(line.cancelled or line.returned for line in draft.order.lines)
    return Refunded(draft).overpaid(won) if is_any_gone else 0


def missed_skus(draft: Draft, failed: Refund) -> list[str]:
    """Return the SKUs of which a failed refund names units that were on their way, did not arrive, and do not count as
    refunded. Those are shipped again, or their cancellation pays for them."""
    if failed.return_number:
        return []
    missed = {
        item.sku
        for one in draft.shipments.values()
        if one.created_ms <= failed.created_ms <= one.updated_ms
        for item in (one.missing if one.state in (ShipmentState.SHIPPED, ShipmentState.DELIVERED) else one.lines)
    }
    named = {one.sku for one in failed.lines if one.quantity and not one.is_cancelled}
    paid = Refunded(draft).units_since(0)
    lines = (line for line in draft.order.lines if line.sku in missed & named)
    return [line.sku for line in lines if line.refunded_open + line.refunded_cancelled <= paid[line.sku]]


def less(whole: Iterable[Taxed], taken: Iterable[Taxed]) -> tuple[Taxed, ...]:
    """Return what is left at each rate. Neither the net amount nor the tax is below 0."""
    rests = by_rate([*whole, *(Taxed(part.rate, -part.net, -part.tax, -part.gross) for part in taken)])
    return by_rate(Taxed(one.rate, net := max(0, one.net), tax := max(0, one.tax), net + tax) for one in rests)


def taken_from(left: Sequence[Taxed], amount: int, named: Iterable[Taxed] = ()) -> tuple[Taxed, ...]:
    """Return `amount` by tax rate, as a part of `left`. It has `named` as far as that is left at each rate. The rest is
    spread over all rates. If a provider took more than the order costs, that excess goes back without tax."""
    most = {part.rate: part for part in left}
    parts = [_within(part, most[part.rate]) for part in by_rate(named) if part.rate in most]
    excess = max(0, amount - sum(part.gross for part in left))
    parts += _spread_over(less(left, parts), amount - excess - sum(part.gross for part in parts))
    parts.append(Taxed(0, excess, 0, excess))
    return by_rate(part for part in parts if part.gross)


def _spread_over(left: Sequence[Taxed], amount: int) -> tuple[Taxed, ...]:
    """Return `amount` with its tax, in proportion to what is left at each rate."""
    shares = spread(amount, [part.gross for part in left])
    return tuple(part_of(part, 0, share) for part, share in zip(left, shares, strict=True) if share)


def _within(part: Taxed, left: Taxed) -> Taxed:
    """Return as much of `part` as is left at its rate. So the last part gets exactly the tax that is left."""
    gross = min(part.gross, left.gross)
    tax = min(max(part_of(part, 0, gross).tax, gross - left.net), left.tax)
    return Taxed(part.rate, gross - tax, tax, gross)
