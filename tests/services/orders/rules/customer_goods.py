"""Tracks the goods that a customer really holds, to check that they end up with either the goods or the money.

It predicts nothing about the shop's rules. It is told what was posted and what staff decided, and reads only the
order's prices, grants and attention codes.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field

from services.orders.records.full_order import FullOrder


@dataclass
class CustomerGoods:
    """Units by SKU.

    - `working`, `broken`: at the customer's home. A unit counts as broken once it has been replaced.
    - `given_up`: cancelled, or sent back and not replaced.
    - `decided`: the part of `given_up` whose refund staff have chosen.

    `chosen_returns` are the numbers of the returns for which staff entered an amount.
    """

    working: Counter[str] = field(default_factory=Counter)
    broken: Counter[str] = field(default_factory=Counter)
    given_up: Counter[str] = field(default_factory=Counter)
    decided: Counter[str] = field(default_factory=Counter)
    chosen_returns: set[int] = field(default_factory=set)

    def receive_replacement(self, sku: str, count: int) -> None:
        """Replace units that are at home first, and then units that were sent back."""
        at_home = min(count, self.working[sku])
        self.broken[sku] += at_home
        self.working[sku] += count - at_home
        self.given_up[sku] -= count - at_home
        self.decided -= Counter({sku: count - at_home})

    def send_back(self, sku: str, count: int, *, is_decided: bool = False) -> None:
        """Send broken units first, which is the case in which a default refund costs the shop money."""
        broken = min(count, self.broken[sku])
        self.broken[sku] -= broken
        self.working[sku] -= count - broken
        self.given_up[sku] += count - broken
        if is_decided:
            self.decided[sku] += count - broken

    def accept_refunds(self) -> None:
        """Record that staff have declared the refunds so far to be sufficient."""
        self.decided = self.given_up.copy()

    def check(self, snapshot: FullOrder) -> None:
        order = snapshot.order
        grants = [grant for grant in snapshot.grants.values() if grant.is_valid and grant.origin != "provider"]
        is_money_left = sum(grant.amount for grant in grants) < order.captured
        for line in order.lines:
            unit_price = line.total // line.quantity
            parts = [(grant, part) for grant in grants for part in grant.lines if part.sku == line.sku]
            refunded_by_default = sum(
                min(part.quantity, part.amount // unit_price)
                for grant, part in parts
                if grant.origin != "staff" and grant.return_number not in self.chosen_returns
            )
            assert refunded_by_default <= self.given_up[line.sku], f"has both the {line.sku} and its refund"
            if is_money_left and "refund_incomplete" not in order.attention_codes:
                due = unit_price * (self.given_up[line.sku] - self.decided[line.sku])
                assert sum(part.amount for _, part in parts) >= due, f"has neither the {line.sku} nor its refund"
