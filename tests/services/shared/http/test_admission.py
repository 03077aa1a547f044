from __future__ import annotations

import asyncio
import time
from typing import Any
from unittest.mock import Mock

import pytest
from aiohttp import web
from aiohttp.test_utils import make_mocked_request
from prometheus_client import CollectorRegistry

from bench.rig.patience import PATIENCE_S
from services.shared.http import admission
from services.shared.http.admission import GATE, Gate, Overloaded, Stage
from services.shared.http.client_addresses import PROXIES, Proxies, client_of, rate_limit_key, storefront_forwarded_for
from services.shared.http.in_flight import STATE, State, release_slot
from services.shared.http.responses import CONTEXT, RequestContext

SLOTS = 4


class FakeProcess:
    def __init__(self) -> None:
        self.app = web.Application()
        self.app[STATE], self.app[PROXIES] = State(), Proxies(["127.0.0.1"])
        self.gate = self.app[GATE] = Gate(SLOTS, CollectorRegistry())
        self.served: list[Any] = []

    def request(self, forwarded: str = "192.0.2.1", path: str = "/", **headers: str) -> web.Request:
        headers = {"X-Forwarded-For": forwarded, **headers} if forwarded else headers
        request = make_mocked_request("POST", path, headers=headers, app=self.app, match_info={"id": path}).clone(
            remote="127.0.0.1"
        )
        request.transport.is_closing.return_value = False  # type: ignore[union-attr]
        request[CONTEXT] = RequestContext("id")
        return request

    async def fill(self, stage: Stage = Stage.CART, count: int = SLOTS) -> web.Request:
        """Occupy `count` slots for a stage, and return the last request admitted."""
        for _ in range(count):
            await self.gate.enter(request := self.request(), stage, 0)
        return request

    async def arrive(
        self, name: Any, stage: Stage, arrived_s: float = 0, address: str = "192.0.2.1", paid_order: int = 0
    ) -> Any:
        """Start a request, let it join the queue, and return its task."""

        async def serve() -> None:
            request = self.request(address, f"/{name}" if isinstance(name, str) else "/")
            if paid_order:
                request[CONTEXT].paid_order = paid_order
            await self.gate.enter(request, stage, arrived_s)
            self.served.append(name)
            release_slot(request)

        task = asyncio.create_task(serve())
        await asyncio.sleep(0)
        return task


@pytest.fixture
async def process(monkeypatch: pytest.MonkeyPatch) -> FakeProcess:
    monkeypatch.setattr(admission, "WAIT_TIMEOUT_S", PATIENCE_S)
    return FakeProcess()


async def test_requests_are_admitted_by_stage_then_by_arrival(process: FakeProcess) -> None:
    last = await process.fill()
    arrivals = [(Stage.NEW_CART, 2), (Stage.NEW_CART, 1), (Stage.CART, 3), (Stage.ORDER, 4), (Stage.CONFIRMATION, 5)]
    tasks = [await process.arrive(arrival, *arrival) for arrival in arrivals]
    assert (process.served, process.app[STATE].in_flight) == ([], -len(tasks))
    release_slot(last)
    await asyncio.gather(*tasks)
    assert process.served == sorted(arrivals)


async def test_flooding_address_is_deprioritised(process: FakeProcess) -> None:
    last = await process.fill()
    tasks = [await process.arrive("flood", Stage.CONFIRMATION) for _ in range(60)]
    tasks.append(await process.arrive("neighbour", Stage.CONFIRMATION, paid_order=1))
    tasks.append(await process.arrive("buyer", Stage.NEW_CART, address="192.0.2.2"))
    release_slot(last)
    await asyncio.gather(*tasks)
    assert 30 <= process.served.index("buyer") < 60
    assert process.served.index("neighbour") == process.served.index("buyer") - 1


async def test_searches_sign_ins_and_purchases_use_separate_pools(process: FakeProcess) -> None:
    await process.fill(Stage.SEARCH, 1)
    crawler = await process.arrive("crawler", Stage.SEARCH)
    await process.fill(Stage.ACCOUNT, 1)
    await process.fill()
    assert not crawler.done()
    crawler.cancel()
    await asyncio.wait([crawler])


async def test_unpaid_orders_from_one_address_share_its_priority_budget(process: FakeProcess) -> None:
    last = await process.fill()
    tasks = [await process.arrive(f"order{number}", Stage.CONFIRMATION) for number in range(60)]
    tasks.append(await process.arrive("buyer", Stage.NEW_CART, address="192.0.2.2"))
    release_slot(last)
    await asyncio.gather(*tasks)
    assert 30 <= process.served.index("buyer") < 60


async def test_retries_are_spaced_out_up_to_a_limit(process: FakeProcess, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admission, "CALLED_BUYERS_MAX", 0)
    monkeypatch.setattr(admission, "_RETRIES_PER_S", 0.125)
    monkeypatch.setattr(admission, "time", Mock(time=time.time, monotonic=lambda: 0))
    await process.fill()
    for retry_s in (8, 16, 24, 30, 30):
        with pytest.raises(Overloaded, match=f"in {retry_s} s"):
            await process.gate.enter(process.request(), Stage.NEW_CART, 0)


async def test_disconnected_client_neither_uses_nor_leaks_a_slot(process: FakeProcess) -> None:
    last = await process.fill()
    before, after = [await process.arrive(name, Stage.ORDER) for name in ("before", "after")]
    (disconnected := process.request()).transport.is_closing.return_value = True  # type: ignore[union-attr]
    enter_task = asyncio.create_task(process.gate.enter(disconnected, Stage.CONFIRMATION, 0))
    await asyncio.sleep(0)
    before.cancel()
    release_slot(last)
    with pytest.raises(Overloaded):
        await enter_task
    release_slot(disconnected)
    await after
    await process.fill(count=1)
    assert process.served == ["after"]


async def test_rate_limit_exempts_storefront_and_local_requests(process: FakeProcess) -> None:
    clients = [
        rate_limit_key(process.request(forwarded))
        for forwarded in ("192.0.2.1", "127.0.0.1", storefront_forwarded_for("::1"), "")
    ]
    assert clients == ["192.0.2.1", "127.0.0.1", None, None]
    assert rate_limit_key(process.request(), 7) == 7


async def test_storefront_marker_is_ignored_behind_a_proxy(process: FakeProcess) -> None:
    forged = process.request(storefront_forwarded_for("192.0.2.9") + ", 127.0.0.1")
    assert not client_of(forged).is_storefront
    assert rate_limit_key(forged) == "192.0.2.9"
