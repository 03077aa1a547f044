from __future__ import annotations

from collections import Counter
from functools import cache

import kvstore
from services.admin.audit.orders.orders import ORDERS
from services.contracts.orders import RefundOrigin
from services.contracts.states import RefundState
from services.orders.emails.template_values import EXAMPLES
from services.orders.order.order_store import OrderStore
from services.orders.records.orders import decode_order
from services.orders.rules.notifications import OrderEmail
from services.shared.emails.rendering import Templates
from tests.support.fakes.mail_server import EmailServer


async def lost_emails(store: kvstore.Client, server: EmailServer) -> tuple[int, list[str]]:
    """Return the number of expected emails, and a description of each missing one. Duplicates count once."""
    expected: Counter[tuple[str, OrderEmail]] = Counter()
    orders = OrderStore(store)
    async for record in store.scan(prefix=ORDERS):
        order = decode_order(record.value)
        stored = await orders.read(order.id) if order.is_mailed else None
        if stored is None or not stored.has_address:
            continue
        refunds = [refund for refund in stored.refunds.values() if refund.origin is RefundOrigin.SHOP]
        expected[order.number, OrderEmail.RECEIVED] = int(not order.with_payment)
        expected[order.number, OrderEmail.PAID] = int(bool(order.captured and order.shipments))
        expected[order.number, OrderEmail.SHIPPED] = order.shipments
        expected[order.number, OrderEmail.REFUNDED] = sum(refund.state is RefundState.SUCCEEDED for refund in refunds)
        # A delayed email is outdated, and is not sent, if staff or a chargeback have since resolved the grant.
        latest_by_grant = {refund.grant: refund for _, refund in sorted(stored.refunds.items())}
        unresolved_refunds = [
            refund
            for refund in refunds
            if refund is latest_by_grant[refund.grant] and stored.grants[refund.grant].outstanding
        ]
        expected[order.number, OrderEmail.REFUND_FAILED] = sum(
            bool(refund.provider_id) and refund.state is RefundState.FAILED for refund in unresolved_refunds
        )
    received = Counter({str(message["Message-ID"]): str(message["Subject"]) for _, message in server.mails}.values())
    lost = [
        f"{kind} {number}"
        for (number, kind), count in expected.items()
        for _ in range(count - sum(received[subject.format(number)] for subject in _subjects(kind)))
    ]
    return expected.total(), lost


@cache
def _subjects(kind: OrderEmail) -> set[str]:
    """Return an email's subject in each language, with {} in place of the order number."""
    values = EXAMPLES[kind] | {"number": "{}"}
    return {Templates().write("", kind, "", language, values).subject for language in ("en", "zh")}
