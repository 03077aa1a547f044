"""Schema changes since the last release, under the names that `test_schemas.py` reports. Emptied at each release."""

from __future__ import annotations

from typing import Final

from services.orders.records.software_releases import RELEASE_4_0
from services.shared.store.migrations import Release

# Written only once the gate is enabled. For example: "orders.records.orders.Order.gift_note": RELEASE_4_0
GATED: Final[dict[str, Release]] = {
    "contracts.orders.HoldReason.undelivered": RELEASE_4_0,
    "contracts.orders.HoldReason.pickup_refunded": RELEASE_4_0,
    "contracts.catalogue.imports.Remark.code.blank_kept": RELEASE_4_0,
    "contracts.catalogue.imports.Remark.code.category_left_out": RELEASE_4_0,
    "contracts.catalogue.imports.Remark.code.changed_in_shop": RELEASE_4_0,
    "contracts.catalogue.imports.Remark.code.damaged_cell": RELEASE_4_0,
    "contracts.catalogue.imports.Remark.code.moved_row": RELEASE_4_0,
    "contracts.catalogue.imports.Remark.code.totals_row": RELEASE_4_0,
    "contracts.catalogue.imports.Remark.code.damaged_record": RELEASE_4_0,
    "contracts.catalogue.imports.Remark.code.count_used": RELEASE_4_0,
    "contracts.catalogue.imports.Remark.code.stock_untracked": RELEASE_4_0,
    "contracts.catalogue.imports.Remark.code.unknown_word": RELEASE_4_0,
    "orders.catalogue.import_export.imports.Import.answers": RELEASE_4_0,
    "job.move-orders-to-email": RELEASE_4_0,
    "job.move-orders-to-email.revision": RELEASE_4_0,
    "job.move-orders-to-email.start": RELEASE_4_0,
    "key.orders/email-change/": RELEASE_4_0,
    "orders.order.account_email.PendingEmailChange": RELEASE_4_0,
    "orders.records.orders.Order.availability_changes": RELEASE_4_0,
    "orders.records.orders.Order.coupon_claim": RELEASE_4_0,
    "orders.records.unreserved.WaitingOrder": RELEASE_4_0,
    "orders.rules.notifications.OrderEmail.unreserved-items": RELEASE_4_0,
    "key.orders/unpaid/waiting/": RELEASE_4_0,
    "event.order.back_in_stock": RELEASE_4_0,
    "event.order.sold_out": RELEASE_4_0,
    "contracts.events.ConfirmedData.is_test": RELEASE_4_0,
    "contracts.orders.HoldReason.test_payment": RELEASE_4_0,
    "orders.records.orders.Order.is_test": RELEASE_4_0,
}

# Written immediately. Say what the last release does with each, and why that does no harm.
HARMLESS: Final[dict[str, str]] = {
    "kvstore.client.queue.jobs.Job.detail": "3.6.0 ignores it, and drops it on a retry. The shop never writes it",
    "key.orders/prices/decisions-required": "only a new shop has it, and 3.6.0 cannot run there",
    "contracts.carts.QuoteProblem.shop_not_set_up": "only a new shop reports it, and 3.6.0 cannot run there",
    "contracts.catalogue.obstacles.Obstacle.code.shop_not_set_up": "only a new shop has it, and 3.6.0 cannot run there",
    "job.import-products.is_public": "3.6.0 ignores it, and it matters only in a new shop",
    "key.users/undone-erasure/": "3.6.0 never reads it",
    "key.orders/prices/invoices-elsewhere": "3.6.0 never reads it, and issues no invoices, as the owner chose",
    "orders.records.prices.StoredTables.charges_no_tax": "3.6.0 does so anyway. If it drops it, Setup asks again",
    "orders.records.prices.StoredTables.standard_rated": "3.6.0 does so anyway. If it drops it, Setup asks again",
    "key.orders/shop/backup/rollback": "3.6.0 never reads it",
    "key.orders/shop/backup/unchecked/": "3.6.0 never reads it. On one machine, all processes are upgraded together",
    "orders.records.rollbacks.FoundRollback": "3.6.0 never reads its key",
    "orders.records.rollbacks.UncheckedStart": "3.6.0 never reads its keys",
    "orders.records.restores.Restore.rollback_ms": "if 3.6.0 drops it, the review of a rollback may open once more",
    "orders.records.restores.Restore.unchecked_ms": "if 3.6.0 drops it, it is derived again from the unchecked starts",
    "key.orders/discarded-stock/": "3.6.0 never reads it, and restocks a removed variant's units as it always did",
    "key.orders/stock-discarded": "3.6.0 never reads it",
    "key.orders/former-category/": "3.6.0 never reads it, and ignores a deleted category as it always did",
    "orders.records.products.CategoryHistory": "3.6.0 never reads its keys",
    "contracts.catalogue.imports.Remark.column": "3.6.0 shows the remark without it",
    "contracts.catalogue.imports.Remark.current": "3.6.0 shows the remark without it",
    "contracts.catalogue.imports.Remark.product": "3.6.0 shows the remark without it",
    "orders.catalogue.import_export.imports.Import.questions": "3.6.0 shows a failed import, which changed nothing",
    "pages.visitor.cookie.Memory.checkout_entries": "it has its own cookie, which 3.6.0 ignores",
    "pages.visitor.cookie.Memory.is_warning": "3.6.0 shows the notice in green",
    "event.account.email_changed": "3.6.0 ignores it, so the orders keep their address, as they did in that release",
    "job.users.mail.language": "3.6.0 sends the email in the account's language",
    "shared.store.audit_log.Origin.language": "it describes a request in memory, and is never stored",
    "pages.visitor.cookie.Memory.file_answers": "3.6.0 drops it, which only loses a preselection",
    "contracts.orders.HoldReason.may_have_shipped": "3.6.0 keeps unknown codes, and a backup may predate the gate",
    "contracts.limited_releases.PlaceBody.pay_within_s": "3.6.0 always sends it",
    "orders.api.admission._OrderedLines.lines": "it reads a request, and longer orders wait for the gate",
    "key.*/nothing": "it is only ever deleted",
    "key.orders/settled-payment/": "3.6.0 never reads it, and may list the payment again",
    **{
        f"key.orders/lost/{name}": "3.6.0 never reads it"
        for name in ("", "contact/", "document/", "erased/", "open/", "period", "record/")
    },
    "orders.records.lost_period.LaterData": "3.6.0 never reads its key",
    "orders.records.lost_period.LostContact": "3.6.0 never reads its keys",
}
