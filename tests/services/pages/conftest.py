"""Fixtures that run the storefront, both services, a worker and the sandbox provider in-process."""

from __future__ import annotations

import itertools
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from datetime import UTC
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from aiohttp.test_utils import TestServer
from playwright.async_api import Browser, async_playwright

import kvstore
from bench.rig.patience import PATIENCE_S
from demo.page.page import TEST_CARDS
from services.pages.app import create_app
from services.pages.visitor import visit
from services.pages.visitor.visit import Site
from services.shared.auth.tokens import Role
from services.shared.http.client_addresses import PROXIES, Proxies
from services.shared.http.limits import Limit
from services.shared.overlay import OverlaidTemplates
from services.users.service import create_staff
from tests.services.conftest import cheap_hashes, store, target_cluster
from tests.services.pages.browsing import ADDRESS, Visitor
from tests.support.browser import CHROMIUM_ARGS, find_chromium
from tests.support.shop.paid_shop import PaidShop
from tests.support.shop.programs import client_for
from tests.support.shop.shop import PASSWORD

__all__ = ["cheap_hashes", "store", "target_cluster"]
SECRET = "a secret that only the tests of the pages have"


class Pages:
    """Starts storefront instances, and creates visitors for the latest one (`server`)."""

    server: TestServer

    def __init__(self, store: kvstore.Client, paid_shop: PaidShop, stack: AsyncExitStack) -> None:
        self.store = store
        self.paid_shop = paid_shop
        self._stack = stack
        self._numbers = itertools.count(1)

    async def serve(
        self,
        extension_factory: Any = None,
        store: kvstore.Client | None = None,
        limit: Limit | None = None,
        **settings: Any,
    ) -> None:
        """Start another storefront instance, which new visitors will use.

        Caching is off unless `settings` enables it, so that tests see their changes immediately.
        """
        settings.setdefault("has_cache", False)
        urls = {
            f"{name}_url": str(getattr(self.paid_shop.shop, name).make_url("")).rstrip("/")
            for name in ("users", "orders")
        }
        file_cache = settings.pop("file_cache", None)
        site = Site(**{"secret": SECRET, "zone": UTC, "test_cards": TEST_CARDS, **urls, **settings})
        store = store or client_for(self.store, "pages")
        app = create_app(store, None, limit, site=site, extension_factory=extension_factory, file_cache=file_cache)
        app[PROXIES] = Proxies(["127.0.0.1"])
        self.server = await self._stack.enter_async_context(TestServer(app))

    async def guest(self, **headers: str) -> Visitor:
        session = aiohttp.ClientSession(cookie_jar=aiohttp.CookieJar(unsafe=True), headers=headers)
        return Visitor(await self._stack.enter_async_context(session), self.server.make_url("/"))

    async def guest_with_paid_order(self, email: str) -> Visitor:
        guest = await (await self.guest()).start_checkout("cup")
        await guest.submit("order", {**ADDRESS, "email": email, "way": "sandbox:tok_ok"})
        await guest.wait_for_text("Paid €12.50", "#sums")
        return guest

    async def customer(self, email: str = "", name: str = "Ada") -> Visitor:
        visitor = await (await self.guest()).open("/register")
        email = email or f"customer-{next(self._numbers)}@example.com"
        return await visitor.submit("register", {"name": name, "email": email, "password": PASSWORD})

    async def staff(self, role: Role = Role.STAFF) -> Visitor:
        email = f"{role}-{next(self._numbers)}@example.com"
        await create_staff(self.store, email, PASSWORD, "Staff", 40, role, replace=False)
        return await (await self.guest()).sign_in(email)


@pytest.fixture
async def pages(store: kvstore.Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Pages]:
    monkeypatch.setattr(visit, "OPTIONAL_TIMEOUT_S", PATIENCE_S)  # a busy machine must not look like an outage
    # Overlays extend the built-in templates, which must therefore also work in the Jinja sandbox.
    render = OverlaidTemplates.render
    monkeypatch.setattr(
        OverlaidTemplates,
        "render",
        lambda self, name, work: render(self, name, work) if self.sources else work(self.overlaid),
    )
    async with (
        PaidShop(store, tmp_path, with_users=True, all_methods=True, with_credit=True) as paid_shop,
        AsyncExitStack() as stack,
    ):
        await paid_shop.shop.stock(paid_shop.staff, "cup", 10, price=1250)
        await paid_shop.shop.stock(paid_shop.staff, "pot", 5, price=4000)
        pages = Pages(store, paid_shop, stack)
        await pages.serve()
        yield pages


@pytest.fixture
async def browser() -> AsyncIterator[Browser]:
    async with (
        async_playwright() as playwright,
        await playwright.chromium.launch(executable_path=find_chromium(), args=CHROMIUM_ARGS) as chromium,
    ):
        yield chromium
