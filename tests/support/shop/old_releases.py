"""Migration test helpers that rewrite an order as 1.0.0 or 2.0.0 would have stored it."""

from __future__ import annotations

from typing import Any

import msgspec

import kvstore
from services.contracts.orders import RefundOrigin
from services.contracts.states import RefundEvent
from services.orders.migrations import MIGRATIONS
from services.orders.order.order_store import OrderStore
from services.orders.records.orders import order_events_prefix, order_key, part_prefix
from services.orders.rules import refund_rules
from services.orders.rules.draft import Draft


async def strip_grants(store: kvstore.Client, order_id: int, **refund_fields: Any) -> None:
    """Fold each grant into its refunds, delete the grants and their events, and reset the migration cursor.

    `refund_fields` are set on every refund.
    """

    async def read(prefix: bytes) -> dict[bytes, Any]:
        return {record.key: msgspec.json.decode(record.value) async for record in store.scan(prefix=prefix)}

    order = (await read(order_key(order_id)))[order_key(order_id)]
    grants, refunds = [await read(part_prefix(kind, order_id)) for kind in ("grant", "refund")]
    for refund in refunds.values():
        grant = list(grants.values())[(refund.pop("grant") or refund["number"]) - 1]
        refund |= {name: grant[name] for name in ("lines", "shipping", "by_rate", "return_number") if name in grant}
        refund |= refund_fields
    events = await read(order_events_prefix(order_id))
    remaining = [event for event in events.values() if not event["type"].startswith("grant.")]
    remaining = [event | {"seq": old["seq"]} for event, old in zip(remaining, events.values(), strict=False)]
    order = {name: value for name, value in order.items() if name not in ("grants", "outstanding")}
    order["events"] -= len(events) - len(remaining)
    records = {order_key(order_id): order, **refunds, **dict(zip(events, remaining, strict=False))}
    deleted = [*grants, *list(events)[len(remaining) :], MIGRATIONS.position_key]
    puts = [kvstore.Put(key, msgspec.json.encode(value)) for key, value in records.items()]
    await store.txn(success=[*puts, *map(kvstore.Delete, deleted)])


async def charge_back_as_in_1_0_0(store: kvstore.Client, order_id: int, *amounts: int) -> None:
    """Record chargebacks as refunds with credit notes."""

    def record(draft: Draft) -> None:
        for amount in amounts:
            refund_rules.add_refund(draft, RefundEvent.FIND, amount, "charged_back", origin=RefundOrigin.PROVIDER)
            refund_rules.rebalance(draft)

    await OrderStore(store).apply(order_id, record)
    await strip_grants(store, order_id, origin="chargeback")
