"""Checks the flash sale: an order takes one unit of stock, or nothing happens. No overselling, no lost order.

An order is one transaction: it takes 1 from the stock if there is one left, and writes the order. The rules of
`receipts.py` apply (stock + orders == initial at every moment, every acknowledged order exists once), and also:

- `oversold`: there are not more acknowledged orders than units of stock, and the stock is never below 0.
- `refused_too_early`: an order is refused as sold out only if all units may have been sold. That means that at least as
  many orders as units had been called before the refusal was answered.
- `sold_again`: an order that was called after a refusal was answered is not acknowledged.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import Struct

from tests.support.checkers.history import Entry, told
from tests.support.checkers.transactions.receipts import Issue, Look, check_receipts
from tests.support.checkers.verdict import Inconsistent


class SoldOut(Struct, frozen=True, gc=False):
    """The result of an order that the store refused with `out_of_range`."""

    def __str__(self) -> str:
        return "sold out"


def check_sale(entries: Sequence[Entry], stock: int) -> None:
    """Check all operations on one product with `stock` units, none of which come back. An order is an `Issue` whose
    result is the remaining stock, or `SoldOut`. Raises `Inconsistent`."""
    orders = [entry for entry in entries if isinstance(entry.operation, Issue) and not entry.is_failed]
    refused = [entry for entry in orders if entry.is_ok and isinstance(entry.result, SoldOut)]
    sold = [entry for entry in orders if entry.is_ok and not isinstance(entry.result, SoldOut)]
    if len(sold) > stock:
        raise Inconsistent("oversold", f"{len(sold)} orders acknowledged of {stock} units:\n{told(sold)}")
    for entry in sold:
        if entry.result < 0:
            raise Inconsistent("oversold", f"an order left less than 0:\n{told([entry])}")
    for entry in entries:
        if isinstance(entry.operation, Look) and entry.is_ok and entry.result.value < 0:
            raise Inconsistent("oversold", f"the stock is below 0:\n{told([entry])}")
    if refused:
        first = min(refused, key=lambda entry: entry.returned)
        tried = [entry for entry in orders if entry.called < first.returned and not isinstance(entry.result, SoldOut)]
        if len(tried) < stock:
            raise Inconsistent(
                "refused_too_early",
                f"sold out, but at most {len(tried)} of {stock} units can have been sold:\n{told([first])}",
            )
        for entry in sold:
            if entry.called > first.returned:
                raise Inconsistent(
                    "sold_again", f"an order was accepted after the product was sold out:\n{told([first, entry])}"
                )
    # For the rules of receipts, a refused order is a receipt that must not exist.
    judged = [entry for entry in entries if not isinstance(entry.operation, Issue)] + sold
    judged += [entry for entry in entries if isinstance(entry.operation, Issue) and not entry.is_ok]
    never = {entry.operation.receipt: entry for entry in refused}
    for entry in entries:
        if isinstance(entry.operation, Look) and entry.is_ok:
            for receipt in sorted(entry.result.receipts & never.keys()):
                raise Inconsistent("failed_receipt", f"a refused order exists:\n{told([never[receipt], entry])}")
    check_receipts(sorted(judged, key=lambda entry: entry.called), stock, -1)
