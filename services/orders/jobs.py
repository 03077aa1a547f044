"""The order service's job handlers and dead-letter reasons."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

import kvstore
from kvstore import unstable
from services.orders.catalogue.import_export.imports import IMPORT_JOB, Imports
from services.orders.fulfilment.blocked_customers import HOLD_BLOCKED_JOB, hold_blocked_orders
from services.orders.fulfilment.old_parcels import OLD_PARCELS_JOB, deliver_old_parcels
from services.orders.fulfilment.withdrawals import match_withdrawal
from services.orders.invoices.issuing import (
    DOCUMENT_FAILED,
    FAILED_JOB,
    FORGET_BUYER,
    forget_buyer,
    issue_documents,
    retry_failed_documents,
)
from services.orders.migrations import MIGRATIONS
from services.orders.order.account_email import MOVE_ORDERS_JOB, move_orders
from services.orders.order.order_store import OrderStore
from services.orders.payments.payment_jobs import (
    PAYMENT_MOVED,
    PROVIDER_BUSY,
    PROVIDER_MISSING,
    PROVIDER_PENDING,
    PROVIDER_UNKNOWN,
    VOID_REFUSED,
    PaymentJobs,
)
from services.orders.privacy.erasure import FORGET_CUSTOMER_JOB, forget_customer, forget_order
from services.orders.providers.provider import Provider
from services.orders.records.invoices import ISSUE_JOB
from services.orders.records.withdrawals import MATCH_JOB
from services.orders.rules.contact_rules import CHECK_CORRECTION_JOB, check_correction
from services.orders.rules.draft import FORGET_ORDER_JOB
from services.shared.emails.mailers import EMAIL_REFUSED, MAILER_FAILED, TEMPLATE_FAILED
from services.shared.work.worker import Handler, Worker

# Why a job can be dead-lettered, and what staff should do. `internal`, which indicates a bug, is not listed.
DEAD_LETTER_REASONS: Final = {
    PROVIDER_UNKNOWN: "The provider returned no usable response for hours. Retry once it has recovered.",
    PROVIDER_BUSY: "The provider rejected requests for hours, because it is overloaded or does not accept the shop's "
    "API key. Check the worker's log, fix the cause, then retry.",
    PROVIDER_PENDING: "The request has been pending at the provider for hours. Contact the provider, then retry.",
    PROVIDER_MISSING: "No worker is configured with this payment's provider. Restart the workers with `--provider`, "
    "then retry.",
    PAYMENT_MOVED: "The payment changed during each attempt. Retry.",
    VOID_REFUSED: "The provider refused to void an authorisation. Contact the provider, then retry.",
    DOCUMENT_FAILED: "An invoice or credit note could not be issued. Check the worker's log, fix the cause, then "
    "retry.",
    "contended": "There were too many concurrent updates to the order. Retry.",
    MAILER_FAILED: "The mail server has been failing for hours. Check the service's log, and retry once the server "
    "has recovered.",
    EMAIL_REFUSED: "The mail server rejected this email or its recipient. If the address is correct, ask your email "
    "provider to allow sending to other domains, then retry. Otherwise discard the email.",
    TEMPLATE_FAILED: "An email template contains an error. Check the service's log, fix the template, restart the "
    "service, then retry.",
    Worker.STORE_REFUSED: "The store rejected the write. Check the worker's log, fix the cause, then retry.",
    Worker.UNREADABLE: "This version cannot read the job: a newer version wrote it, or it is damaged. Upgrade all"
    " workers, then retry.",
    Worker.UNKNOWN_KIND: "No worker recognises this kind of job, possibly because they run an older version. Upgrade "
    "them, then retry.",
}


class OrderJobs:
    """The handlers of one worker process. `share` returns the worker's fraction of the queue, from 0 to 1."""

    def __init__(self, store: kvstore.Client, *providers: Provider, share: Callable[[], float] = lambda: 1.0) -> None:
        orders = OrderStore(store)
        payments = PaymentJobs(store, providers, share)
        self.on_dead_letter: Final = payments.on_dead_letter
        self.handlers: Final[dict[str, Handler]] = {
            **payments.handlers,
            HOLD_BLOCKED_JOB: partial(hold_blocked_orders, store, orders),
            OLD_PARCELS_JOB: partial(deliver_old_parcels, orders),
            MATCH_JOB: partial(match_withdrawal, store, orders),
            ISSUE_JOB: partial(issue_documents, store),
            FAILED_JOB: partial(retry_failed_documents, store, orders),
            FORGET_BUYER: partial(forget_buyer, store),
            IMPORT_JOB: partial(_run_import, store, Imports(store)),
            FORGET_CUSTOMER_JOB: partial(forget_customer, store, orders),
            FORGET_ORDER_JOB: partial(forget_order, store, orders),
            MOVE_ORDERS_JOB: partial(move_orders, store, orders),
            CHECK_CORRECTION_JOB: partial(_check_correction, orders),
        }


async def _check_correction(orders: OrderStore, run: unstable.JobRun) -> None:
    order_id, corrected_ms = map(int, run.job.subject.split("-"))
    await orders.finish(run, order_id, partial(check_correction, corrected_ms=corrected_ms))


async def _run_import(store: kvstore.Client, imports: Imports, run: unstable.JobRun) -> None:
    """Run an import, applying any pending startup migrations first.

    Otherwise, just after restoring a 1.0.0 backup, the import would see no stock and add the file's quantities a second
    time.
    """
    await MIGRATIONS.run(store)
    await imports.run(run)
