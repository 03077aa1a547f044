"""Checks that store credit is conserved.

1. Within the user service's store, at one revision (`check_ledger`): each balance equals the sum of its statement, and
   also equals grants plus refunds minus open holds and captures.
2. Across the two stores: `CreditBooks` presents the ledger as a provider's books, which lets `books.py` match holds
   with payments, and credit refunds and grants with order refunds, in both directions.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncGenerator
from contextlib import aclosing
from functools import partial
from typing import Final, TypeVar

import msgspec

from services.admin.audit.findings import declare
from services.admin.audit.view import SCAN_PAGE_SIZE, View
from services.contracts.credit import Hold
from services.orders.providers.credit import METHOD
from services.orders.providers.provider import LIST_MAX, Charge, ChargeEntry, RefundEntry
from services.users.credit import ACCOUNTS, ENTRIES, HOLDS, RECEIPTS, CreditAccount, CreditEntry, Receipt

CREDIT_CONSERVED: Final = declare(
    "credit_conserved",
    "An account's store credit equals grants plus refunds minus captures. Its held amount is the sum of its open "
    "holds.",
)
CREDIT_STATEMENT: Final = declare(
    "credit_statement", "A store credit statement has no gaps and adds up to the balance. No hold overdraws it."
)

# Each page of the books starts a new scan, and skips the records that are neither charges nor refunds.
_BOOKS_PAGE_SIZE: Final = 5 * LIST_MAX

T = TypeVar("T")


async def _scan_decoded(
    view: View, prefix: bytes, value_type: type[T], after: str = "", page_size: int = SCAN_PAGE_SIZE
) -> AsyncGenerator[tuple[str, T], None]:
    """Yield (key suffix, decoded value) for the records under `prefix`, starting after the key `prefix + after`."""
    async for record in view.scan(prefix, start=after.encode() + b"\0" if after else b"", page_size=page_size):
        if (value := view.decode(partial(msgspec.json.decode, type=value_type), record)) is not None:
            yield record.key[len(prefix) :].decode(errors="replace"), value


async def check_ledger(users: View) -> int:
    """Check the ledger's internal consistency, and return the number of credit accounts."""
    # The amounts are keyed by (user, currency).
    net_credit: Counter[tuple[str, str]] = Counter()
    held: Counter[tuple[str, str]] = Counter()
    statement_totals: Counter[tuple[str, str]] = Counter()
    line_counts: Counter[str] = Counter()
    async for _, receipt in _scan_decoded(users, RECEIPTS, Receipt):
        if receipt.refusal is None and receipt.request.operation == "grant":
            net_credit[str(receipt.request.user_id), receipt.request.currency] += receipt.request.amount
    async for name, hold in _scan_decoded(users, HOLDS, Hold):
        net_credit[str(hold.user_id), hold.currency] += hold.refunded - hold.captured
        held[str(hold.user_id), hold.currency] += 0 if hold.captured or hold.is_released else hold.amount
        if not _has_valid_amounts(hold):
            users.findings.add(CREDIT_CONSERVED, HOLDS + name.encode(), "refunded ≤ captured ≤ amount", hold)
    async for name, entry in _scan_decoded(users, ENTRIES, CreditEntry):
        user = name.partition("/")[0]
        line_counts[user] += 1
        statement_totals[user, entry.currency] += entry.amount
        total = statement_totals[user, entry.currency]
        expected = (line_counts[user], max(0, total) if entry.operation == "hold" else total)
        if (entry.number, entry.available) != expected:
            users.findings.add(CREDIT_STATEMENT, ENTRIES + name.encode(), expected, (entry.number, entry.available))
    account_count = 0
    async for user, account in _scan_decoded(users, ACCOUNTS, CreditAccount):
        account_count += 1
        key = ACCOUNTS + user.encode()
        if account.entries != line_counts[user]:
            users.findings.add(CREDIT_STATEMENT, key, f"{line_counts[user]} lines", account.entries)
        for currency, balance in account.balances.items():
            total, on_hold, statement_total = (
                sums.pop((user, currency), 0) for sums in (net_credit, held, statement_totals)
            )
            if (balance.available, balance.held) != (total - on_hold, on_hold):
                users.findings.add(CREDIT_CONSERVED, key, f"{total - on_hold} {currency} and {on_hold} held", balance)
            if balance.available != statement_total:
                users.findings.add(CREDIT_STATEMENT, key, f"{statement_total} {currency}", balance.available)
    for user, currency in sorted({*net_credit, *held, *statement_totals}):
        users.findings.add(CREDIT_CONSERVED, ACCOUNTS + user.encode(), f"a balance in {currency}", "none")
    return account_count


def _has_valid_amounts(hold: Hold) -> bool:
    return 0 <= hold.refunded <= hold.captured <= hold.amount


class CreditBooks:
    """Adapts the credit ledger to the `Books` protocol. A grant appears as a refund without a charge.

    `users` must read the latest state rather than a fixed revision.
    """

    method = METHOD

    def __init__(self, users: View) -> None:
        self._users = users

    async def charges(self, after: str = "") -> list[ChargeEntry]:
        page: list[ChargeEntry] = []
        last_hold = after.removesuffix(":authorise")
        async with aclosing(_scan_decoded(self._users, HOLDS, Hold, last_hold, _BOOKS_PAGE_SIZE)) as holds:
            async for name, hold in holds:
                if _has_valid_amounts(hold):
                    key = f"{name}:authorise"
                    charge = Charge(key, hold.currency, hold.amount, hold.captured, hold.refunded, hold.is_released)
                    page.append(ChargeEntry(key, charge, hold.user_id))
                if len(page) == LIST_MAX:
                    break
        return page

    async def refunds(self, after: str = "") -> list[RefundEntry]:
        page: list[RefundEntry] = []
        async with aclosing(_scan_decoded(self._users, RECEIPTS, Receipt, after, _BOOKS_PAGE_SIZE)) as receipts:
            async for key, receipt in receipts:
                request = receipt.request
                if receipt.refusal is None and request.operation in ("refund", "grant"):
                    charge = "" if request.operation == "grant" else f"{key.rpartition(':')[0]}:authorise"
                    page.append(
                        RefundEntry(key, key, charge, request.amount, request.currency, "succeeded", request.user_id)
                    )
                if len(page) == LIST_MAX:
                    break
        return page
