"""Prices a grant, and allocates it to lines, shipping and tax rates. These functions are pure.

Example: two lamps cost 100 each. One is delivered, and staff grant 30 for a scratch. If the other is cancelled, 100 are
granted. If the scratched one is returned, 70 are granted.

- A grant names lines, shipping, or neither (goodwill). Grants never exceed what was paid for a line, for shipping, or
  for the order. Whether a grant has been paid out makes no difference, but a withdrawn one does not count.
- A grant of staff for a line reduces the next returns of that line, but not its cancellations.
- If units are refunded while in transit and some are then lost, the refunded units count as the lost ones.
- While lost units are neither reshipped nor cancelled, no unit of their line can be refunded. Example: one of two cups
  is lost. A refund of "one cup" could mean the lost one, and cancelling it later would refund it twice.
- Each grant is split by tax rate. All grants together return exactly the tax that was paid at each rate.

Amounts are in minor units, and include tax.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from services.contracts.orders import GrantOrigin, RefundLine
from services.contracts.prices import Taxed, by_rate, first_units, part_of, spread, whole_line
from services.orders.records.orders import Grant, Order, OrderLine


class Purpose(Struct, frozen=True):
    """The lines that a grant names, and the amount that it names of the shipping costs."""

    lines: tuple[RefundLine, ...] = ()
    shipping: int = 0

    @classmethod
    def of(cls, grant: Grant) -> Purpose:
        return cls(grant.lines, sum(part.gross for part in grant.shipping))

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


class Granted:
    """A snapshot of the sums of an order's grants. Provisional grants are left out, because a new grant replaces them.
    `ungranted` is the captured money that can still be granted."""

    def __init__(self, order: Order, grants: Iterable[Grant]) -> None:
        self._order = order
        self._grants = [one for one in grants if one.is_valid and one.origin is not GrantOrigin.PROVIDER]
        self._amounts: Counter[str] = Counter()
        units = Counter({one.sku: -one.refunded_cancelled for one in order.lines})
        for grant in self._grants:
            for line in grant.lines:
                self._amounts[line.sku] += line.amount
                units[line.sku] += 0 if line.is_cancelled else line.quantity
        self._units = +units
        self._shipping = less(order.quote.shipping, (part for one in self._grants for part in one.shipping))
        self.shipping_left = sum(part.gross for part in self._shipping)
        self.ungranted = order.captured - sum(one.amount for one in self._grants)

    def left(self, line: OrderLine) -> int:
        """Return the part of a line's total that can still be granted."""
        return line.total - line.uncharged - self._amounts[line.sku]

    def shipped_units(self, line: OrderLine) -> int:
        """Return how many shipped units of a line were refunded."""
        return min(self._units[line.sku] - self.open_units(line), line.shipped)

    def open_units(self, line: OrderLine) -> int:
        """Return how many units of a line were refunded, did not arrive, and are not cancelled yet."""
        return min(line.refunded_open, self._units[line.sku], line.open)

    def units_since(self, since_ms: int) -> Counter[str]:
        """Return, by SKU, how many shipped units the grants have named from this moment on."""
        units: Counter[str] = Counter()
        for grant in self._grants:
            if grant.created_ms >= since_ms:
                units.update({line.sku: line.quantity for line in grant.lines if not line.is_cancelled})
        return units

    def price_of(self, line: OrderLine, count: int) -> int:
        """Return the amount to grant for `count` more shipped units of a line."""
        before = line.cancelled + self.open_units(line) + self.shipped_units(line)
        return min(first_units(line, before + count) - first_units(line, before), self.left(line))

    def shippable(self, line: OrderLine) -> int:
        """Return how many units of a line may be shipped. A unit may not if its price was granted, or if the customer
        got all the money back through the provider."""
        if not line.total:
            return line.open
        is_taken_back = self.ungranted and not self._order.refundable
        is_reduced_to_nothing = self._amounts[line.sku] and not self.left(line)
        if is_taken_back or is_reduced_to_nothing or self._units[line.sku] + line.cancelled >= line.quantity:
            return 0
        return line.open - self.open_units(line)

    def everything(self, *, is_cancelled: bool) -> Purpose:
        """Return all that can still be granted."""
        lines = []
        for line in self._order.lines:
            if left := self.left(line):
                count = line.quantity - line.cancelled - self.open_units(line) - self.shipped_units(line)
                lines.append(RefundLine(line.sku, count, left, is_cancelled))
        return Purpose(tuple(lines), self.shipping_left)

    def _paid_for_gone_units(self, line: OrderLine) -> int:
        """Return what the customer paid for the units of a line that are cancelled, returned or refunded."""
        count = line.cancelled + self.open_units(line) + max(line.returned, self.shipped_units(line))
        return first_units(line, count) - line.uncharged

    def _unsettled(self, line: OrderLine) -> int:
        return self._paid_for_gone_units(line) - self._amounts[line.sku] - line.deducted

    def due(self, before: Granted) -> Purpose:
        """Return the money for the units that were cancelled or returned since `before`."""
        lines = []
        for was, line in zip(before._order.lines, self._order.lines, strict=True):
            price = self._paid_for_gone_units(line) - before._paid_for_gone_units(was)
            if count := line.cancelled - was.cancelled:
                lines.append(RefundLine(line.sku, count, min(price, self.left(line)), is_cancelled=True))
            elif count := line.returned - was.returned:
                count = max(0, min(count, line.returned - self.shipped_units(line)))
                lines.append(RefundLine(line.sku, count, min(price, self._unsettled(line))))
        return self._with_shipping(lines)

    def unpaid(self) -> Purpose:
        """Return the money for all cancelled and returned units that is neither granted nor deducted."""
        gone = (one for one in self._order.lines if one.cancelled or one.returned)
        return self._with_shipping(RefundLine(one.sku, 0, self._unsettled(one)) for one in gone)

    def _with_shipping(self, lines: Iterable[RefundLine]) -> Purpose:
        """Return the lines that have an amount, and the shipping costs if the customer keeps no unit."""
        is_all_gone = all(line.cancelled + line.returned == line.quantity for line in self._order.lines)
        return Purpose(tuple(one for one in lines if one.amount > 0), self.shipping_left if is_all_gone else 0)

    def split(self, amount: int, purpose: Purpose, beside: Iterable[Grant] = ()) -> tuple[tuple[Taxed, ...], ...]:
        """Return `shipping` and `by_rate` of a new grant. `beside` are the provisional grants that stay valid.

        A line and the shipping costs have their own rates. Money that names nothing is spread over what is left at each
        rate. So is the money of a line, as far as such grants have used up its rate, and all money of an order that is
        paid only in part: its invoice was spread in the same way."""
        order = self._order
        lines = {line.sku: line for line in order.lines}
        paid = (part_of(whole_line(line), line.uncharged, line.total - line.uncharged) for line in order.lines)
        left = less([*paid, *order.quote.shipping], (part for one in (*self._grants, *beside) for part in one.by_rate))
        shipping = _spread_over(self._shipping, purpose.shipping)
        named = list(shipping)
        for one in purpose.lines:
            line = lines[one.sku]
            named.append(part_of(whole_line(line), line.total - self.left(line), one.amount))
        return shipping, taken_from(left, amount, named if order.captured >= order.owed else ())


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
