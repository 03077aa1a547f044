from __future__ import annotations

from pathlib import Path
from typing import Any

import aiohttp
import pytest

import kvstore
from bench.rig.patience import until
from demo.page.state import Sale
from demo.scenario import flash_sale
from demo.scenario.flash_sale import FlashSale, SaleOptions, reconcile
from demo.shoppers.client import RetryTimeout
from tests.support.shop.paid_shop import PaidShop


async def test_sale_sells_exactly_its_stock(store: kvstore.Client, tmp_path: Path) -> None:
    async with PaidShop(store, tmp_path, with_users=True) as paid_shop:
        shop = paid_shop.shop
        updates = list[Sale]()
        await shop.stock(paid_shop.staff, "flash-sale-interrupted", 5)
        urls = str(shop.users.make_url("")), str(shop.orders.make_url(""))
        options = SaleOptions(users_url=urls[0], orders_url=urls[1], units=12, seconds=0.05, retry_timeout_s=30)
        sale = await FlashSale(shop.users_store, paid_shop.session, options, updates.append).run()

        assert (sale.state, sale.failure) == ("done", "")
        assert (sale.sold, sale.paid, sale.left, sale.oversold) == (12, 12, 0, 0)
        assert {update.oversold for update in updates[:-1]} == {None}
        assert 0 < sale.refused < sale.buyers
        assert (updates[0].state, updates[-1], sale.stock[-1][1]) == ("preparing", sale, 0)
        assert await shop.on_hand(sale.sku) == await shop.reserved(sale.sku) == 0
        assert (await (await shop.orders.get("/v1/products")).json())["data"] == []


@pytest.mark.parametrize(
    ("orders", "remaining", "sold", "oversold", "failure"),
    [
        ({1: 7, 2: 7}, 0, 4, 0, ""),
        ({1: 7, 2: 7, 3: 8}, -2, 6, 2, "the stock went from 4 to -2"),
        ({1: 7, 2: 7, 3: 8}, 0, 6, 2, "6 units were ordered"),
        ({1: 7, 2: 7, 3: 7}, 0, 6, 2, "never acknowledged to a buyer"),
        ({1: 7}, 0, 2, 0, "are missing"),
    ],
)
def test_sale_result_is_reconciled_with_orders(
    orders: dict[int, int], remaining: int, sold: int, oversold: int, failure: str
) -> None:
    """`orders` maps order IDs to user IDs. User 7 is a buyer whose orders 1 and 2 were acknowledged."""
    common: dict[str, Any] = {
        "state": "confirmed",
        "captured": 1,
        "lines": [{"sku": "a", "quantity": 2, "cancelled": 0}],
    }
    bodies = [{"id": order, "user_id": user, **common} for order, user in orders.items()]
    sale = reconcile(Sale("a", units=4, left=remaining), bodies, {1: 2, 2: 2}, {7})
    assert (sale.state, sale.sold, sale.oversold) == ("failed" if failure else "done", sold, oversold)
    assert failure in sale.failure


async def test_sale_reports_no_stock_figures_during_an_outage_or_after_giving_up(
    store: kvstore.Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(flash_sale, "_STOCK_AGE_MAX_S", 0.5)
    updates = list[Sale]()

    async def fail_once_selling(
        request: aiohttp.ClientRequest, handler: aiohttp.ClientHandlerType
    ) -> aiohttp.ClientResponse:
        if any(update.sold for update in updates):
            await until(lambda: updates[-1].left is None)
            raise RetryTimeout("gave up")
        return await handler(request)

    async with (
        PaidShop(store, tmp_path, with_users=True) as paid_shop,
        aiohttp.ClientSession(middlewares=[fail_once_selling]) as session,
    ):
        shop = paid_shop.shop
        urls = str(shop.users.make_url("")), str(shop.orders.make_url(""))
        options = SaleOptions(users_url=urls[0], orders_url=urls[1], units=12, seconds=300, retry_timeout_s=30)
        sale = await FlashSale(shop.users_store, session, options, updates.append).run()

    assert (updates[-2].state, sale.state, sale.failure) == ("selling", "failed", "gave up")
    for update in updates[-2:]:
        assert (update.sold, update.left, update.paid, update.oversold, update.stock[-1][1]) == (None,) * 5
