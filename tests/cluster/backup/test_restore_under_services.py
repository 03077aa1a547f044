from __future__ import annotations

import asyncio
import json
import re
import shutil
from pathlib import Path

import aiohttp
import pytest

from bench.rig.cluster import run_command, until
from bench.rig.patience import PATIENCE_S
from bench.rig.shop import (
    Shop,
    command,
)
from services.shared.auth.ended_sessions import ended_prefix
from services.shared.store.owners import Service
from services.shared.store.personal_data import shop_keys_key
from tests.campaigns.chaos_shop.shop import open_shop

pytestmark = pytest.mark.slow


async def run_shoppers(shop: Shop, seed: int) -> None:
    code, output = await command(
        "shoppers", "--endpoints", shop.clusters[Service.USERS].endpoints, "--users-url", shop.url("users"),
        "--orders-url", shop.url("orders 1"), "--minutes", "0.03", "--shoppers", "4", "--accounts", "3",
        "--hot-products", "3", "--seed", str(seed), "--json", main="demo",
    )  # fmt: skip
    assert code == 0, output
    assert json.loads(output)["orders_placed"] > 0


async def test_services_resume_after_store_is_restored(tmp_path: Path) -> None:
    file = str(tmp_path / "shop.backup")
    async with (
        open_shop(tmp_path, pay_within_minutes=5.0, seed=1, rates={}, shares_cluster=True) as shop,
        aiohttp.ClientSession() as session,
    ):
        cluster = shop.clusters[Service.ORDERS]

        async def readiness(name: str) -> int:
            async with session.get(f"{shop.url(name)}/readyz") as response:
                return response.status

        await run_shoppers(shop, seed=1)
        code, _, err = await run_command("backup", file, environment={"KVSTORE_ENDPOINTS": cluster.endpoints})
        assert code == 0, err
        await run_shoppers(shop, seed=2)  # these changes are lost
        for name, node in cluster.nodes.items():
            cluster.kill(name)
            shutil.rmtree(node.data_dir)
        for name in ("users", "orders 1"):
            assert await readiness(name) == 503
        for name, node in cluster.nodes.items():
            code, _, err = await run_command(
                "restore", file, "--name", name, "--data-dir", str(node.data_dir), "--peers", cluster.peers
            )
            assert code == 0, err
            cluster.initialised.add(name)
        for name in cluster.nodes:
            cluster.start(name)

        async def all_are_ready() -> bool:
            statuses = set(await asyncio.gather(*(readiness(name) for name in ("users", "orders 1", "orders 2"))))
            assert statuses <= {200, 503}, statuses
            return statuses == {200}

        async def accounts_are_available() -> bool:
            """Return whether the user service has reapplied the erasures made since the backup."""
            result = await store.range(shop_keys_key(Service.USERS))
            return not result.is_from_backup(result.records[0])

        async def sessions_are_revoked() -> bool:
            return any([b"/*" in record.key async for record in store.scan(prefix=ended_prefix(Service.ORDERS))])

        await until(all_are_ready, PATIENCE_S, "the services to become ready")
        async with cluster.client() as store:
            await until(accounts_are_available, PATIENCE_S, "customer accounts to become available")
            await until(sessions_are_revoked, PATIENCE_S, "the order service to revoke all sessions")
        await run_shoppers(shop, seed=3)
        assert shop.unexpected_exits() == []
        assert shop.logged_exceptions() == []
        # Match only the event field, because the error of an in-flight request may contain the same text.
        assert len(re.findall(r'"event":"cluster \w+ has replaced cluster', shop.services["orders 1"].log())) == 1
