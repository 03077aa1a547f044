"""Flash sale checker: nothing is oversold and no order is lost.

An order atomically decrements the stock, if any is left, and writes an order record. In addition to the rules in
`receipts.py`:

- `oversold`: acknowledged orders never outnumber the units, and the stock is never negative.
- `refused_too_early`: an order is rejected as sold out only if enough other orders to exhaust the stock had started by
  the time it returned.
- `sold_again`: no order succeeds if it started after a rejection returned.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import Struct

from tests.support.checkers.history import Entry, format_entries
from tests.support.checkers.transactions.receipts import Issue, ReadCounter, check_receipts
from tests.support.checkers.verdict import Inconsistent


class SoldOut(Struct, frozen=True, gc=False):
    """The result of an order that the store rejected with `out_of_range`."""

    def __str__(self) -> str:
        return "sold out"


def check_sale(entries: Sequence[Entry], stock: int) -> None:
    """Check the history of a product with `stock` units and no restocking, raising `Inconsistent` on a violation.

    An order is an `Issue` whose result is either the remaining stock or `SoldOut`.
    """
    orders = [entry for entry in entries if isinstance(entry.operation, Issue) and not entry.is_failed]
    rejected = [entry for entry in orders if entry.is_ok and isinstance(entry.result, SoldOut)]
    sold = [entry for entry in orders if entry.is_ok and not isinstance(entry.result, SoldOut)]
    if len(sold) > stock:
        raise Inconsistent(
            "oversold", f"{len(sold)} orders were acknowledged for {stock} units:\n{format_entries(sold)}"
        )
    for entry in sold:
        if entry.result < 0:
            raise Inconsistent("oversold", f"an order left the stock negative:\n{format_entries([entry])}")
    for entry in entries:
        if isinstance(entry.operation, ReadCounter) and entry.is_ok and entry.result.value < 0:
            raise Inconsistent("oversold", f"the stock is below 0:\n{format_entries([entry])}")
    if rejected:
        first = min(rejected, key=lambda entry: entry.returned)
        attempts = [
            entry for entry in orders if entry.called < first.returned and not isinstance(entry.result, SoldOut)
        ]
        if len(attempts) < stock:
            raise Inconsistent(
                "refused_too_early",
                f"sold out after at most {len(attempts)} sales of {stock} units:\n{format_entries([first])}",
            )
        for entry in sold:
            if entry.called > first.returned:
                raise Inconsistent(
                    "sold_again",
                    f"an order was accepted after the product was sold out:\n{format_entries([first, entry])}",
                )
    # `check_receipts` does not understand `SoldOut`, so rejected orders are checked here and left out.
    remaining = [entry for entry in entries if not isinstance(entry.operation, Issue)] + sold
    remaining += [entry for entry in entries if isinstance(entry.operation, Issue) and not entry.is_ok]
    rejected_by_receipt = {entry.operation.receipt: entry for entry in rejected}
    for entry in entries:
        if isinstance(entry.operation, ReadCounter) and entry.is_ok:
            for receipt in sorted(entry.result.receipts & rejected_by_receipt.keys()):
                raise Inconsistent(
                    "failed_receipt",
                    f"a rejected order was stored:\n{format_entries([rejected_by_receipt[receipt], entry])}",
                )
    check_receipts(sorted(remaining, key=lambda entry: entry.called), stock, -1)
