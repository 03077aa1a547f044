"""Eight guests must be able to buy while a single IP address floods the shop.

The flood shares the guests' event loop, so both slow down equally on a busy machine.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from typing import Any

import pytest
from yarl import URL

from services.pages.visitor import cookie
from services.pages.visitor.backend import Reply, Service
from services.shared.http.connections import raise_descriptor_limit
from services.shared.http.limits import Limit
from tests.services.pages.conftest import Pages
from tests.services.pages.test_waiting_room import resubmit
from tests.services.pages.visitor import ADDRESS

pytestmark = pytest.mark.slow

ATTACKER = "203.0.113.66"
PURCHASE_TIMEOUT_S = 100  # leaves room for a busy machine


@pytest.fixture(autouse=True)
async def production_settings(pages: Pages, monkeypatch: pytest.MonkeyPatch) -> None:
    raise_descriptor_limit()
    monkeypatch.setattr(cookie, "_PROXY_HEADERS", ())  # otherwise cookies would need https
    await pages.serve(limit=Limit("pages", 1200), has_cache=True)


def raw_request(target: str, *headers: str, body: bytes = b"", sender: str = ATTACKER) -> bytes:
    lines = f"{target} HTTP/1.1", "Host: localhost", f"X-Forwarded-For: {sender}", f"Content-Length: {len(body)}"
    return "\r\n".join([*lines, *headers, "", ""]).encode() + body


@asynccontextmanager
async def flood(url: URL, requests: list[bytes]) -> AsyncIterator[None]:
    """Send each request repeatedly on its own connection until the block exits."""

    started = asyncio.Event()

    async def repeat(request: bytes, connected: asyncio.Event) -> None:
        while True:
            reader, writer = await asyncio.open_connection(url.host, url.port)
            connected.set()
            await started.wait()
            with closing(writer):
                try:
                    while True:
                        writer.write(request)
                        length = re.findall(rb"Content-Length: (\d+)", await reader.readuntil(b"\r\n\r\n"))[0]
                        await reader.readexactly(int(length))
                except (ConnectionError, asyncio.IncompleteReadError):
                    continue
                finally:
                    writer.transport.abort()

    async with asyncio.timeout(PURCHASE_TIMEOUT_S), asyncio.TaskGroup() as group:
        tasks = []
        for request in requests:  # connect one at a time, or the listen backlog would overflow
            tasks.append(group.create_task(repeat(request, connected := asyncio.Event())))
            await connected.wait()
        started.set()
        yield
        for task in tasks:
            task.cancel()


async def assert_guests_can_buy(pages: Pages) -> None:
    async def buy(number: int) -> None:
        guest = await pages.guest(**{"X-Forwarded-For": f"192.0.2.{number}"})

        async def step(address: str, form: dict[str, str] | None = None) -> None:
            origin = {"Origin": str(guest.url.origin())}
            await guest.request("POST" if form else "GET", guest.url.with_path(address), data=form, headers=origin)
            while guest.headers and "Shop-Queue" in guest.headers:
                await asyncio.sleep(int(guest.headers["Retry-After"]))
                await (guest.open() if "Refresh" in guest.headers else resubmit(guest))
            assert guest.status == 200, guest.text()

        await step("/products/a-cup")
        await step("/products/a-cup", guest.fields("add"))
        await step("/checkout")
        values = {**ADDRESS, "email": f"guest-{number}@example.com", "way": "sandbox:tok_ok"}
        await step("/checkout", guest.fields("order", values))
        await guest.wait_for_text("Paid €12.50", "#sums")

    async with asyncio.TaskGroup() as group:
        for number in range(8):
            group.create_task(buy(number))


async def test_guests_can_buy_during_flood_of_anonymous_uploads(pages: Pages) -> None:
    request = raw_request("POST /staff/import", "Content-Type: multipart/form-data; boundary=x", body=b"\n" * 10**6)
    async with flood(pages.server.make_url("/"), [request] * 8):
        await assert_guests_can_buy(pages)


async def test_guests_can_buy_during_flood_of_large_forged_forms(pages: Pages) -> None:
    requests = [raw_request("POST /cart", body=text * 21_000) for text in (b"%%%", b"%41")]
    async with flood(pages.server.make_url("/"), requests * 50):
        await assert_guests_can_buy(pages)


async def test_guests_can_buy_during_flood_on_one_slow_page(pages: Pages, monkeypatch: pytest.MonkeyPatch) -> None:
    await (await pages.guest()).open("/products/a-cup")
    send, finished = Service.send, asyncio.Event()

    async def slow_search(service: Service, *arguments: Any, **options: Any) -> Reply:
        if "slow" in (options.get("parameters") or {}).values():
            await finished.wait()
        return await send(service, *arguments, **options)

    monkeypatch.setattr(Service, "send", slow_search)
    try:
        async with flood(pages.server.make_url("/"), [raw_request("GET /?q=slow")] * 600):
            await assert_guests_can_buy(pages)
    finally:
        finished.set()


async def test_guests_can_buy_during_flood_of_unpaid_order_reloads(pages: Pages) -> None:
    await pages.paid_shop.shop.stock(pages.paid_shop.staff, "vase", 1000)
    requests = []
    for number in range(60):
        bot = await (await pages.guest()).start_checkout("vase")
        method = bot.page.select("[name=way][value*=transfer]")[0]["value"]
        await bot.submit("order", {**ADDRESS, "email": f"bot-{number}@example.com", "way": method})
        cookies = "; ".join(f"{morsel.key}={morsel.value}" for morsel in bot.session.cookie_jar)
        requests.append(raw_request(f"GET {bot.url.path}", f"Cookie: {cookies}"))
    async with flood(pages.server.make_url("/"), (requests * 2)[:100]):
        await assert_guests_can_buy(pages)


async def test_guests_can_buy_during_flood_that_impersonates_the_storefront(pages: Pages) -> None:
    request = raw_request("GET /v1/products", sender=f"{ATTACKER}%pages=999, 127.0.0.1")
    async with flood(pages.paid_shop.shop.orders.make_url("/"), [request] * 100):
        await assert_guests_can_buy(pages)
        customer = await pages.paid_shop.shop.customer()
        order = {"lines": [{"sku": "pot", "quantity": 1}]}
        assert (
            await pages.paid_shop.shop.orders.post("/v1/orders", json=order, headers=customer.command_headers())
        ).status == 201
