from __future__ import annotations

import asyncio
import signal
from pathlib import Path
from typing import Any

import msgspec
import pytest

import kvstore
from bench.rig.cluster import Cluster, until
from bench.rig.patience import PATIENCE_S
from demo.page.controls import DemoControls
from demo.page.local_cluster import DevCluster, DevNode
from demo.page.state import ControlRefused, Sale
from demo.scenario.flash_sale import FlashSale, SaleOptions, reconcile
from tests.support.shop.paid_shop import PaidShop


async def test_sale_sells_exactly_its_stock(store: kvstore.Client, tmp_path: Path) -> None:
    async with PaidShop(store, tmp_path, with_users=True) as paid_shop:
        shop = paid_shop.shop
        updates = list[Sale]()
        await shop.stock(paid_shop.staff, "flash-sale-interrupted", 5)
        urls = str(shop.users.make_url("")), str(shop.orders.make_url(""))
        options = SaleOptions(users_url=urls[0], orders_url=urls[1], units=12, seconds=0.05)
        sale = await FlashSale(shop.users_store, paid_shop.session, options, updates.append).run()

        assert (sale.state, sale.failure) == ("done", "")
        assert (sale.sold, sale.paid, sale.left, sale.oversold) == (12, 12, 0, 0)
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


async def try_kill(controls: DemoControls, name: str) -> str:
    try:
        await controls.kill(name)
    except ControlRefused as error:
        return error.code
    return ""


async def test_concurrent_kill_requests_kill_only_one_node(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster, cluster.client() as store:
        controls = DemoControls(store, str(tmp_path), "", "")
        assert await try_kill(controls, "n1") == "unknown_node"
        nodes = tuple(
            DevNode(node.name, node.process.pid, node.client_address, starts=1)
            for node in cluster.nodes.values()
            if node.process is not None
        )
        (tmp_path / "cluster.json").write_bytes(msgspec.json.encode(DevCluster(cluster.cluster_id, nodes)))
        codes = await asyncio.gather(*(try_kill(controls, name) for name in ("n1", "n2", "n1", "n4")))
        assert codes == ["", "would_lose_quorum", "node_down", "unknown_node"]
        assert cluster.nodes["n1"].reap() == -signal.SIGKILL
        assert cluster.nodes["n2"].running


async def test_sale_that_cannot_start_reports_the_reason(tmp_path: Path) -> None:
    async with kvstore.connect("127.0.0.1:1") as store:
        controls = DemoControls(store, str(tmp_path), "", "")
        assert await controls.sale() is None
        await controls.start_sale()
        with pytest.raises(ControlRefused, match="sale_running"):
            await controls.start_sale()

        async def has_failed() -> bool:
            sale = await controls.sale()
            return sale is not None and sale.state == "failed" and "kvstore dev" in sale.failure

        await until(has_failed, PATIENCE_S, "the sale to fail")
        await controls.start_sale()
        await controls.close()
