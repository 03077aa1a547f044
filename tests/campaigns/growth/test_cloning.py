"""The clones must stay as consistent as real orders when the shop's records change."""

from __future__ import annotations

import asyncio
from pathlib import Path

from services.admin.audit.run import Report, audit
from services.orders.staff.index import OrderIndex
from tests.campaigns.growth.shop import GrowingShop
from tests.support.shop.cloning import clone_orders


def test_a_cloned_shop_passes_the_audit(tmp_path: Path) -> None:
    async def clone_and_audit() -> Report:
        async with shop.cluster.client() as store:
            await clone_orders(store, 100)
            assert await OrderIndex(store).catch_up()
            return await audit(store)

    shop = GrowingShop(tmp_path)
    with shop.running_node():
        with shop.running_services():
            asyncio.run(shop.sell_templates(3))  # open with a coupon, refunded, and a guest's
        report = asyncio.run(clone_and_audit())

    assert report.violations == []
    assert report.checked["orders"] == 100
    assert 1 < report.checked["refunds"] < report.checked["shipments"] < 100
    assert report.checked["invoices and credit notes"] == 100 + report.checked["refunds"]
