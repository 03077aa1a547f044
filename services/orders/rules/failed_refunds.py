"""Finds what the shop still owes for refunds that have failed.

Example: a cup of 3 is cancelled, and its refund fails. Staff refund 3 for the cup again. The second refund *repeats*
the first, and stores that. The first is never owed again: if the second fails too, the second is owed.

- A refund of the shop repeats a failed one as far as both pay for the same cancelled or returned units.
- A refund that staff ask for also repeats a failed one as far as both name the same line, shipping, or nothing.
  But a refund of shipped units does not pay for other units, which were cancelled or returned.
- A later chargeback or external refund counts for any failed refund, but only while its money is gone.
- Money that staff have withheld from the refund of a return is not owed.

Amounts are in minor units. They are counted by *item*: the position of a line in the order, shipping, or nothing.
"""

from __future__ import annotations

from collections import Counter
from typing import Final

from msgspec.structs import replace

from services.contracts.orders import RefundOrigin
from services.contracts.states import OrderState, RefundState
from services.orders.records.orders import Refund
from services.orders.rules.draft import Draft
from services.orders.rules.refund_parts import Purpose, Refunded, missed_skus, taken_from

# Records store these two items.
_SHIPPING: Final = -1
_NOTHING: Final = -2

Debts = dict[int, Counter[int]]  # by the number of a failed refund, then by item


def still_owed(draft: Draft) -> Counter[int]:
    """Return, by number, how much of each failed refund the customer has not got in another way."""
    debts = _debts(draft)
    if not debts:
        return Counter()
    refunded, positions = Refunded(draft), _positions(draft)
    left = _items(draft, refunded.everything(is_cancelled=False))
    left[_NOTHING] = draft.order.refundable
    for number, debt in reversed(debts.items()):
        for sku in missed_skus(draft, draft.refunds[number]):
            del debt[positions[sku]]
        debt &= left
        left -= debt
    owed = Counter({number: debt.total() for number, debt in debts.items()})
    if refunded.by_others and draft.order.state in (OrderState.CONFIRMED, OrderState.COMPLETED):  # or all goes back
        covered = _spare_of_others(draft, _for_gone_units(draft, debts))
        for number, rest in owed.items():
            part = max(0, min(rest, covered, ever_by_others(draft) - draft.refunds[number].ever_by_others))
            owed[number] -= part
            covered -= part
    return +owed


def ever_by_others(draft: Draft) -> int:
    """Return the money of all external refunds and disputes so far, even if it has come back."""
    external = sum(one.amount for one in draft.refunds.values() if one.origin is RefundOrigin.PROVIDER)
    return external + draft.order.disputes.taken + draft.order.disputes.won


def most_to_pass_on(draft: Draft) -> int:
    """Return the unpaid money for cancelled and returned units, less what staff have withheld and others have paid."""
    refunded = Refunded(draft)
    return _due(draft, refunded).total() - refunded.by_others


def withhold(draft: Draft, purpose: Purpose, amount: int) -> None:
    """Record that the shop keeps `amount` of the money for returned units."""
    draft.set(withheld=tuple((_withheld(draft) + _items(draft, allocate(draft, purpose, amount))).items()))


def lower_withheld(draft: Draft) -> None:
    """Call this after a refund, also an external one: staff may have paid what they had withheld."""
    if draft.order.withheld:
        refunded = Refunded(draft)
        unpaid = _withheld(draft) & _items(draft, refunded.unpaid())
        draft.set(withheld=tuple(_up_to(unpaid, refunded.overpaid(draft.order.disputes.taken)).items()))


def allocate(draft: Draft, purpose: Purpose, amount: int) -> Purpose:
    """Return `purpose` for at most `amount`. Withheld money is left out first, and then that of failed refunds."""
    excess = purpose.amount - amount
    if excess <= 0:
        return purpose.up_to(amount)
    items, positions = _items(draft, purpose), _positions(draft)
    for claim in (_withheld(draft), *_for_gone_units(draft, _debts(draft)).values()):
        for item, claimed in claim.items():
            cut = min(excess, items[item], claimed)
            items[item] -= cut
            excess -= cut
    lines = tuple(replace(one, amount=items[positions[one.sku]]) for one in purpose.lines)
    return Purpose(lines, items[_SHIPPING]).up_to(amount)


def repeated_by(draft: Draft, new: Refund, *, is_asked: bool) -> tuple[tuple[int, int, int], ...]:
    """Return `repeats` of a refund that is not in the draft yet. `is_asked` says that staff have asked for it."""
    debts = _debts(draft)
    if not debts or new.origin is not RefundOrigin.SHOP:
        return ()
    before, after = _for_gone_units(draft, debts), _for_gone_units(draft, debts, new)
    left, paid = _items(draft, Purpose.of(new), new.amount), {}
    # If others have paid for the rest of the gone units, this refund can only be for those of failed refunds.
    more = max(0, _spare_of_others(draft, after, new) - _spare_of_others(draft, before))
    for number in debts:
        taken = _up_to(after[number] & (left - (before[number] - after[number])), more)
        more -= taken.total()
        after[number] -= taken
        paid[number] = (before[number] - after[number]) & left
        left -= paid[number]
    if is_asked:
        positions = _positions(draft)
        shipped = [positions[one.sku] for one in new.lines if one.quantity]
        for number, debt in debts.items():
            others = Counter({item: after[number][item] for item in shipped})
            same = (debt - paid[number] - others) & left
            paid[number] += same
            left -= same
    return tuple((number, item, amount) for number, items in paid.items() for item, amount in items.items())


def _debts(draft: Draft) -> Debts:
    """Return what no refund has repeated."""
    failed = (one for one in draft.refunds.values() if one.state is RefundState.FAILED)
    debts = {
        one.number: _items(draft, Purpose.of(one), one.amount) for one in failed if one.origin is RefundOrigin.SHOP
    }
    for one in draft.refunds.values():
        for number, item, amount in one.repeats:
            debts[number][item] -= amount
    return {number: +debt for number, debt in debts.items() if debt.total()}


def _for_gone_units(draft: Draft, debts: Debts, *new: Refund) -> Debts:
    """Return how much of `debts` would pay for cancelled and returned units, after the refunds in `new`."""
    counted, positions, shares = Refunded(draft), _positions(draft), {}
    counted.add(*new)
    before = _due(draft, counted)
    for number, debt in debts.items():
        failed = draft.refunds[number]
        lines = tuple(replace(one, amount=rest) for one in failed.lines if (rest := debt[positions[one.sku]]))
        counted.add(replace(failed, lines=lines, shipping=taken_from(failed.shipping, debt[_SHIPPING])))
        after = _due(draft, counted)
        shares[number], before = (before - after) & debt, after
    return shares


def _spare_of_others(draft: Draft, shares: Debts, *new: Refund) -> int:
    """Return the money of external refunds and disputes that is left for failed refunds, after the refunds in `new`.
    The gone units that are not in `shares` come first."""
    refunded = Refunded(draft)
    refunded.add(*new)
    return max(0, refunded.by_others - _due(draft, refunded).total() + sum(one.total() for one in shares.values()))


def _up_to(items: Counter[int], most: int) -> Counter[int]:
    """Return at most `most` of `items` in all. The first items come first."""
    part: Counter[int] = Counter()
    for item, amount in items.items():
        part[item] = min(amount, most)
        most -= part[item]
    return +part


def _due(draft: Draft, refunded: Refunded) -> Counter[int]:
    """Return `Refunded.unpaid` by item, without what staff have withheld."""
    return _items(draft, refunded.unpaid()) - _withheld(draft)


def _items(draft: Draft, purpose: Purpose, amount: int = 0) -> Counter[int]:
    """Return the money of `purpose` by item. The rest of `amount` is for nothing."""
    positions = _positions(draft)
    items = {positions[one.sku]: one.amount for one in purpose.lines}
    return +Counter({**items, _SHIPPING: purpose.shipping, _NOTHING: amount - purpose.amount})


def _withheld(draft: Draft) -> Counter[int]:
    return Counter(dict(draft.order.withheld))


def _positions(draft: Draft) -> dict[str, int]:
    return {line.sku: position for position, line in enumerate(draft.order.lines)}
