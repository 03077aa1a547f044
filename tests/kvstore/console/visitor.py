"""Helpers that run the console in-process and browse it over HTTP."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp
from bs4 import BeautifulSoup

from bench.rig.cluster import free_ports
from bench.rig.patience import PATIENCE_S
from kvstore.client.transport.url import parse_cluster
from kvstore.console.app import serve_console
from kvstore.console.sessions import Sessions
from kvstore.protocol.model import Member
from tests.kvstore.server.single_node import ADMIN_KEY, SECRET, SingleNodeCluster, running_cluster

ADMIN = f"{ADMIN_KEY.name}:{SECRET}"


def one_node(path: Path, **overrides: Any) -> AbstractAsyncContextManager[SingleNodeCluster]:
    """Run a single-node cluster that advertises its real client address."""
    address = f"127.0.0.1:{free_ports(1)[0]}"
    return running_cluster(
        path, members=(Member("n1", "127.0.0.1:7411", address, "", True),), client_listen=address, **overrides
    )


def console(endpoints: str, **options: Any) -> AbstractAsyncContextManager[str]:
    return serve_console(Sessions(parse_cluster(endpoints)), "127.0.0.1:0", **options)


class Visitor:
    """A minimal browser that keeps the latest `response` and `page`, and the `base_path` of its session."""

    def __init__(self, url: str, session: aiohttp.ClientSession) -> None:
        self.url = url
        self.session = session
        self.base_path = ""

    async def open(self, path: str, form: dict[str, str] | None = None, **headers: str) -> Visitor:
        method, headers = ("GET", headers) if form is None else ("POST", {"Origin": self.url, **headers})
        address = self.url + (path if path == "/sign-in" else self.base_path + path)
        async with self.session.request(method, address, data=form, headers=headers) as self.response:
            self.body = await self.response.read()
        self.page = BeautifulSoup(self.body if self.response.content_type == "text/html" else "", "html.parser")
        return self

    async def sign_in(self, key: str) -> Visitor:
        await self.open("/sign-in", {"key": key} if key else {"guest": "yes"})
        if self.is_signed_in:
            self.base_path = self.response.url.path.rstrip("/")
        return self

    async def follow(self, selector: str) -> Visitor:
        return await self.open(f"/{self.page.select(selector)[0]['href']}")

    async def wait_for(self, text: str, path: str = "/") -> Visitor:
        async with asyncio.timeout(PATIENCE_S):
            while text not in (await self.open(path)).text():
                await asyncio.sleep(0.02)
        return self

    def texts(self, selector: str) -> list[str]:
        return [element.get_text().strip() for element in self.page.select(selector)]

    def text(self) -> str:
        return " ".join(self.page.get_text().split())

    @property
    def is_signed_in(self) -> bool:
        return bool(self.page.select("#who"))


@asynccontextmanager
async def open_visitor(url: str, ca: str = "") -> AsyncIterator[Visitor]:
    connector = aiohttp.TCPConnector(ssl=ssl.create_default_context(cafile=ca) if ca else False)
    async with aiohttp.ClientSession(connector=connector, cookie_jar=aiohttp.CookieJar(unsafe=True)) as session:
        yield Visitor(url, session)
