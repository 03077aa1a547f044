"""Reconciles a payment provider's books with the store.

Each charge on the books must match exactly one payment, and each refund exactly one of an order's refunds. Conversely,
all money recorded in the store must appear on the books.

Both systems may change during the audit, so the auditor reads the order, then the charge, then the order's revision. If
the revision has changed, it retries. Otherwise the two must agree, allowing for payments in flight.

Charges that other applications create on the same account have keys in a different format, and are only counted.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Iterable
from typing import Final, Protocol, TypeVar

from msgspec import Struct

import kvstore
from services.admin.audit.findings import Findings, declare
from services.admin.audit.view import View, batches
from services.contracts.orders import Disputes
from services.orders.providers.provider import Books, Charge, ChargeEntry, RefundEntry
from services.orders.records.orders import Payment, Refund, decode_order, decode_payment, decode_refund

CHARGE_UNKNOWN: Final = declare(
    "charge_unknown",
    "Every charge on the provider's books belongs to a payment that references it, or is fully refunded.",
)
CHARGE_TWICE: Final = declare("charge_twice", "No payment or refund appears on the provider's books more than once.")
CHARGE_AMOUNTS: Final = declare(
    "charge_amounts",
    "A charge's authorised, captured, refunded and charged-back amounts match its payment.",
)
CHARGE_MISSING: Final = declare(
    "charge_missing", "All authorised payments and successful refunds are on the provider's books."
)
REFUND_UNKNOWN: Final = declare(
    "refund_unknown", "Every refund on the provider's books corresponds to an order's refund."
)
REFUND_AMOUNTS: Final = declare(
    "refund_amounts_on_books", "The amount, charge and state of a refund on the books match the order's refund."
)

_KEY: Final = re.compile(r"([0-9]{1,16}):([0-9]{1,6}):(authorise|refund)(?:-([0-9]{1,6}))?")
_ORDERS_AT_ONCE: Final = 10
# Attempts at a consistent read of an order. Real orders do not change fast enough to exhaust them.
_READS_MAX: Final = 8

NONE: Final = range(1)
# A refund's state in the shop -> its allowed states on the books. Unlisted states must be equal. An externally settled
# refund appears on the books only if it first failed at the provider, which was possible up to 2.0.0.
_ON_BOOKS: Final[dict[str, tuple[str, ...]]] = {
    "pending": ("pending", "succeeded", "failed"), "settled_outside": ("failed",),
}  # fmt: skip


class OrderMoney(Struct, frozen=True):
    """An order's payments and refunds, keyed by number, as of `revision`."""

    revision: int
    payments: dict[int, Payment]
    refunds: dict[int, Refund]
    disputes: Disputes


class Entry(Protocol):
    @property
    def key(self) -> str: ...


E = TypeVar("E", bound=Entry)


class BooksPass:
    """A single pass over a provider's books.

    `charged` lists the payments (`order:attempt`) and `refunded` the refunds (`order:number`) that must appear there.
    """

    def __init__(
        self, store: kvstore.Client, books: Books, findings: Findings, charged: Iterable[str], refunded: Iterable[str]
    ) -> None:
        self._view = View(store, 0, findings)
        self._books = books
        self._findings = findings
        self._charged, self._refunded = set(charged), set(refunded)
        self.charges = self.refunds = self.foreign = self.unsettled = 0

    async def run(self) -> None:
        """Compare all charges and refunds. Raises `ProviderUnknown`."""
        seen: set[str] = set()

        def charge(entry: ChargeEntry, order: OrderMoney | None) -> None:
            order_id, attempt, _ = _parsed(entry.key)
            self._charged.discard(f"{order_id}:{attempt}")
            self._compare_charge(entry, order.payments.get(attempt) if order is not None else None, order)

        def refund(entry: RefundEntry, order: OrderMoney | None) -> None:
            order_id, _, number = _parsed(entry.key)
            self._refunded.discard(f"{order_id}:{number}")
            self._compare_refund(entry, order)

        self.charges = await self._walk(self._books.charges, lambda entry: entry.charge.id, charge, seen)
        self.refunds = await self._walk(self._books.refunds, lambda entry: entry.id, refund, seen)
        for name in sorted(self._charged):
            self._findings.add(CHARGE_MISSING, b"orders/payment/" + name.encode(), "a charge on the books", "none")
        for name in sorted(self._refunded):
            self._findings.add(CHARGE_MISSING, b"orders/refund/" + name.encode(), "a refund on the books", "none")

    async def _walk(
        self,
        read: Callable[[str], Awaitable[list[E]]],
        id_of: Callable[[E], str],
        compare: Callable[[E, OrderMoney | None], None],
        seen: set[str],
    ) -> int:
        count, after = 0, ""
        while entries := await read(after):
            count += len(entries)
            ours = {id_of(entry): entry for entry in entries if _KEY.fullmatch(entry.key)}
            self.foreign += len(entries) - len(ours)
            for name, entry in ours.items():
                if entry.key in seen:
                    self._findings.add(CHARGE_TWICE, entry.key.encode(), "a single entry", f"duplicate {name}")
                seen.add(entry.key)
            await self._page(ours, after, read, id_of, compare)
            after = id_of(entries[-1])
        return count

    async def _page(
        self,
        ours: dict[str, E],
        after: str,
        read: Callable[[str], Awaitable[list[E]]],
        id_of: Callable[[E], str],
        compare: Callable[[E, OrderMoney | None], None],
    ) -> None:
        waiting = dict(ours)
        for _ in range(_READS_MAX):
            if not waiting:
                return
            ids = sorted({_parsed(entry.key)[0] for entry in waiting.values()})
            before = await self._orders(ids)
            fresh = {id_of(entry): entry for entry in await read(after)}
            now = dict(zip(ids, await self._revisions(ids), strict=True))
            for name, entry in list(waiting.items()):
                order_id = _parsed(entry.key)[0]
                order = before[order_id]
                if name in fresh and now[order_id] == (order.revision if order is not None else 0):
                    compare(fresh[name], order)
                    del waiting[name]
        self.unsettled += len(waiting)

    async def _orders(self, ids: list[int]) -> dict[int, OrderMoney | None]:
        found: dict[int, OrderMoney | None] = {}
        for some in batches(ids, _ORDERS_AT_ONCE):
            ranges: list[kvstore.Range] = []
            for order_id in some:
                ranges.append(kvstore.Range(b"orders/order/%d" % order_id))
                for prefix in (b"orders/payment/%d/" % order_id, b"orders/refund/%d/" % order_id):
                    ranges.append(kvstore.Range(prefix, kvstore.prefix_end(prefix)))
            records = await self._view.read(ranges)
            for at, order_id in enumerate(some):
                orders, payments, refunds = records[3 * at : 3 * at + 3]
                found[order_id] = self._money_of(orders[0], payments, refunds) if orders else None
        return found

    def _money_of(
        self, stored: kvstore.Record, payments: tuple[kvstore.Record, ...], refunds: tuple[kvstore.Record, ...]
    ) -> OrderMoney:
        paid = [payment for record in payments if (payment := self._view.decode(decode_payment, record)) is not None]
        back = [refund for record in refunds if (refund := self._view.decode(decode_refund, record)) is not None]
        order = self._view.decode(decode_order, stored)
        parts = {one.attempt: one for one in paid}, {one.number: one for one in back}
        return OrderMoney(stored.mod_revision, *parts, order.disputes if order else Disputes())

    async def _revisions(self, ids: list[int]) -> list[int]:
        found = await self._view.get([b"orders/order/%d" % order_id for order_id in ids], keys_only=True)
        return [record.mod_revision if record is not None else 0 for record in found]

    # --- Comparisons --------------------------------------------------------------------------------------------------

    def _compare_charge(self, entry: ChargeEntry, payment: Payment | None, order: OrderMoney | None) -> None:
        key, charge = entry.key.encode(), entry.charge
        if payment is None or order is None:
            if not 0 < charge.captured == charge.refunded:  # staff fully refund charges orphaned by a restore
                self._findings.add(CHARGE_UNKNOWN, key, "a payment for this charge", "no payment")
            return
        if payment.provider not in self._books.method.names_on_books:
            self._findings.add(
                CHARGE_UNKNOWN, key, f"a charge at {payment.provider}", f"{charge.id} at another provider"
            )
            return
        if entry.user_id not in (0, payment.user_id):
            self._findings.add(CHARGE_UNKNOWN, key, f"a charge of user {payment.user_id}", f"user {entry.user_id}")
        may_be_late = payment.state in ("voided", "failed") and payment.flow in ("redirect", "qr")
        if may_be_late and 0 < charge.captured == charge.refunded:  # staff have refunded it at the provider
            return
        if payment.charge not in ("", charge.id):
            self._findings.add(CHARGE_UNKNOWN, key, f"the payment's charge {payment.charge}", charge.id)
        if payment.state == "created" or payment.failure == "withdrawn":
            self._findings.add(CHARGE_UNKNOWN, key, f"no charge, because the payment is {payment.state}", charge.id)
            return
        back = [one for one in order.refunds.values() if one.attempt == payment.attempt and not one.to_credit]
        charged_back = order.disputes.open + order.disputes.lost if payment.captured else 0
        sure = sum(one.amount for one in back if one.state == "succeeded")
        pending = sum(one.amount for one in back if one.state == "pending")
        twice = payment.given_twice  # the books may show this as either a refund or a chargeback
        authorised, captured = _expected(payment, charge)
        is_right = (
            charge.authorised in authorised
            and charge.captured in captured
            and sure <= charge.refunded <= sure + pending + twice
            and charged_back <= charge.charged_back <= charged_back + twice
            and sure + charged_back + twice <= charge.refunded + charge.charged_back
            and charge.refunded + charge.charged_back <= sure + charged_back + twice + pending
            and charge.currency == payment.currency
            and _may_be_voided(payment, charge)
        )
        if not is_right:
            expected = (
                f"{payment.state}: authorised {_words(authorised)}, captured {_words(captured)},"
                f" refunded {sure} to {sure + pending}, charged back {charged_back} {payment.currency}"
                f"{f', and {twice} more in either way' if twice else ''}"
            )
            found = (
                f"authorised {charge.authorised}, captured {charge.captured}, refunded {charge.refunded},"
                f" charged back {charge.charged_back} {charge.currency}{', voided' if charge.is_voided else ''}"
            )
            self._findings.add(CHARGE_AMOUNTS, key, expected, found)

    def _compare_refund(self, entry: RefundEntry, order: OrderMoney | None) -> None:
        _, attempt, number = _parsed(entry.key)
        refund = order.refunds.get(number) if order is not None else None
        key = entry.key.encode()
        if refund is None or order is None or refund.attempt != attempt:
            self._findings.add(REFUND_UNKNOWN, key, "a matching refund on the order", "no refund")
            return
        payment = order.payments.get(attempt)
        if payment is not None and entry.user_id not in (0, payment.user_id):
            self._findings.add(REFUND_UNKNOWN, key, f"a refund to user {payment.user_id}", f"user {entry.user_id}")
        states = _ON_BOOKS.get(refund.state, (refund.state,))
        expected = (refund.amount, refund.currency, payment.charge if payment and not refund.to_credit else "")
        if (entry.amount, entry.currency, entry.charge_id) != expected or entry.status not in states:
            found = f"{entry.amount} {entry.currency} of {entry.charge_id}, {entry.status}"
            self._findings.add(REFUND_AMOUNTS, key, f"{expected}, {' or '.join(states)}", found)


def _expected(payment: Payment, charge: Charge) -> tuple[range, range]:
    """Return the ranges of authorised and captured amounts that the books may show, given the payment's state."""
    held, taken = payment.authorised, payment.captured
    match str(payment.state):
        case "authorising" | "unknown" | "requires_action" | "voiding" if _may_be_taken(payment, charge):
            return range(payment.amount + 1), range(charge.authorised, charge.authorised + 1)
        case "authorising" | "unknown" | "requires_action":
            return range(payment.amount + 1), NONE
        case "voiding" | "voided":  # the customer may have approved it just before it was voided
            return range(payment.amount + 1), NONE
        case "failed":  # it may have been voided directly at the provider
            return range(payment.amount + 1) if charge.is_voided else NONE, NONE
        case "capturing":
            return range(held, held + 1), range(taken, taken + payment.capture_amount + 1)
        case _:
            return range(held, held + 1), range(taken, taken + 1)


def _may_be_taken(payment: Payment, charge: Charge) -> bool:
    """Return whether the provider has automatically captured a payment whose result the shop has not yet seen."""
    return payment.capture == "automatic" and not payment.authorised and charge.captured > 0


def _may_be_voided(payment: Payment, charge: Charge) -> bool:
    """Return whether `charge.is_voided` is consistent with the payment's state."""
    if payment.state == "voided":  # a charge that was never authorised needs no voiding
        return charge.is_voided or charge.authorised == 0
    return not charge.is_voided or payment.state in ("voiding", "failed", "requires_action", "authorising", "unknown")


def _words(amounts: range) -> str:
    return str(amounts[0]) if len(amounts) == 1 else f"{amounts[0]} to {amounts[-1]}"


def _parsed(key: str) -> tuple[int, int, int]:
    """Split a request key into (order id, attempt, refund number)."""
    match = _KEY.fullmatch(key)
    assert match is not None, key
    return int(match[1]), int(match[2]), int(match[4] or 1)
