"""Checks that no order email was lost."""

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
from services.shared.emails.writing import Templates
from tests.support.fakes.mail_server import EmailServer


async def lost_emails(store: kvstore.Client, server: EmailServer) -> tuple[int, list[str]]:
    """Return the number of expected emails, and a description of each missing one. Duplicates count once."""
    wanted: Counter[tuple[str, OrderEmail]] = Counter()
    orders = OrderStore(store)
    async for record in store.scan(prefix=ORDERS):
        order = decode_order(record.value)
        found = await orders.read(order.id) if order.is_mailed else None
        if found is None or not found.has_address:
            continue
        refunds = [one for one in found.refunds.values() if one.origin is RefundOrigin.SHOP]
        wanted[order.number, OrderEmail.RECEIVED] = int(not order.with_payment)
        wanted[order.number, OrderEmail.PAID] = int(bool(order.captured and order.shipments))
        wanted[order.number, OrderEmail.SHIPPED] = order.shipments
        wanted[order.number, OrderEmail.REFUNDED] = sum(one.state is RefundState.SUCCEEDED for one in refunds)
        # If staff have since retried, paid or withdrawn the grant, a delayed email is outdated and is not sent.
        latest = {one.grant: one for _, one in sorted(found.refunds.items())}
        unanswered = [one for one in refunds if one is latest[one.grant] and not found.grants[one.grant].note]
        wanted[order.number, OrderEmail.REFUND_FAILED] = sum(
            bool(one.provider_id) and one.state is RefundState.FAILED for one in unanswered
        )
    got = Counter({str(message["Message-ID"]): str(message["Subject"]) for _, message in server.mails}.values())
    lost = [
        f"{kind} {number}"
        for (number, kind), count in wanted.items()
        for _ in range(count - sum(got[subject.format(number)] for subject in _subjects(kind)))
    ]
    return wanted.total(), lost


@cache
def _subjects(kind: OrderEmail) -> set[str]:
    """Return an email's subject in each language, with {} in place of the order number."""
    values = EXAMPLES[kind] | {"number": "{}"}
    return {Templates().write("", kind, "", language, values).subject for language in ("en", "zh")}
