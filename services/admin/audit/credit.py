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
from services.admin.audit.view import View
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

T = TypeVar("T")


async def _records(view: View, prefix: bytes, kind: type[T], after: str = "") -> AsyncGenerator[tuple[str, T], None]:
    """Yield (key suffix, decoded value) for the records under `prefix`, starting after the key `prefix + after`."""
    async for record in view.scan(prefix, start=after.encode() + b"\0" if after else b""):
        if (found := view.decode(partial(msgspec.json.decode, type=kind), record)) is not None:
            yield record.key[len(prefix) :].decode(errors="replace"), found


async def check_ledger(users: View) -> int:
    """Check the ledger's internal consistency, and return the number of credit accounts."""
    # The amounts are keyed by (user, currency).
    owned: Counter[tuple[str, str]] = Counter()
    held: Counter[tuple[str, str]] = Counter()
    stated: Counter[tuple[str, str]] = Counter()
    lines: Counter[str] = Counter()
    async for _, receipt in _records(users, RECEIPTS, Receipt):
        if receipt.refusal is None and receipt.request.operation == "grant":
            owned[str(receipt.request.user_id), receipt.request.currency] += receipt.request.amount
    async for name, hold in _records(users, HOLDS, Hold):
        owned[str(hold.user_id), hold.currency] += hold.refunded - hold.captured
        held[str(hold.user_id), hold.currency] += 0 if hold.captured or hold.is_released else hold.amount
        if not _is_possible(hold):
            users.findings.add(CREDIT_CONSERVED, HOLDS + name.encode(), "refunded ≤ captured ≤ amount", hold)
    async for name, entry in _records(users, ENTRIES, CreditEntry):
        user = name.partition("/")[0]
        lines[user] += 1
        stated[user, entry.currency] += entry.amount
        total = stated[user, entry.currency]
        expected = (lines[user], max(0, total) if entry.operation == "hold" else total)
        if (entry.number, entry.available) != expected:
            users.findings.add(CREDIT_STATEMENT, ENTRIES + name.encode(), expected, (entry.number, entry.available))
    accounts = 0
    async for user, account in _records(users, ACCOUNTS, CreditAccount):
        accounts += 1
        key = ACCOUNTS + user.encode()
        if account.entries != lines[user]:
            users.findings.add(CREDIT_STATEMENT, key, f"{lines[user]} lines", account.entries)
        for currency, balance in account.balances.items():
            total, aside, last = (sums.pop((user, currency), 0) for sums in (owned, held, stated))
            if (balance.available, balance.held) != (total - aside, aside):
                users.findings.add(CREDIT_CONSERVED, key, f"{total - aside} {currency} and {aside} held", balance)
            if balance.available != last:
                users.findings.add(CREDIT_STATEMENT, key, f"{last} {currency}", balance.available)
    for user, currency in sorted({*owned, *held, *stated}):
        users.findings.add(CREDIT_CONSERVED, ACCOUNTS + user.encode(), f"a balance in {currency}", "none")
    return accounts


def _is_possible(hold: Hold) -> bool:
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
        async with aclosing(_records(self._users, HOLDS, Hold, after.removesuffix(":authorise"))) as holds:
            async for name, hold in holds:
                if _is_possible(hold):
                    key = f"{name}:authorise"
                    charge = Charge(key, hold.currency, hold.amount, hold.captured, hold.refunded, hold.is_released)
                    page.append(ChargeEntry(key, charge, hold.user_id))
                if len(page) == LIST_MAX:
                    break
        return page

    async def refunds(self, after: str = "") -> list[RefundEntry]:
        page: list[RefundEntry] = []
        async with aclosing(_records(self._users, RECEIPTS, Receipt, after)) as receipts:
            async for key, receipt in receipts:
                asked = receipt.request
                if receipt.refusal is None and asked.operation in ("refund", "grant"):
                    charge = "" if asked.operation == "grant" else f"{key.rpartition(':')[0]}:authorise"
                    page.append(RefundEntry(key, key, charge, asked.amount, asked.currency, "succeeded", asked.user_id))
                if len(page) == LIST_MAX:
                    break
        return page
