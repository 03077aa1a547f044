"""All jobs of the order service: the handler of each kind, and the reasons why a job can become a dead letter."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

import kvstore
from kvstore import unstable
from services.orders.catalogue.import_export.imports import IMPORT_JOB, Imports
from services.orders.fulfilment.blocked_customers import HOLD_BLOCKED_JOB, hold_orders_of_blocked
from services.orders.fulfilment.old_parcels import OLD_PARCELS_JOB, deliver_old_parcels
from services.orders.fulfilment.withdrawals import match_withdrawal
from services.orders.invoices.issuing import (
    DOCUMENT_FAILED,
    FAILED_JOB,
    FORGET_BUYER,
    forget_buyer,
    issue_documents,
    issue_failed,
)
from services.orders.migrations import MIGRATIONS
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
from services.orders.privacy.erasure import FORGET_CUSTOMER, forget_customer, forget_order
from services.orders.providers.provider import Provider
from services.orders.records.invoices import ISSUE_JOB
from services.orders.records.withdrawals import MATCH_JOB
from services.orders.rules.contact_rules import CHECK_CORRECTION_JOB, check_correction
from services.orders.rules.draft import FORGET_ORDER
from services.shared.emails.mailers import EMAIL_REFUSED, MAILER_FAILED, TEMPLATE_FAILED
from services.shared.work.worker import Handler, Worker

# The reasons for which a job may be dead-lettered, and what staff can do. `internal`, a bug, is not in the list.
PARK_REASONS: Final = {
    PROVIDER_UNKNOWN: "The provider gave no usable response for hours. Retry when it works again.",
    PROVIDER_BUSY: "The provider accepted no request for hours. It is too busy, or it does not accept the shop's API"
    " key. The worker's log has its message. Retry when the cause is gone.",
    PROVIDER_PENDING: "The provider has had no result for hours. Ask the provider, then retry.",
    PROVIDER_MISSING: "No worker has the provider of this payment. Start the workers with it (`--provider`), then"
    " retry.",
    PAYMENT_MOVED: "The payment changed during each attempt. Retry.",
    VOID_REFUSED: "The provider refuses to void an authorisation. Ask the provider, then retry.",
    DOCUMENT_FAILED: "An invoice or a credit note cannot be made. The worker's log says why. Correct it, then retry.",
    "contended": "Others kept changing the order. Retry.",
    MAILER_FAILED: "The mail server took no email for hours. The service's log says why. Retry when it works again.",
    EMAIL_REFUSED: "The mail server refuses this email or its recipient. If the cause is at the server, correct it,"
    " then retry.",
    TEMPLATE_FAILED: "The template of an email has an error. The service's log names it. Correct it, restart the"
    " service, then retry.",
    Worker.STORE_REFUSED: "The store refuses the change. The worker's log says why. Correct the cause, then retry.",
    Worker.UNREADABLE: "This version cannot read the job: a newer version wrote it, or it is damaged. Upgrade all"
    " workers, then retry.",
    Worker.UNKNOWN_KIND: "No worker knows this kind of job. Perhaps all have an older version. Upgrade them, then"
    " retry.",
}


class OrderJobs:
    """The handlers of one worker process. `share` returns the worker's fraction of the queue, from 0 to 1."""

    def __init__(self, store: kvstore.Client, *providers: Provider, share: Callable[[], float] = lambda: 1.0) -> None:
        orders, payments = OrderStore(store), PaymentJobs(store, providers, share)
        self.on_dead_letter: Final = payments.on_dead_letter
        self.handlers: Final[dict[str, Handler]] = {
            **payments.handlers,
            HOLD_BLOCKED_JOB: partial(hold_orders_of_blocked, store, orders),
            OLD_PARCELS_JOB: partial(deliver_old_parcels, orders),
            MATCH_JOB: partial(match_withdrawal, store, orders),
            ISSUE_JOB: partial(issue_documents, store),
            FAILED_JOB: partial(issue_failed, store, orders),
            FORGET_BUYER: partial(forget_buyer, store),
            IMPORT_JOB: partial(_import, store, Imports(store)),
            FORGET_CUSTOMER: partial(forget_customer, store, orders),
            FORGET_ORDER: partial(forget_order, store, orders),
            CHECK_CORRECTION_JOB: partial(_check_correction, orders),
        }


async def _check_correction(orders: OrderStore, run: unstable.JobRun) -> None:
    order_id, corrected_ms = map(int, run.job.subject.split("-"))
    await orders.finish(run, order_id, partial(check_correction, corrected_ms=corrected_ms))


async def _import(store: kvstore.Client, imports: Imports, run: unstable.JobRun) -> None:
    """Run an import, after the migrations. If a backup of 1.0.0 was just restored, it would otherwise find no stock,
    and add the stock of its file a second time."""
    await MIGRATIONS.run(store)
    await imports.run(run)
