"""Records sales and runs their invoice jobs. Import `paid_shop` from here for a shop without workers."""

from __future__ import annotations

import csv
import io
from collections.abc import AsyncIterator, Sequence
from pathlib import Path

import pytest

import kvstore
from demo.sandbox.adapter import CARD
from demo.seed.prices import INVOICING, TABLES
from kvstore import unstable
from services.contracts.orders import CaptureMode
from services.orders.order.order_store import OrderStore
from services.orders.providers.provider import Charge
from services.orders.rules import payment_rules
from services.orders.rules.draft import Draft
from services.shared.store.owners import Service
from services.shared.work import jobs
from services.shared.work.worker import Handler
from tests.support.shop.paid_shop import PaidShop

ADDRESS = {"name": "Ada", "line1": "1 Street", "postal_code": "10115", "city": "Berlin", "country": "DE"}
ALL_TIME = "issued_from=2000-01-01T00:00:00Z&issued_to=2999-01-01T00:00:00Z"


@pytest.fixture
async def paid_shop(store: kvstore.Client, tmp_path: Path) -> AsyncIterator[PaidShop]:
    async with PaidShop(store, tmp_path, workers=0, all_methods=True) as paid_shop:
        await paid_shop.shop.stock(paid_shop.staff, "cup", 1000, price=1190)
        await paid_shop.put_ok(await paid_shop.shop.admin(), "/v1/price-tables", TABLES)
        await paid_shop.put_ok(await paid_shop.shop.admin(), "/v1/invoicing", INVOICING)
        yield paid_shop


async def record_sale(paid_shop: PaidShop, charge: str = "ch_1") -> int:
    """Place an order for 28.70 EUR, record its payment as a worker would, and return its id."""
    order_id: int = (await paid_shop.place_order(ship_to=ADDRESS))["id"]
    await record_payment(paid_shop, order_id, charge)
    return order_id


async def record_payment(
    paid_shop: PaidShop, order_id: int, charge: str = "ch_1", *, amount: int = 2870, currency: str = "EUR"
) -> None:
    def pay(draft: Draft) -> None:
        payment_rules.pay(draft, CARD, "tok_ok", CaptureMode.AUTOMATIC)
        payment_rules.on_authorised(draft, 1, Charge(charge, currency, amount, amount, 0))

    await OrderStore(paid_shop.shop.store).apply(order_id, pay)


async def export_rows(paid_shop: PaidShop, period: str = ALL_TIME) -> list[dict[str, str]]:
    response = await paid_shop.shop.orders.get(f"/v1/document-export?{period}", headers=paid_shop.staff.headers)
    assert response.status == 200, await response.text()
    return list(csv.DictReader(io.StringIO(await response.text())))


async def all_jobs(store: kvstore.Client) -> Sequence[kvstore.Record]:
    return (await store.range(prefix=jobs.queue_of(Service.ORDERS).jobs_prefix)).records


async def run_job(store: kvstore.Client, job: kvstore.Put, handler: Handler) -> None:
    await store.txn(success=[job])
    record = await store.get(job.key)
    assert record is not None
    await handler(unstable.JobRun(store, jobs.queue_of(Service.ORDERS), record, kvstore.absent(b"orders/no-worker")))
