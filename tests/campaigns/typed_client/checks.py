"""Generates the client from the running services, type-checks `sale.ts`, and runs it in Chromium."""

from __future__ import annotations

import asyncio
import shutil
from pathlib import Path

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer
from playwright.async_api import Error, async_playwright

from bench.rig.cluster import Cluster
from bench.rig.shop import SandboxProcess, ServiceProcess, Shop, WorkerProcess, sandbox_variables
from services.orders.catalogue.catalogue import Catalogue
from services.orders.catalogue.inputs import ProductInput, VariantInput
from services.shared.store.owners import Service
from tests.support.browser import CHROMIUM_ARGS, find_chromium
from tests.support.shop.shop import PASSWORD

HERE = Path(__file__).parent
BUILD_DIR = HERE.parents[2] / "build" / "typed-client"  # `make verify` installs the packages here
PAGE = '<script type="importmap">{"imports": {"openapi-fetch": "/node_modules/openapi-fetch/dist/index.mjs"}}</script>'
BUY_SCRIPT = "async args => (await import('/sale.js')).buy(...args)"
FETCH_SCRIPT = "url => fetch(url).then(() => 'read', () => 'blocked')"


async def run(program: str, *arguments: str) -> None:
    process = await asyncio.create_subprocess_exec(
        BUILD_DIR / "node_modules" / ".bin" / program, *arguments, cwd=BUILD_DIR
    )
    assert await process.wait() == 0, f"{program} failed: see its output"


async def build_storefront(shop: Shop) -> None:
    for name in ("users", "orders"):
        async with aiohttp.request("GET", f"{shop.url(name)}/openapi.json", raise_for_status=True) as response:
            (BUILD_DIR / f"{name}.json").write_bytes(await response.read())
        await run("openapi-typescript", f"{name}.json", "-o", f"{name}.d.ts")
    shutil.copy(HERE / "sale.ts", BUILD_DIR)
    await run("tsc", "--strict", "--target", "es2022", "--moduleResolution", "bundler", "sale.ts")
    (BUILD_DIR / "index.html").write_text(
        f'{PAGE}<iframe sandbox="allow-scripts" srcdoc="Its origin is null"></iframe>'
    )


async def test_only_allowed_origin_can_complete_a_sale(tmp_path: Path) -> None:
    files = web.Application()
    files.router.add_static("/", BUILD_DIR)
    async with TestServer(files) as site, Cluster(tmp_path, 1) as cluster, cluster.client() as store:
        allowed_origin, other_origin = (f"http://{host}:{site.port}" for host in ("localhost", "127.0.0.1"))
        sandbox = SandboxProcess(tmp_path)
        shop = Shop({Service.ORDERS: cluster}, sandbox_variables(sandbox.url) | {"CORS_ORIGINS": allowed_origin})
        shop.add("sandbox", sandbox)
        shop.add("worker", WorkerProcess(cluster.endpoints, tmp_path))
        users = shop.add("users", ServiceProcess("users", cluster.endpoints, tmp_path))
        options = (f"--users-url={users.url}", "--shop-url=https://127.0.0.2")  # local, but not an allowed origin
        orders = shop.add("orders", ServiceProcess("orders", cluster.endpoints, tmp_path, *options))
        async with shop, async_playwright() as playwright:
            cup = ProductInput("A cup", "EUR", (VariantInput("cup", 1250),))
            await Catalogue(store).save(cup, None, None, stock={"cup": 5}, reason="received")
            await build_storefront(shop)
            async with await playwright.chromium.launch(executable_path=find_chromium(), args=CHROMIUM_ARGS) as browser:
                page = await browser.new_page()
                args = [users.url, orders.url, "ada@example.com", PASSWORD]
                await page.goto(f"{other_origin}/index.html")
                with pytest.raises(Error, match="Failed to fetch"):
                    await page.evaluate(BUY_SCRIPT, args)
                assert await page.evaluate(FETCH_SCRIPT, f"{orders.url}/v1/products") == "blocked"

                await page.goto(f"{allowed_origin}/index.html")
                assert await page.evaluate(BUY_SCRIPT, args) == {  # the blocked attempt did not register the email
                    "paid": 2500, "note": "Ring twice", "channel": "app", "hasLocation": True, "again": "cart_ordered",
                }  # fmt: skip
                reads = [await frame.evaluate(FETCH_SCRIPT, f"{orders.url}/v1/products") for frame in page.frames]
                assert reads == ["read", "blocked"]
            assert not shop.logged_exceptions()
