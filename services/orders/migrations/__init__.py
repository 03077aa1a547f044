"""The order service's data migrations. Start with `MIGRATIONS`, which `services/shared/store/migrations.py` runs."""

from __future__ import annotations

from typing import Final

import kvstore
from services.orders.migrations import fulfilment, old_refunds, slow_refunds, stock
from services.orders.payments.unknown_payments import UNKNOWN_PAYMENTS
from services.orders.records.damage import report_damage
from services.orders.records.orders import ATTENTION_INDEX, EVENTS
from services.orders.records.prices import BUMP_PRICE_VERSION, DECISIONS_REQUIRED_KEY
from services.orders.records.products import STOCK
from services.orders.records.software_releases import RELEASE_4_0, RELEASE_5_0
from services.orders.records.withdrawals import DECLARATIONS
from services.shared.store.migrations import Conversion, EmptyStep, Migration, Migrations
from services.shared.store.owners import Service


def _is_link_digest(record: kvstore.Record) -> bool:
    """Return whether a record belongs to the digest of order links that 1.0.0 sent to rate-limited mailboxes."""
    return b"/order-links-" in record.key or b"/collected/" in record.key


async def _delete(store: kvstore.Client, record: kvstore.Record) -> Conversion:
    return Conversion([kvstore.Delete(record.key)])


async def _require_decisions(store: kvstore.Client) -> list[kvstore.Operation]:
    """Mark a shop as new, unless it has orders: one from 1.0.0 has no position either, and may need no migration."""
    if (await store.range(prefix=b"orders/order/", limit=1, keys_only=True)).records:
        return []
    return [kvstore.Put(DECISIONS_REQUIRED_KEY, b""), BUMP_PRICE_VERSION]


def _expires(record: kvstore.Record) -> bool:
    return record.lease != 0


async def _remove_expiry(store: kvstore.Client, record: kvstore.Record) -> Conversion:
    return Conversion([kvstore.Put(record.key, record.value)])


MIGRATIONS: Final = Migrations(
    Service.ORDERS,
    Migration(
        1, "convert chargebacks to disputes (now part of 9)", b"orders/refund/", lambda _: False, old_refunds.to_grant
    ),
    # This prefix covers the jobs in `orders/mail/` and the links in `orders/mailbox/`.
    Migration(2, "delete order link digests and their jobs", b"orders/mail", _is_link_digest, _delete),
    Migration(3, "delete dead-lettered order link digests", b"orders/parked/", _is_link_digest, _delete),
    Migration(4, "convert allocated stock counters to totals", STOCK, stock.is_old_stock, stock.convert_stock),
    Migration(5, "convert reservation kinds", b"orders/order/", stock.has_old_reservation, stock.convert_reservation),
    Migration(6, "delete the old counts of unpaid orders", b"orders/budget/count/", lambda _: True, _delete),
    Migration(7, "mark released orders", EVENTS, fulfilment.is_attended_event, fulfilment.mark_released),
    Migration(8, "add a grant to each refund", b"orders/refund/", old_refunds.has_no_grant, old_refunds.to_grant),
    Migration(9, "record outstanding refunds", b"orders/order/", old_refunds.may_owe, old_refunds.record_debts),
    Migration(
        10,
        "flag inferred refunds for review",
        b"orders/order/",
        old_refunds.has_grants_or_returns,
        old_refunds.review_refunds,
    ),
    Migration(11, "delete the shop-wide count of reserved units", b"orders/unpaid/count/shop", lambda _: True, _delete),
    Migration(12, "delete the index of unreserved orders", b"orders/unpaid/unreserved/", lambda _: True, _delete),
    Migration(
        13, "mark handovers as unknown", b"orders/order/", fulfilment.is_confirmed, fulfilment.mark_handover_unknown
    ),
    EmptyStep(14),  # 3.2.0
    EmptyStep(15),  # 3.3.0
    Migration(
        16,
        "resume polling pending refunds",
        slow_refunds.DEAD_LETTERS,
        slow_refunds.has_pending_code,
        slow_refunds.resume_polling,
    ),
    Migration(
        17,
        "clear the flags of slow refunds",
        ATTENTION_INDEX,
        slow_refunds.has_pending_code,
        slow_refunds.clear_pending_flag,
    ),
    EmptyStep(18),  # 3.4.0
    EmptyStep(19),  # 3.5.0
    EmptyStep(20),  # 3.6.0
    RELEASE_4_0,  # as an `EmptyStep`, it would keep the service closed while the next step scans all orders
    Migration(22, "count and index unreserved orders", b"orders/order/", stock.is_unreserved, stock.adopt_unreserved),
    Migration(23, "keep unmatched withdrawals", DECLARATIONS, _expires, _remove_expiry),
    Migration(24, "keep unmatched payments", UNKNOWN_PAYMENTS, _expires, _remove_expiry),
    RELEASE_5_0,
    report=report_damage,
    new_shop_writes=_require_decisions,
)
