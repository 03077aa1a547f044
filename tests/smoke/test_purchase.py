from __future__ import annotations

from pathlib import Path

import aiohttp
from yarl import URL

from bench.rig.cluster import Cluster, free_ports
from bench.rig.shop import (
    SANDBOX_AUDIT_OPTION,
    SandboxProcess,
    ServiceProcess,
    Shop,
    WorkerProcess,
    command,
    sandbox_variables,
)
from services.shared.auth.tokens import Role
from services.shared.store.owners import Service
from services.users.service import create_staff
from tests.services.pages.browsing import ADDRESS, Visitor
from tests.support.shop.shop import PASSWORD

STAFF_EMAIL = "staff@example.com"


def build_shop(cluster: Cluster, path: Path) -> Shop:
    endpoints = cluster.endpoints
    orders_port, pages_port = free_ports(2)
    orders_url = f"--orders-url=http://127.0.0.1:{orders_port}"
    sandbox = SandboxProcess(path, orders_port=orders_port)
    environment = {**sandbox_variables(sandbox.url), "SHOP_URL": f"http://127.0.0.1:{pages_port}"}
    shop = Shop({Service.ORDERS: cluster}, environment, path)
    shop.add("sandbox", sandbox)
    users = shop.add("users", ServiceProcess("users", endpoints, path, orders_url))
    users_url = f"--users-url={users.url}"
    shop.add(
        "orders", ServiceProcess("orders", endpoints, path, users_url, "--trusted-proxy=127.0.0.1", port=orders_port)
    )
    shop.add("worker", WorkerProcess(endpoints, path))
    test_cards = "--extension=demo.page.page:open_demo"
    shop.add("pages", ServiceProcess("pages", endpoints, path, users_url, orders_url, test_cards, port=pages_port))
    return shop


async def stock_cups(shop: Shop) -> None:
    async with aiohttp.ClientSession(raise_for_status=True) as session:
        credentials = {"email": STAFF_EMAIL, "password": PASSWORD}
        response = await session.post(f"{shop.url('users')}/v1/sessions", json=credentials)
        session.headers["Authorization"] = f"Bearer {(await response.json())['access_token']}"
        url = f"{shop.url('orders')}/v1/products/cup"
        await session.put(url, json={"name": "A cup", "price": 1250, "currency": "EUR"})
        await session.post(f"{url}/stock", json={"delta": 3, "reason": "received"}, headers={"Idempotency-Key": "1"})


async def test_guest_buys_through_real_processes(tmp_path: Path) -> None:
    async with (
        Cluster(tmp_path, nodes=1) as cluster,
        cluster.client() as store,
        build_shop(cluster, tmp_path) as shop,
        aiohttp.ClientSession(cookie_jar=aiohttp.CookieJar(unsafe=True)) as session,
    ):
        await create_staff(store, STAFF_EMAIL, PASSWORD, "Staff", 40, Role.STAFF, replace=False)
        await stock_cups(shop)

        guest = await Visitor(session, URL(shop.url("pages"))).start_checkout("cup", 2)
        await guest.submit("order", {**ADDRESS, "email": "guest@example.com", "way": "sandbox:tok_ok"})
        await guest.wait_for_text("Paid €25.00", "#sums")

        variables = sandbox_variables(shop.url("sandbox"))
        code, output = await command("audit", "--endpoints", cluster.endpoints, SANDBOX_AUDIT_OPTION, **variables)
        assert code == 0, output
        assert shop.logged_exceptions() == []
