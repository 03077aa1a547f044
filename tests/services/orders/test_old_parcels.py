"""A parcel that is never marked as delivered is eventually assumed to have arrived."""

from __future__ import annotations

from functools import partial

import pytest

from services.orders.fulfilment import old_parcels
from services.orders.order import order_store
from services.orders.payments import reconciliation_rounds
from services.shared.store.ids import now_ms
from services.shared.store.owners import Service
from services.shared.work import jobs
from tests.services.orders.erasure import has_address, run_erasure
from tests.services.orders.invoices.invoicing import run_job
from tests.services.orders.ordering import order_path, parcel
from tests.support.shop.paid_shop import PaidShop


async def test_old_parcel_completes_its_order_and_lets_erasure_finish(
    paid_shop: PaidShop, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = paid_shop.shop.store
    order = await paid_shop.place_paid_order({"cup": 2})
    path = f"{order_path(order)}/shipments"
    for _ in range(2):
        await paid_shop.post_ok(paid_shop.staff, path, parcel(1))
    await run_erasure(paid_shop)
    orders = order_store.OrderStore(store)
    await orders.apply(order["id"], partial(old_parcels.deliver_if_old, number=1))
    assert [shipment["state"] for shipment in await paid_shop.get(path, paid_shop.staff)] == ["shipped", "shipped"]
    assert await has_address(paid_shop, order)

    monkeypatch.setattr(old_parcels, "TRANSIT_TIME_MAX_MS", 0)
    later_ms = now_ms() + 3_600_000  # keep the workers from picking up the job
    job = jobs.put(Service.ORDERS, reconciliation_rounds.RECONCILE_JOB, "confirmed", due_ms=later_ms)
    await run_job(store, job, partial(reconciliation_rounds.reconcile_page, store))
    await paid_shop.wait_for_order(order, state="completed")
    assert not await has_address(paid_shop, order)
