"""The shop for `python -m bench visit`, which adds the user service, the storefront and seed products to `OurShop`."""

from __future__ import annotations

import asyncio
from pathlib import Path

import kvstore
from bench.rig.cluster import free_ports
from bench.rig.shop import ServiceProcess
from bench.sale.shop import ADMIN, OurShop
from bench.visit.visitors import PASSWORD, SEED, Catalogue
from demo.seed.load import load_images, load_prices, load_products, load_users
from services.admin.access_keys import provision_access_keys

# Trust the addresses that Caddy and the storefront forward, so that rate limits apply per visitor.
_PROXY_OPTIONS = ("--no-access-log", "--trusted-proxy=127.0.0.1")


class ShopWithStorefront(OurShop):
    """A shop with the first `customers` seed accounts, and a storefront that listens on `port`.

    If `file_cache` is set, the storefront copies the images that it serves into that directory.
    """

    def __init__(
        self, catalogue: Catalogue, customers: int, *, has_cache: bool = True, file_cache: Path | None = None
    ) -> None:
        super().__init__()
        self.port = 0
        self._file_cache = file_cache
        self._catalogue = catalogue
        self._customers = customers
        self._has_cache = has_cache

    def _set_up_shop(self, is_new: bool) -> None:
        setup, (self.port, users_port) = self._setup, free_ports(2)
        asyncio.run(provision_access_keys(self._url(ADMIN), ("users", "pages"), setup.directory / "access"))
        setup.environment["SHOP_URL"] = f"http://127.0.0.1:{self.port}"
        users_option = f"--users-url=http://127.0.0.1:{users_port}"
        orders_option = f"--orders-url=http://127.0.0.1:{setup.port}"
        shop = self._start_services(users_option, *_PROXY_OPTIONS)
        asyncio.run(self._populate_catalogue())
        # Start the storefront last, so that it cannot cache pages of the empty shop.
        pages_options = (
            users_option,
            "--extension=bench.visit.card:open_extension",
            "--cache" if self._has_cache else "--no-cache",
            *([f"--file-cache={self._file_cache}"] if self._file_cache else []),
        )
        for name, port, options in (("users", users_port, ()), ("pages", self.port, pages_options)):
            arguments = (*_PROXY_OPTIONS, orders_option, *options)
            process = ServiceProcess(name, self._url(name), setup.directory, *arguments, port=port)
            self._roles[name] = [shop.add(name, process)]
        asyncio.run(shop.start("users", "pages"))
        asyncio.run(self._register())

    async def _populate_catalogue(self) -> None:
        async with kvstore.connect(self._url(ADMIN)) as store:
            await load_prices(store)
            await load_products(store, SEED, self._catalogue.count, lambda _: None)
            if self._catalogue.has_images:
                await load_images(store, SEED, self._catalogue.count, lambda _: None)
        await self._add_stock(product.sku for product in self._catalogue.bestsellers)

    async def _register(self) -> None:
        async with kvstore.connect(self._url(ADMIN)) as store:
            await load_users(store, SEED, self._customers, PASSWORD, lambda _: None)
