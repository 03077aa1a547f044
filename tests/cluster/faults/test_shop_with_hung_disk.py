"""The shop keeps selling while the leader's disk hangs. `make chaos` measures how quickly writes resume."""

from __future__ import annotations

import json
import math
from pathlib import Path

import pytest

from bench.rig import patience
from bench.rig.cluster import Cluster, until
from bench.rig.patience import PATIENCE_S
from bench.rig.shop import SANDBOX_AUDIT_OPTION, command, sandbox_variables
from demo.shoppers.command import create_staff_account
from demo.shoppers.simulation import Options, Simulation
from kvstore import Client, Put
from kvstore.client.coordination.lock import LOCK_TTL_S
from services.shared.store.owners import Service
from tests.campaigns.chaos_shop.shop import open_shop
from tests.campaigns.runner import run_concurrently
from tests.cluster.programs import hanging_disk

pytestmark = pytest.mark.slow

SALE_COUNT = 5


async def wait_for_sales(simulation: Simulation) -> None:
    orders = simulation.ledger.orders
    earlier_ids = set(orders)
    await patience.until(
        lambda: sum(orders[order_id].captured > 0 for order_id in orders.keys() - earlier_ids) >= SALE_COUNT
    )


async def wait_for_lock_ttl(kv: Client) -> None:
    """Wait long enough for an unrenewed lock to expire."""

    async def has_expired() -> bool:
        return await kv.get(b"hourglass") is None

    await kv.put(b"hourglass", b"", ttl=LOCK_TTL_S)
    await until(has_expired, PATIENCE_S, "the key to expire", poll_s=0.2)


async def hang_leader_disk(cluster: Cluster, simulation: Simulation, where: str) -> None:
    async with cluster.client() as kv, kv.lock("reports") as lock:
        await wait_for_sales(simulation)
        leader = await cluster.leader()
        disk = hanging_disk.Disk(cluster.nodes[leader].data_dir)
        await disk.hang(where)
        await wait_for_sales(simulation)
        await until(lambda: cluster.is_reported_as_stalled(leader), PATIENCE_S, f"a stall alarm for {leader}")
        await wait_for_lock_ttl(kv)
        await wait_for_sales(simulation)
        assert not lock.lost
        assert (await kv.txn(compare=[lock.held], success=[Put(b"report", b"")])).succeeded
        disk.recover()
        await wait_for_sales(simulation)
    simulation.close()


@pytest.mark.parametrize("where", [hanging_disk.IN_THREAD, hanging_disk.ON_LOOP])
async def test_shop_keeps_selling_while_leader_disk_hangs(tmp_path: Path, where: str) -> None:
    """A leader whose sync hangs in a thread still sends heartbeats, so it must step down voluntarily."""
    async with open_shop(
        tmp_path, pay_within_minutes=10, seed=1, rates={}, shares_cluster=True, node_main=hanging_disk.MAIN
    ) as shop:
        cluster = shop.clusters[Service.ORDERS]
        options = Options(
            users_urls=[shop.url("users")], orders_urls=[shop.url("orders 1"), shop.url("orders 2")],
            shoppers=8, accounts=4, hot_products=4, patience_s=5.0,
        )  # fmt: skip
        async with Simulation.open(options, await create_staff_account(cluster.endpoints)) as simulation:
            await run_concurrently(simulation.run(math.inf), hang_leader_disk(cluster, simulation, where))
            await simulation.read_back()
        assert not simulation.tally.error_messages
        code, output = await command(
            "audit", "--json", "--declined-cards=1000", "--endpoints", cluster.endpoints, SANDBOX_AUDIT_OPTION,
            **sandbox_variables(shop.url("psp")),
        )  # fmt: skip
        assert code == 0, output
        assert json.loads(output)["checked"]["orders"] >= len(simulation.ledger.orders)
        assert (shop.unexpected_exits(), shop.logged_exceptions()) == ([], [])
        await cluster.converged()
