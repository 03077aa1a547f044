"""`python -m bench catalogue`: restart time, CPU time per page and idle cost of a shop with a large catalogue."""

from __future__ import annotations

import argparse
import asyncio
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from itertools import islice
from pathlib import Path

import aiohttp
from msgspec.structs import replace
from rich.console import Console

import kvstore
from bench.common import markdown
from bench.common.arguments import absolute_path, between
from bench.common.results import BenchError
from bench.rig.cluster import until
from bench.sale import measure as sale
from bench.sale.connections import Connection
from bench.sale.shop import ADMIN
from bench.visit.browser import Browser
from bench.visit.shop import ShopWithStorefront
from bench.visit.steps import sign_in
from bench.visit.visitors import PASSWORD, SEED, Catalogue, customer_email
from demo.seed.assortment import CATEGORIES
from demo.seed.load import load_prices
from demo.seed.products import generate_product
from services.orders.catalogue.categories import Categories
from services.orders.catalogue.inputs import build_product
from services.orders.catalogue.writes import product_write
from services.orders.records.products import PRODUCTS_CHANGED, on_hand_key, total_key
from services.shared.auth.tokens import Role
from services.shared.store.ids import IdGenerator, now_ms
from services.users.service import create_staff

_PUTS_PER_TXN = 1000  # earlier releases, which are measured too, allow 1,024 operations
_TIMEOUT_S = 600.0  # ten times as long as exporting 100,000 products
_CLIENT_IP = "198.18.0.1"  # reserved for benchmarks (RFC 2544)
_Log = Callable[[str], None]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    parser.description = "Measure restart time, CPU time per page and idle cost. See bench/README.md."
    add("--products", type=between(10, 1_000_000), default=100_000, help="catalogue size (default: %(default)s)")
    add("--idle", type=between(0.5, 3600, float), default=15, help="seconds without requests (default: %(default)s)")
    add("--scratch", type=absolute_path, help="directory for the data (default: temporary)")


def run(options: argparse.Namespace, console: Console) -> int:
    shop = LargeShop(options.products)
    log = partial(console.out, highlight=False)
    with (
        tempfile.TemporaryDirectory(prefix="kvstore-bench-", dir=options.scratch) as scratch,
        sale.running(shop, sale.Run(has_documents=True), (), Path(scratch)),
    ):
        asyncio.run(shop.measure(options.idle, log))
        shop.check()
    return 0


class LargeShop(ShopWithStorefront):
    """A shop whose products have stock, but no images, stock history or events, which are slow to write.

    The page cache is disabled so that it cannot hide failures or costs.
    """

    def __init__(self, products: int) -> None:
        super().__init__(Catalogue(10), customers=0, has_cache=False)
        self._product_count = products

    async def measure(self, idle_s: float, log: _Log) -> None:
        with closing(Browser(Connection(self.port))) as browser:
            await sign_in(browser, customer_email(0), PASSWORD)
        staff_headers = {"Cookie": b"; ".join(map(b"=".join, browser.cookies.items())).decode()}
        proxy_headers = {"X-Forwarded-For": _CLIENT_IP}
        async with aiohttp.ClientSession(headers=proxy_headers, timeout=aiohttp.ClientTimeout(_TIMEOUT_S)) as session:
            log(f"{self._product_count:,} products\n\n{await self._measure_restart(session)}\n")
            rows = [
                await self._measure_page(session, path, staff_headers if "/staff" in path else {})
                for path in await self._paths()
            ]
        log(markdown.table(("page", "CPU ms, all processes", "KB"), rows))
        log(f"\n{await self._measure_idle(idle_s)}")

    async def _measure_restart(self, session: aiohttp.ClientSession) -> str:
        async def is_available(url: str) -> bool:
            orders.check()
            async with session.get(url) as response:
                return response.status == 200

        [orders], rows = self._roles["orders"], []
        orders.kill()
        orders.start()
        started_at = time.monotonic()
        cpu_before_s = self._cpu_s()
        for name, url in (
            ("home page available", f"http://127.0.0.1:{self.port}/"),
            ("product lists ready", f"http://127.0.0.1:{self._setup.port}/v1/products"),
            ("search index ready", f"http://127.0.0.1:{self._setup.port}/readyz"),
        ):
            await until(partial(is_available, url), _TIMEOUT_S, name, poll_s=0.1)
            rows.append((name, f"{time.monotonic() - started_at:.1f}", f"{self._cpu_s() - cpu_before_s:.1f}"))
        return markdown.table(("after a restart", "seconds", "CPU seconds, all processes"), rows)

    async def _measure_page(
        self, session: aiohttp.ClientSession, path: str, headers: dict[str, str]
    ) -> tuple[str, str, str]:
        """Request a page once and return its table row, which therefore includes any first-request costs."""
        cpu_before_s = self._cpu_s()
        size = 0
        url = f"http://127.0.0.1:{self._setup.port if path.startswith('/v1/') else self.port}{path}"
        async with session.get(url, headers=headers, allow_redirects=False) as response:
            if response.status != 200:
                raise BenchError(f"{path} returned status {response.status}")
            async for chunk in response.content.iter_any():
                size += len(chunk)
        return path, f"{(self._cpu_s() - cpu_before_s) * 1000:,.0f}", f"{size / 1000:,.0f}"

    async def _paths(self) -> list[str]:
        async with kvstore.connect(self._url(ADMIN)) as store:
            category = (await Categories(store).tree()).children(0)[0]
        return [
            "/", "/?sort=price", "/?sort=-price", "/?sort=newest", f"/?category={category}", "/?q=s", "/?q=blue+mugs",
            "/?currency=EUR&min_price=1", f"/products/{generate_product(SEED, 1).product.handle}",
            "/cart", "/sitemap.xml",
            "/sitemap-1.xml", "/sitemap-categories.xml", "/v1/products?limit=100&in_stock=false", "/v1/categories",
            "/staff", "/staff/setup", "/staff/products", "/staff/products?show=sold_out", "/staff/new-product",
            "/staff/categories", "/staff/prices", "/staff/import", "/staff/orders", "/staff/export",
        ]  # fmt: skip

    async def _measure_idle(self, idle_s: float) -> str:
        async with kvstore.connect(self._url(ADMIN)) as store:
            first_index = (await store.status()).commit_index
            await asyncio.sleep(idle_s)
            entry_count = (await store.status()).commit_index - first_index
        roles = {
            **self._cluster.pids,
            **{role: [process.pid for process in processes] for role, processes in self._roles.items()},
        }
        memory = {role: sum(map(_memory_bytes, pids)) for role, pids in roles.items() if role != "mail server"}
        rows = [(role, f"{size / 1e6:,.0f}") for role, size in (*memory.items(), ("all", sum(memory.values())))]
        table = markdown.table(("process", "memory, MB"), rows)
        return f"{table}\n\nThe idle shop writes {entry_count / idle_s:.1f} log entries per second."

    def _cpu_s(self) -> float:
        return sum(self.cpu_seconds().values())

    async def _populate_catalogue(self) -> None:
        [orders] = self._roles["orders"]
        orders.stop()  # it would waste time indexing each product before the restart
        async with kvstore.connect(self._url(ADMIN)) as store:
            await load_prices(store)
            categories = Categories(store)
            puts = _product_puts(
                self._product_count,
                {category.path: await categories.ensure(category.path, None) for category in CATEGORIES},
            )

            async def write() -> None:
                while batch := list(islice(puts, _PUTS_PER_TXN)):
                    await store.txn(success=[*batch, kvstore.Put(PRODUCTS_CHANGED, b"")])

            await asyncio.gather(write(), write())  # one builds a batch while the other waits for the store
        orders.start()

    async def _register(self) -> None:
        async with kvstore.connect(self._url(ADMIN)) as store:
            await create_staff(store, customer_email(0), PASSWORD, "Ada", 30, Role.ADMIN, replace=False)


def _product_puts(count: int, category_ids: dict[tuple[str, ...], int]) -> Iterator[kvstore.Put]:
    ids = IdGenerator()
    for seeded in (generate_product(SEED, number) for number in range(1, count + 1)):
        product = replace(seeded.product, category_ids=(category_ids[seeded.category],))
        for operation in product_write(build_product(product, None, ids.next(), now_ms(), 0), None).operations:
            if isinstance(operation, kvstore.Put) and operation.key != PRODUCTS_CHANGED:
                yield operation
        for sku in dict.fromkeys(sku for sku, _, _ in seeded.stock):
            yield from (kvstore.Put(build_key(sku), b"25") for build_key in (on_hand_key, total_key))


def _memory_bytes(pid: int) -> int:
    """Return a process's proportional set size (PSS)."""
    return int(Path(f"/proc/{pid}/smaps_rollup").read_text().split("\nPss:")[1].split()[0]) * 1024
