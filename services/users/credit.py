"""The store credit ledger.

It is changed only by the order service (`api/credit.py`), and by the operator after a restore
(`services/admin/reconcile_credit.py`).

| key, after `users/` | value |
|---|---|
| `credit/{user}` | `CreditAccount`: the balances |
| `credit-entry/{user}/{number}` | `CreditEntry`: a statement line |
| `credit-hold/{order}:{attempt}` | `Hold`: the credit reserved for one payment |
| `credit-receipt/{key}` | `Receipt`: a request and its result |
| `credit-granted/{currency}` | `DailyGrantTotal`: the total granted on the latest day with a grant |
| `credit-closed` | non-empty during reconciliation. Its revision reveals a restore |

Rules
1. A request's effect and receipt are written in one transaction. Receipts never expire, so requests are idempotent
   however late they are retried. Rejected requests get receipts too.
2. If a release arrives before its hold, the hold is rejected with `released`.
3. A hold is captured once, which releases the remainder. Holds never expire, because only the order service knows
   whether they are still needed.
4. An erased account receives no grants or refunds, since nobody could spend them. Its holds can still be captured or
   released.
5. These are accounting records that identify people only by id, so they survive erasure.
6. Only grants create credit, and they have a daily limit, which bounds the damage if the signing secret is stolen.
7. A restored ledger may contain credit that has since been spent, so it rejects all requests until it is reconciled.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Final, NamedTuple, TypeVar

import msgspec
from msgspec import Struct
from msgspec.structs import replace

import kvstore
from services.contracts.credit import (
    CREDIT_MAX,
    DAILY_GRANT_LIMIT,
    BalanceBody,
    CreditBody,
    CreditEntryBody,
    CreditOperation,
    CreditRefusal,
    CreditRequest,
    CreditResult,
    Hold,
)
from services.shared.api.paging import Page, PageQuery, read_page
from services.shared.problems import Problem
from services.shared.store.records import body_of, encode, record_of, revision_of
from services.users.records import user_key

ACCOUNTS: Final = b"users/credit/"
ENTRIES: Final = b"users/credit-entry/"
HOLDS: Final = b"users/credit-hold/"
RECEIPTS: Final = b"users/credit-receipt/"
_DAILY_GRANTS_PREFIX: Final = b"users/credit-granted/"
_CLOSED_KEY: Final = b"users/credit-closed"
# Rewrite the `_CLOSED_KEY` record after this many revisions. A gap ten times as large would be mistaken for a restore.
_REWRITE_AFTER_REVISIONS: Final = 10**9
_DAY_MS: Final = 24 * 3_600_000

_KEY_VERBS: Final = {
    CreditOperation.HOLD: "authorise",
    CreditOperation.CAPTURE: "capture",
    CreditOperation.RELEASE: "void",
    CreditOperation.REFUND: "refund",
    CreditOperation.GRANT: "refund",
}
T = TypeVar("T")


class Balance(Struct, frozen=True):
    available: int = 0
    held: int = 0


class CreditAccount(Struct, frozen=True, tag_field="v", tag=1):
    """A user's balances by currency, and the number of statement lines."""

    balances: dict[str, Balance] = {}
    entries: int = 0


class CreditEntry(Struct, frozen=True, tag_field="v", tag=1):
    """A statement line: request `key` changed the available credit by `amount`, leaving `available`."""

    number: int
    operation: CreditOperation
    key: str
    amount: int
    currency: str
    available: int
    created_ms: int


class Receipt(Struct, frozen=True, tag_field="v", tag=1):
    """A processed request, which took effect unless `refusal` is set."""

    request: CreditRequest
    refusal: CreditRefusal | None = None


class DailyGrantTotal(Struct, frozen=True, tag_field="v", tag=1):
    """The total credit granted on `day`, which counts UTC days since the Unix epoch."""

    day: int
    amount: int


class OrderCredit(NamedTuple):
    """One order's ledger records: holds by `order:attempt`, and receipts by request key."""

    holds: dict[str, Hold]
    receipts: dict[str, Receipt]

    def sums(self) -> tuple[Counter[tuple[int, str]], Counter[tuple[int, str]]]:
        """Return the records' net effect on available and held credit, by user and currency."""
        available: Counter[tuple[int, str]] = Counter()
        held: Counter[tuple[int, str]] = Counter()
        for hold in self.holds.values():
            reserved = 0 if hold.captured or hold.is_released else hold.amount
            available[hold.user_id, hold.currency] += hold.refunded - hold.captured - reserved
            held[hold.user_id, hold.currency] += reserved
        for receipt in self.receipts.values():
            if receipt.refusal is None and receipt.request.operation is CreditOperation.GRANT:
                available[receipt.request.user_id, receipt.request.currency] += receipt.request.amount
        return available, held


class LedgerClosed(Exception):
    """The ledger is awaiting reconciliation. The request had no effect and can be retried."""


class _AccountStatus(Struct, frozen=True):
    """The only account field that the ledger needs, which is readable without decryption."""

    is_blocked: bool = False


class CreditLedger:
    def __init__(
        self, store: kvstore.Client, clock_ms: Callable[[], int], daily_limit: int = DAILY_GRANT_LIMIT
    ) -> None:
        """`daily_limit` caps the total granted per day, in minor units of each currency."""
        self._daily_limit = daily_limit
        self._store = store
        self._clock_ms = clock_ms

    async def balances(self, user_id: int) -> CreditBody:
        record = await self._store.get(_account_key(user_id))
        account = msgspec.json.decode(record.value, type=CreditAccount) if record is not None else CreditAccount()
        return CreditBody(
            [
                BalanceBody(currency, balance.available, balance.held)
                for currency, balance in sorted(account.balances.items())
            ]
        )

    async def statement(self, user_id: int, query: PageQuery) -> Page[CreditEntryBody]:
        """Return a page of a user's statement, newest first. Raises `Problem` `invalid_parameter`."""
        page = await read_page(self._store, _entries_prefix(user_id), query, reverse=True)
        entries = (msgspec.json.decode(record.value, type=CreditEntry) for record in page.data)
        return page.with_items(
            body_of(CreditEntryBody, entry, order_id=int(entry.key.partition(":")[0])) for entry in entries
        )

    async def execute(self, request: CreditRequest) -> CreditResult:
        """Execute a request, or replay its stored result. Raises `LedgerClosed` or `Problem` `invalid_body`."""
        _validate(request)
        hold_key = HOLDS + _payment_id(request).encode()

        async def body(txn: kvstore.Transaction) -> CreditResult:
            await _check_open(txn)
            receipt = await _read(txn, RECEIPTS + request.key.encode(), Receipt)
            hold = await _read(txn, hold_key, Hold)
            if receipt is not None:
                is_key_reused = request.operation is not None and request != receipt.request
                refusal = receipt.refusal or (CreditRefusal.KEY_REUSED if is_key_reused else None)
                return CreditResult(refusal is None, refusal, hold, receipt.request.amount)
            if request.operation is None:
                return CreditResult(False, None, hold)
            outcome = await self._apply(txn, request, hold)
            refusal = outcome if isinstance(outcome, CreditRefusal) else None
            if isinstance(outcome, Hold):
                hold = outcome
                txn.put(hold_key, encode(hold))
            txn.put(RECEIPTS + request.key.encode(), encode(Receipt(request, refusal)))
            return CreditResult(refusal is None, refusal, hold, request.amount)

        return await self._store.run_transaction(body)

    async def set_closed(self, is_closed: bool) -> None:
        await self._store.put(_CLOSED_KEY, b"closed" if is_closed else b"")

    async def correct(
        self, order_id: int, reconcile: Callable[[OrderCredit], OrderCredit], *, writes: bool
    ) -> dict[tuple[int, str], int] | None:
        """Replace an order's records with the result of `reconcile`, and adjust balances, even below zero.

        Return the changes in available credit by user and currency, or None if the records were already correct. If
        `writes` is false, this is a dry run.
        """

        async def body(txn: kvstore.Transaction) -> dict[tuple[int, str], int] | None:
            old = OrderCredit(
                await _read_for_order(txn, HOLDS, order_id, Hold),
                await _read_for_order(txn, RECEIPTS, order_id, Receipt),
            )
            if (new := reconcile(old)) == old:
                return None
            (available, held), (available_before, held_before) = new.sums(), old.sums()
            available.subtract(available_before)
            held.subtract(held_before)
            if writes:
                for prefix, before, after in ((HOLDS, old.holds, new.holds), (RECEIPTS, old.receipts, new.receipts)):
                    for name in before.keys() - after.keys():
                        txn.delete(prefix + name.encode())
                    for name, record in after.items():
                        txn.put(prefix + name.encode(), encode(record))
                for (user_id, currency), amount in available.items():
                    correction = CreditRequest(str(order_id), CreditOperation.CORRECTION)
                    await self._adjust_balance(txn, correction, user_id, currency, amount, held[user_id, currency])
            return {balance_key: amount for balance_key, amount in available.items() if amount}

        return await self._store.run_transaction(body)

    async def _grant(self, txn: kvstore.Transaction, request: CreditRequest) -> CreditRefusal | None:
        key = _DAILY_GRANTS_PREFIX + request.currency.encode()
        today = self._clock_ms() // _DAY_MS
        daily_total = await _read(txn, key, DailyGrantTotal)
        if daily_total is None or daily_total.day < today:
            daily_total = DailyGrantTotal(today, 0)
        if daily_total.amount + request.amount > self._daily_limit:
            return CreditRefusal.DAILY_LIMIT
        refusal = await self._adjust_balance(txn, request, request.user_id, request.currency, request.amount, 0)
        if refusal is None:
            txn.put(key, encode(DailyGrantTotal(daily_total.day, daily_total.amount + request.amount)))
        return refusal

    async def _apply(
        self, txn: kvstore.Transaction, request: CreditRequest, hold: Hold | None
    ) -> CreditRefusal | Hold | None:
        """Apply a request within `txn`. Return the reason for rejecting it, or the hold if that changed."""
        operation = request.operation
        amount = request.amount
        if operation is CreditOperation.GRANT:
            return await self._grant(txn, request)
        if operation is CreditOperation.HOLD:
            new_hold = Hold(request.user_id, amount, request.currency)
            refusal = await self._adjust_balance(txn, request, new_hold.user_id, new_hold.currency, -amount, amount)
            return refusal or new_hold
        if hold is None:
            if operation is not CreditOperation.RELEASE:
                return CreditRefusal.NO_HOLD
            late_hold = CreditRequest(f"{_payment_id(request)}:authorise")
            if await txn.get(RECEIPTS + late_hold.key.encode()) is None:
                txn.put(RECEIPTS + late_hold.key.encode(), encode(Receipt(late_hold, CreditRefusal.RELEASED)))
            return None
        if hold.is_released:
            return None if operation is CreditOperation.RELEASE else CreditRefusal.RELEASED
        if operation is CreditOperation.REFUND:
            if request.currency != hold.currency or amount > hold.captured - hold.refunded:
                return CreditRefusal.NOT_ENOUGH
            updated_hold = replace(hold, refunded=hold.refunded + amount)
            available = amount
            held = 0
        elif hold.captured:
            return CreditRefusal.CAPTURED
        elif operation is CreditOperation.RELEASE:
            updated_hold = replace(hold, is_released=True)
            available = hold.amount
            held = -hold.amount
        elif request.currency != hold.currency or amount > hold.amount:
            return CreditRefusal.NOT_ENOUGH
        else:
            updated_hold = replace(hold, captured=amount)
            available = hold.amount - amount
            held = -hold.amount
        return await self._adjust_balance(txn, request, hold.user_id, hold.currency, available, held) or updated_hold

    async def _adjust_balance(
        self,
        txn: kvstore.Transaction,
        request: CreditRequest,
        user_id: int,
        currency: str,
        available_delta: int,
        held_delta: int,
    ) -> CreditRefusal | None:
        """Adjust a balance and write its statement line, or return the reason for rejecting the change."""
        operation = request.operation
        assert operation is not None
        if operation in (CreditOperation.HOLD, CreditOperation.REFUND, CreditOperation.GRANT):
            status = await _read(txn, user_key(user_id), _AccountStatus)
            if status is None:
                return CreditRefusal.NO_ACCOUNT
            if status.is_blocked and operation is CreditOperation.HOLD:
                return CreditRefusal.ACCOUNT_BLOCKED
        account = await _read(txn, _account_key(user_id), CreditAccount) or CreditAccount()
        before = account.balances.get(currency, Balance())
        after = Balance(before.available + available_delta, before.held + held_delta)
        if after.available < 0 and operation is CreditOperation.HOLD:
            return CreditRefusal.NOT_ENOUGH
        if after.available + after.held > CREDIT_MAX and operation is not CreditOperation.CORRECTION:
            return CreditRefusal.TOO_MUCH
        number = account.entries + bool(available_delta)
        if available_delta:
            entry = CreditEntry(
                number, operation, request.key, available_delta, currency, after.available, self._clock_ms()
            )
            txn.put(b"%b%016d" % (_entries_prefix(user_id), number), encode(entry))
        txn.put(_account_key(user_id), encode(CreditAccount({**account.balances, currency: after}, number)))
        return None


def _validate(request: CreditRequest) -> None:
    if request.operation is None:
        return
    verb = request.key.rpartition(":")[2].partition("-")[0]
    has_amount = request.amount > 0 and bool(request.currency)
    needs_amount = request.operation is not CreditOperation.RELEASE
    if verb != _KEY_VERBS.get(request.operation) or has_amount != needs_amount:
        raise Problem("invalid_body", f"Invalid key or amount for the operation {request.operation}")


async def _check_open(txn: kvstore.Transaction) -> None:
    """Raise `LedgerClosed` after a restore or during reconciliation."""
    result = await txn.range(_CLOSED_KEY)
    record = record_of(result)
    if result.is_from_backup(record) or (record is not None and record.value):
        raise LedgerClosed
    if result.revision - revision_of(record) > _REWRITE_AFTER_REVISIONS:
        txn.put(_CLOSED_KEY, b"")


async def _read_for_order(txn: kvstore.Transaction, prefix: bytes, order_id: int, record_type: type[T]) -> dict[str, T]:
    result = await txn.range(prefix=b"%b%d:" % (prefix, order_id))
    return {
        record.key[len(prefix) :].decode(): msgspec.json.decode(record.value, type=record_type)
        for record in result.records
    }


async def _read(txn: kvstore.Transaction, key: bytes, record_type: type[T]) -> T | None:
    record = await txn.get(key)
    return msgspec.json.decode(record.value, type=record_type) if record is not None else None


def _payment_id(request: CreditRequest) -> str:
    return request.key.rpartition(":")[0]


def _account_key(user_id: int) -> bytes:
    return b"%b%d" % (ACCOUNTS, user_id)


def _entries_prefix(user_id: int) -> bytes:
    return b"%b%d/" % (ENTRIES, user_id)
