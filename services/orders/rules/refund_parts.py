"""Pure functions that price a grant and allocate it to lines, shipping and tax rates.

Example: two lamps cost 100 each. One is delivered, and staff grant 30 for a scratch. Cancelling the other grants 100.
If a lamp is returned, staff choose the amount, because only they know whether it is the scratched one.

- A grant covers lines, shipping, or neither (goodwill). Grants never exceed what was paid for a line, for shipping, or
  for the order. They count whether or not they have been paid out, unless they are withdrawn.
- Cancelled and returned units are granted at their price. A manual grant is never netted against them.
- No unit of a line can be refunded until its lost units are reshipped or cancelled. If one of two cups is lost, a
  refund of "one cup" could mean the lost one, and cancelling it later would refund it twice.
- Each grant is split by tax rate. A full refund returns exactly the tax paid at each rate.

Amounts are in minor units and include tax.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from services.contracts.orders import GrantOrigin, RefundLine
from services.contracts.prices import Taxed, apportion, line_amount, price_of_units, prorate, sum_by_rate
from services.contracts.states import OrderState
from services.orders.records.orders import Grant, Order, OrderLine


class Purpose(Struct, frozen=True):
    lines: tuple[RefundLine, ...] = ()
    shipping: int = 0

    @classmethod
    def from_grant(cls, grant: Grant) -> Purpose:
        return cls(grant.lines, sum(part.gross for part in grant.shipping))

    @property
    def amount(self) -> int:
        return sum(line.amount for line in self.lines) + self.shipping

    def up_to(self, amount: int) -> Purpose:
        """Return a copy capped at `amount`, filling lines in order and shipping last."""
        lines = []
        for line in self.lines:
            share = min(line.amount, amount)
            amount -= share
            if share or line.quantity:
                lines.append(replace(line, amount=share))
        return Purpose(tuple(lines), min(self.shipping, amount))


NO_PURPOSE: Final = Purpose()


class GrantTotals:
    """Totals of an order's grants, excluding withdrawn and provisional ones (see `refund_rules.py`).

    `ungranted` is the captured amount that can still be granted. `manual_amounts` and `manual_units` are what staff
    granted outside cancellations and returns, by SKU.
    """

    def __init__(self, order: Order, grants: Iterable[Grant]) -> None:
        self._order = order
        self._grants = [grant for grant in grants if grant.is_valid and grant.origin is not GrantOrigin.PROVIDER]
        self._amounts: Counter[str] = Counter()
        self._units = Counter[str]()
        self.manual_amounts = Counter[str]()
        self.manual_units = Counter[str]()
        for grant in self._grants:
            for line in grant.lines:
                self._amounts[line.sku] += line.amount
                self._units[line.sku] += 0 if line.is_cancelled else line.quantity
                if grant.origin is GrantOrigin.STAFF:
                    self.manual_amounts[line.sku] += line.amount
                    self.manual_units[line.sku] += line.quantity
        self._shipping = subtract_by_rate(
            order.quote.shipping, (part for grant in self._grants for part in grant.shipping)
        )
        self.shipping_left = sum(part.gross for part in self._shipping)
        self.ungranted = order.captured - sum(grant.amount for grant in self._grants)
        self._has_ended = order.state not in (OrderState.CONFIRMED, OrderState.COMPLETED)
        self._no_units_remain = all(line.cancelled_or_returned == line.quantity for line in order.lines)

    def remaining(self, line: OrderLine) -> int:
        """Return the part of a line's total that can still be granted."""
        return line.total - line.uncharged - self._amounts[line.sku]

    def shipped_units(self, line: OrderLine) -> int:
        return min(self._units[line.sku], line.shipped)

    def needs_decision(self, line: OrderLine) -> bool:
        """Return whether an earlier manual grant may already cover units being returned or cancelled as lost."""
        return bool(self.manual_amounts[line.sku] and self.remaining(line) and self.ungranted)

    def price_of(self, line: OrderLine, count: int) -> int:
        """Return the amount to grant for `count` more shipped units of a line."""
        before = self.manual_units[line.sku]
        return min(price_of_units(line, before + count) - price_of_units(line, before), self.remaining(line))

    def shippable(self, line: OrderLine) -> int:
        """Return the line's open units, or 0 if the line is fully refunded or the whole payment was reversed."""
        if not line.total:
            return line.open
        is_reversed = self.ungranted and not self._order.refundable
        is_fully_granted = self._amounts[line.sku] and not self.remaining(line)
        is_refunded = (
            self.manual_units[line.sku] + (0 if self.ungranted else line.cancelled_or_returned) >= line.quantity
        )
        return 0 if is_reversed or is_fully_granted or is_refunded else line.open

    def replaceable_units(self) -> Counter[str]:
        """Return the delivered units that were not refunded in full, by SKU."""
        lines = {line.sku: line for line in self._order.lines}
        unrefunded = Counter({sku: line.shipped for sku, line in lines.items()})
        for grant in self._grants:
            for part in grant.lines:
                unit_price = lines[part.sku].total // lines[part.sku].quantity
                if unit_price and not part.is_cancelled:
                    unrefunded[part.sku] -= min(part.quantity, part.amount // unit_price)
        is_order_refunded = self._order.captured and not self.ungranted
        for sku, line in lines.items():
            if line.total and (is_order_refunded or not self.remaining(line)):
                unrefunded[sku] = 0
        return unrefunded & Counter({sku: line.delivered for sku, line in lines.items()})

    def all_remaining(self, *, is_cancelled: bool) -> Purpose:
        lines = []
        for line in self._order.lines:
            if remaining := self.remaining(line):
                count = line.quantity - line.cancelled - self.shipped_units(line)
                lines.append(RefundLine(line.sku, count, remaining, is_cancelled))
        return Purpose(tuple(lines), self.shipping_left)

    def due_since(self, before: GrantTotals, replaced_skus: Collection[str] = ()) -> Purpose:
        """Return the refund due for units cancelled or returned since `before`."""
        lines = []
        for previous, line in zip(before._order.lines, self._order.lines, strict=True):
            price = min(_refund_value(line) - _refund_value(previous), self.remaining(line))
            if price > 0:
                quantity = line.cancelled_or_returned - previous.cancelled_or_returned
                lines.append(RefundLine(line.sku, quantity, price, line.cancelled > previous.cancelled))
        # A reduced refund cuts replaced and previously refunded lines first.
        lines.sort(key=lambda line: (line.sku in replaced_skus, self.manual_amounts[line.sku]))
        return Purpose(tuple(lines), self.shipping_due() if self._no_units_remain else 0)

    def shortfall(self, line: OrderLine) -> int:
        """Return the value of cancelled and returned units, minus deductions and non-manual grants."""
        price = line.total - line.uncharged if self._has_ended else _refund_value(line)
        return price - (self._amounts[line.sku] - self.manual_amounts[line.sku]) - line.deducted

    def unpaid(self) -> Purpose:
        """Return the shortfall for each line and for shipping, capped at what can still be granted."""
        order = self._order
        lines = (RefundLine(line.sku, 0, min(self.shortfall(line), self.remaining(line))) for line in order.lines)
        shipping = self.shipping_left if self._has_ended else self.shipping_due() if self._no_units_remain else 0
        return Purpose(tuple(line for line in lines if line.amount > 0), max(0, shipping - order.shipping_deducted))

    @property
    def is_underpaid(self) -> bool:
        return self.ungranted > 0 and self.unpaid().amount > 0

    def shipping_due(self) -> int:
        """Return the shipping cost to refund with the last unit.

        A withdrawal excludes the surcharge for a faster method (Directive 2011/83/EU, Art. 13(2)), unless staff have
        already refunded that much.
        """
        order = self._order
        withdrawn = self._order.withdrawn_units
        is_withdrawal = all(max(line.cancelled, withdrawn[line.sku]) >= line.quantity for line in order.lines)
        manual_shipping = sum(
            Purpose.from_grant(grant).shipping for grant in self._grants if grant.origin is GrantOrigin.STAFF
        )
        return max(
            0, self.shipping_left - (max(0, order.quote.shipping_surcharge - manual_shipping) if is_withdrawal else 0)
        )

    def split(self, amount: int, purpose: Purpose, provisional: Iterable[Grant] = ()) -> tuple[tuple[Taxed, ...], ...]:
        """Return `shipping` and `by_rate` for a new grant. `provisional` lists the provisional grants that stay valid.

        Lines and shipping use their own tax rates. Goodwill is spread over the remaining balance at each rate, as is
        any part of a line whose rate has no balance left. For a partly paid order the whole amount is spread, to match
        its invoice.
        """
        order = self._order
        lines = {line.sku: line for line in order.lines}
        paid = (prorate(line_amount(line), line.uncharged, line.total - line.uncharged) for line in order.lines)
        remaining = subtract_by_rate(
            [*paid, *order.quote.shipping], (part for grant in (*self._grants, *provisional) for part in grant.by_rate)
        )
        shipping = _spread_over(self._shipping, purpose.shipping)
        itemised = list(shipping)
        for refund_line in purpose.lines:
            line = lines[refund_line.sku]
            itemised.append(prorate(line_amount(line), line.total - self.remaining(line), refund_line.amount))
        return shipping, allocate_by_rate(remaining, amount, itemised if order.captured >= order.owed else ())


def _refund_value(line: OrderLine) -> int:
    return price_of_units(line, line.cancelled_or_returned) - line.uncharged


def subtract_by_rate(whole: Iterable[Taxed], deductions: Iterable[Taxed]) -> tuple[Taxed, ...]:
    """Return the difference at each tax rate, clamping the net amount and the tax at 0."""
    differences = sum_by_rate([*whole, *(Taxed(part.rate, -part.net, -part.tax, -part.gross) for part in deductions)])
    return sum_by_rate(
        Taxed(part.rate, net := max(0, part.net), tax := max(0, part.tax), net + tax) for part in differences
    )


def allocate_by_rate(remaining: Sequence[Taxed], amount: int, itemised: Iterable[Taxed] = ()) -> tuple[Taxed, ...]:
    """Split `amount` by tax rate, drawing on the `remaining` balances.

    `itemised` amounts are allocated first, up to the balance at their rate, and the rest is spread proportionally. If
    the provider captured more than the order total, the excess is refunded without tax.
    """
    balances = {part.rate: part for part in remaining}
    parts = [_clamp(part, balances[part.rate]) for part in sum_by_rate(itemised) if part.rate in balances]
    excess = max(0, amount - sum(part.gross for part in remaining))
    parts += _spread_over(subtract_by_rate(remaining, parts), amount - excess - sum(part.gross for part in parts))
    parts.append(Taxed(0, excess, 0, excess))
    return sum_by_rate(part for part in parts if part.gross)


def _spread_over(remaining: Sequence[Taxed], amount: int) -> tuple[Taxed, ...]:
    """Split `amount` and its tax in proportion to the remaining balance at each rate."""
    shares = apportion(amount, [part.gross for part in remaining])
    return tuple(prorate(part, 0, share) for part, share in zip(remaining, shares, strict=True) if share)


def _clamp(part: Taxed, remaining: Taxed) -> Taxed:
    """Cap `part` at the remaining balance for its rate, so that the final part receives exactly the remaining tax."""
    gross = min(part.gross, remaining.gross)
    tax = min(max(prorate(part, 0, gross).tax, gross - remaining.net), remaining.tax)
    return Taxed(part.rate, gross - tax, tax, gross)
