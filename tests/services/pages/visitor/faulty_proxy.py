"""A proxy that makes one of the storefront's services fail."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress

import pytest

from bench.rig.patience import PATIENCE_S
from services.pages.visitor import visit
from services.shared.http import retries
from tests.services.pages.conftest import Pages


class FaultyProxy:
    """A TCP proxy between the storefront and a service, with three states.

    - "works": forwards everything.
    - "dead": closes every connection.
    - "hangs": forwards requests but withholds responses.
    """

    def __init__(self, port: int, monkeypatch: pytest.MonkeyPatch) -> None:
        self._port = port
        self._monkeypatch = monkeypatch
        self._state = "works"
        self._unblocked = asyncio.Event()
        self.withheld_count = 0
        self.tasks: list[asyncio.Task[None]] = []
        self.set("works")

    def set(self, state: str) -> None:
        self._state = state
        self._monkeypatch.setattr(visit, "OPTIONAL_TIMEOUT_S", 0.05 if state == "hangs" else PATIENCE_S)
        (self._unblocked.clear if state == "hangs" else self._unblocked.set)()

    def accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        async def connect() -> None:
            responses, requests = await asyncio.open_connection("127.0.0.1", self._port)
            await asyncio.gather(self._copy(reader, requests, False), self._copy(responses, writer, True))

        self.tasks.append(asyncio.create_task(connect()))

    async def _copy(self, source: asyncio.StreamReader, target: asyncio.StreamWriter, may_hang: bool) -> None:
        try:
            with suppress(ConnectionError):
                while (data := await source.read(65536)) and self._state != "dead":
                    if may_hang:
                        self.withheld_count += self._state == "hangs"
                        await self._unblocked.wait()
                    target.write(data)
        finally:
            target.close()


@pytest.fixture
async def proxy(pages: Pages, service: str, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[FaultyProxy]:
    monkeypatch.setattr(retries, "DELAYS_S", (0,))
    faulty_proxy = FaultyProxy(getattr(pages.paid_shop.shop, service).port, monkeypatch)
    async with await asyncio.start_server(faulty_proxy.accept, "127.0.0.1") as server:
        await pages.serve(**{f"{service}_url": f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"})
        yield faulty_proxy
        for task in faulty_proxy.tasks:
            task.cancel()
        await asyncio.gather(*faulty_proxy.tasks, return_exceptions=True)
