"""The migrations of the order service's records. `services/shared/store/migrations.py` runs them."""

from __future__ import annotations

from typing import Final

import kvstore
from services.contracts.orders import RefundOrigin
from services.contracts.states import RefundState
from services.orders.order.order_store import OrderStore
from services.orders.records.damage import report_damage
from services.orders.records.orders import Refund, decode_refund
from services.orders.rules.draft import PAYMENT_JOB, Draft, FullOrder, payment_subject
from services.orders.rules.reconciliation_rules import reverse, set_disputes
from services.shared.store.ids import now_ms
from services.shared.store.migrations import Conversion, Migration, Migrations
from services.shared.store.owners import Service
from services.shared.work import jobs


def _is_chargeback(record: kvstore.Record) -> bool:
    return b'"origin":"chargeback"' in record.value and b'"state":"succeeded"' in record.value


def is_unmigrated(found: FullOrder) -> bool:
    """Return whether an order still has a chargeback as a refund: it was skipped as damaged, or was just restored."""
    return any(_is_chargeback_refund(one) for one in found.refunds.values())


def _is_chargeback_refund(refund: Refund) -> bool:
    return refund.origin is RefundOrigin.CHARGEBACK and refund.state is RefundState.SUCCEEDED


async def _to_dispute(store: kvstore.Client, record: kvstore.Record) -> Conversion:
    """1.0.0 recorded a chargeback as a refund. Reverse all such refunds of the order, which also cancels their credit
    notes, and open a dispute for their sum. The refundable money stays the same. A job then asks the provider whether
    the bank has decided."""
    refund = decode_refund(record.value)
    found = await OrderStore(store).read(refund.order_id)
    assert found is not None  # orders are never deleted
    draft, taken = Draft(found, now_ms()), 0
    for one in found.refunds.values():
        if _is_chargeback_refund(one):
            reverse(draft, one, "now_a_dispute")
            taken += one.amount
    if not taken:  # it was converted together with an earlier refund
        return Conversion([])
    set_disputes(draft, taken, 0)
    ask = jobs.put(Service.ORDERS, PAYMENT_JOB, payment_subject(refund.order_id, refund.attempt), once=True)
    return Conversion([*draft.operations(), ask], [draft.unchanged])


def _is_of_collected_links(record: kvstore.Record) -> bool:
    """1.0.0 collected the links to the unpaid orders of a mailbox that had got too many emails, and sent them in one.
    This email no longer exists."""
    return b"/order-links-" in record.key or b"/collected/" in record.key


async def _delete(store: kvstore.Client, record: kvstore.Record) -> Conversion:
    return Conversion([kvstore.Delete(record.key)])


MIGRATIONS: Final = Migrations(
    Service.ORDERS,
    Migration(1, "chargebacks become disputes", b"orders/refund/", _is_chargeback, _to_dispute),
    # This prefix covers the jobs in `orders/mail/` and the links in `orders/mailbox/`.
    Migration(2, "delete collected links and their jobs", b"orders/mail", _is_of_collected_links, _delete),
    Migration(3, "delete the dead letters of collected links", b"orders/parked/", _is_of_collected_links, _delete),
    report=report_damage,
)
