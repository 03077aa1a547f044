"""Runs all audit checks and builds the report.

The auditor reads each service's store at a fixed revision. If that revision is compacted early in the audit, it
restarts at a newer one.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

import msgspec
from msgspec import Struct

import kvstore
from services.admin.audit.audit_logs import check_audit_log
from services.admin.audit.between_services import check_event_delivery, read_delivery_progress
from services.admin.audit.books import BooksPass
from services.admin.audit.catalogue import check_catalogue
from services.admin.audit.credit import CreditBooks, check_ledger
from services.admin.audit.findings import CODES, Findings, Violation
from services.admin.audit.orders import missing_jobs, responses, stock
from services.admin.audit.orders.notes import check_notes
from services.admin.audit.orders.orders import OrderPass
from services.admin.audit.orders.prices import check_coupons
from services.admin.audit.plaintext import check_encrypted
from services.admin.audit.recorded_changes import check_recorded_changes
from services.admin.audit.shop import check_shop
from services.admin.audit.view import EXPIRED_REVISION_ADVICE, View
from services.orders.migrations import MIGRATIONS as ORDER_MIGRATIONS
from services.orders.payments.declines import DECLINED_CARDS
from services.orders.providers.provider import Books
from services.shared.store.owners import Service
from services.users.migrations import MIGRATIONS as USER_MIGRATIONS

# Three compactions in a row mean that the store retains too little history for its size.
ATTEMPTS_MAX: Final = 3
# An early compaction may be a single `kvstore compact`, and restarting costs little. A later one suggests that the
# audit outlasts the history, as the next attempt would.
RESTART_WITHIN_S: Final = 60.0

# A callback that receives (stage, records checked, total records). The total is 0 if it is unknown.
StageProgress = Callable[[str, int, int], None]


class CannotAudit(Exception):
    """The audit cannot be run. The message explains how to fix the problem."""


class Report(Struct, frozen=True):
    """The result of an audit.

    - `revision`: the audited revision of the order service's store.
    - `checked`: the number of records of each kind.
    - `counts`: the number of violations per code.
    - `violations`: details of the first violations of each code.
    - `books_unsettled`: the number of charges and refunds whose orders changed too often to be compared.
    """

    revision: int
    is_clean: bool
    checks: int
    checked: dict[str, int]
    counts: dict[str, int]
    violations: list[Violation]
    with_books: bool
    books_unsettled: int
    runs: int
    duration_s: float


async def audit(
    store: kvstore.Client,
    books: Books | Sequence[Books] = (),
    progress: StageProgress | None = None,
    *,
    users_store: kvstore.Client | None = None,
    declined_cards: int = DECLINED_CARDS,
) -> Report:
    """Audit both services' records, and compare them with any provider `books`.

    Pass `users_store` if the user service has a separate store. `declined_cards` must match the order service's limit.
    Raises `CannotAudit`, `ProviderUnknown` or `KvError` on failure, including when migrations are pending.
    """
    started_at = time.monotonic()
    await ORDER_MIGRATIONS.check(store)
    await USER_MIGRATIONS.check(users_store or store)
    for attempt in range(1, ATTEMPTS_MAX + 1):
        try:
            report = await _run(
                store,
                users_store or store,
                books if isinstance(books, Sequence) else [books],
                progress,
                declined_cards,
            )
        except kvstore.RevisionCompacted:
            if time.monotonic() - started_at >= RESTART_WITHIN_S:
                break
        else:
            duration_s = round(time.monotonic() - started_at, 3)
            return msgspec.structs.replace(report, runs=attempt, duration_s=duration_s)
    raise CannotAudit(
        f"the audited revision left the store's history before the audit ended. {EXPIRED_REVISION_ADVICE}"
    )


async def _run(
    store: kvstore.Client,
    users_store: kvstore.Client,
    books: Sequence[Books],
    progress: StageProgress | None,
    declined_cards: int,
) -> Report:
    findings = Findings()
    delivery = await read_delivery_progress(users_store)  # see `between_services.py` for the order of these three reads
    revision = (await store.range(b"orders/order/", limit=1)).revision
    view = View(store, revision, findings)
    users = View(users_store, (await users_store.range(b"users/user/", limit=1)).revision, findings)
    views = {Service.ORDERS: view, Service.USERS: users}

    def start_stage(name: str) -> None:
        if progress is not None:
            progress(name, 0, 0)

    start_stage("jobs")
    jobs = await missing_jobs.read_jobs(view)
    await missing_jobs.check_reconciliation_jobs(view, jobs)
    all_books = [*books, CreditBooks(View(users_store, 0, findings))]
    order_pass = OrderPass(
        view, jobs, [name for provider in all_books for name in provider.method.names_on_books], declined_cards
    )
    await order_pass.run(partial(progress, "orders") if progress else None)
    checked = {f"{kind}s": count for kind, count in order_pass.counts.items()}
    start_stage("notes, products and stock")
    checked["notes"] = await check_notes(view, jobs)
    checked["products"], skus = await check_catalogue(view)
    await stock.check_stock(view, order_pass.expected_stock, skus)
    checked["coupons"] = await check_coupons(view, order_pass.coupon_uses)
    await check_shop(view)
    await order_pass.unpaid_counts.check(view)
    await order_pass.unreserved_orders.check(view)
    await order_pass.limited_release_counts.check(view)
    start_stage("invoices")
    checked["invoices and credit notes"] = await order_pass.documents.finish()
    start_stage("indexes")
    checked["index entries"] = await order_pass.index_entries.check(view)
    checked["index entries"] += order_pass.staff_index.finish()
    start_stage("stored responses and carts")
    checked["stored responses"] = await responses.check_responses(view)
    checked["carts"] = await responses.check_carts(view) + await responses.check_guest_carts(view)
    start_stage("audit logs and accounts")
    checked["changes of prices and roles"] = await check_recorded_changes(view, users)
    checked["entries of audit logs"] = sum(
        [await check_audit_log(service_view, service) for service, service_view in views.items()]
    )
    checked |= await check_event_delivery(view, users, delivery, jobs)
    checked["accounts with credit"] = await check_ledger(users)
    start_stage("encryption")
    await check_encrypted(views)
    checked["jobs due"], checked["jobs parked"] = len(jobs.due), len(jobs.dead_lettered)
    start_stage("books")
    skipped_count = 0
    for names, provider in {provider.method.names_on_books: provider for provider in all_books}.items():
        expected_charges = [payment for name in names for payment in order_pass.expected_charges[name]]
        expected_refunds = [refund for name in names for refund in order_pass.expected_refunds[name]]
        books_pass = BooksPass(store, provider, findings, expected_charges, expected_refunds)
        await books_pass.run()
        for label, count in (
            ("charges on the books", books_pass.charges),
            ("refunds on the books", books_pass.refunds),
            ("charges of others", books_pass.foreign_count),
        ):
            checked[label] = checked.get(label, 0) + count
        skipped_count += books_pass.skipped_count
    return Report(
        revision=revision,
        is_clean=findings.total == 0,
        checks=len(CODES),
        checked=checked,
        counts=dict(sorted(findings.counts.items())),
        violations=findings.violations,
        with_books=bool(books),
        books_unsettled=skipped_count,
        runs=1,
        duration_s=0.0,
    )
