"""Run examples/loyalty against the real shop, with its own cluster and access key."""

import asyncio
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path

import aiohttp
import pytest

import kvstore
from bench.rig.cluster import Cluster, free_ports, until
from bench.rig.patience import PATIENCE_S
from bench.rig.process import Process, python
from services.shared.store.owners import Service
from tests.services.shared.events.subscribing import provision
from tests.services.trace_collector import Collector
from tests.support.shop.paid_shop import PaidShop
from tests.support.shop.shop import Person

pytestmark = pytest.mark.integration

ORDERS_PER_CUSTOMER = 12
SECRET = "a-secret-that-only-this-test-has"


async def test_two_instances_keep_balances_and_traces_through_kills(
    collector: Collector,
    store: kvstore.Client,
    tmp_path: Path,
) -> None:
    async with AsyncExitStack() as stack:
        cluster = await stack.enter_async_context(Cluster(tmp_path, nodes=3))
        kv = await stack.enter_async_context(cluster.client())
        await kv.access_add("anybody", admin=True)
        await kv.access_add("loyalty", secret=SECRET, read=[("loyalty",)], write=[("loyalty",)])
        paid_shop = await stack.enter_async_context(PaidShop(store, tmp_path, with_users=True))
        shop = paid_shop.shop
        ports = free_ports(2)
        environment = {
            "KVSTORE_URL": f"kvstore://loyalty:{SECRET}@{cluster.endpoints}",
            "USERS_URL": str(shop.users.make_url("")),
            "ORDERS_URL": str(shop.orders.make_url("")),
            "USERS_TOKEN": await provision(store, Service.USERS),
            "ORDERS_TOKEN": await provision(store, Service.ORDERS),
        }
        instances = [
            Process(tmp_path / f"{port}.log", python("examples.loyalty"), environment=environment | {"PORT": str(port)})
            for port in ports
        ]
        for instance, port in zip(instances, ports, strict=True):
            await asyncio.to_thread(stack.enter_context(instance).wait_for_port, port)
        await shop.stock(paid_shop.staff, "cup", 1000, price=1000)
        customers = {quantity: await shop.register() for quantity in (1, 2, 3)}
        balances = kv.collection(("loyalty", "balances"), int)

        async def redeem(customer: Person, key: str) -> bool:
            """Send the same redemption to both instances, and return whether either accepted it."""
            send = partial(paid_shop.session.post, json={"points": 3}, headers=customer.command_headers(key))
            statuses = set()
            for port in ports:
                try:
                    async with send(f"http://127.0.0.1:{port}/redemptions") as response:
                        statuses.add(response.status)
                except aiohttp.ClientError:
                    assert port == ports[0], "the second instance should stay reachable"
            assert statuses <= {201, 409, 503}
            return 201 in statuses

        async def buy_and_redeem(quantity: int, customer: Person) -> None:
            order = {"lines": [{"sku": "cup", "quantity": quantity}], "payment": {"token": "tok_ok"}}
            for number in range(ORDERS_PER_CUSTOMER):
                await paid_shop.post_ok(customer, "/v1/orders?wait=10", order)
                await until(partial(redeem, customer, str(number)), PATIENCE_S, "a redemption")

        async def has_rewarded(count: int) -> bool:
            return (await kv.range(prefix=("loyalty", "rewards"), count_only=True)).count >= count

        async with asyncio.TaskGroup() as tasks:
            for quantity, customer in customers.items():
                tasks.create_task(buy_and_redeem(quantity, customer))
            await until(partial(has_rewarded, 4), PATIENCE_S, "the first orders to earn points")
            cluster.kill(await cluster.leader())
            await until(partial(has_rewarded, 12), PATIENCE_S, "more orders to earn points after failover")
            instances[0].check()
            instances[0].kill()
            assert not await has_rewarded(3 * ORDERS_PER_CUSTOMER), "the work finished before the instance was killed"
        await until(partial(has_rewarded, 3 * ORDERS_PER_CUSTOMER), PATIENCE_S, "all orders to earn points")
        for quantity, customer in customers.items():
            assert await balances.get(customer.id) == ORDERS_PER_CUSTOMER * (10 * quantity - 3)

        async def has_end_to_end_trace() -> bool:
            traces = {span.trace_id for span in collector.spans if span.name == "order.confirmed"}
            paths = (path for trace_id in traces for path in collector.paths(trace_id))
            return any(
                path.startswith("POST /v1/orders >") and path.endswith("> order.confirmed > Txn") for path in paths
            )

        await until(has_end_to_end_trace, PATIENCE_S, "a trace from the order to the points")
        assert "GET /v1/events" not in {span.name for span in collector.spans}, "polling must not create traces"

        async def responds(path: str, status: int) -> bool:
            async with paid_shop.session.get(
                f"http://127.0.0.1:{ports[1]}{path}", headers=customers[1].headers
            ) as response:
                return response.status == status

        await until(partial(responds, "/points", 200), PATIENCE_S, "a balance")
        assert (await shop.users.delete("/v1/sessions/current", headers=customers[1].account_headers)).status == 204
        await until(partial(responds, "/points", 401), PATIENCE_S, "the revocation")
        await kv.close()
        cluster.kill_all()
        assert await responds("/readyz", 503)
