"""A storefront whose new carts must queue, and whose numbers are called by the test."""

from __future__ import annotations

import itertools
import json
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

import pytest
from aiohttp import web

from bench.rig.patience import until
from services.pages.serving import waiting_room
from services.pages.visitor import cookie
from services.shared.http import time_shares
from services.shared.http.admission import GATE
from services.shared.http.client_addresses import PROXIES, Proxies
from services.shared.queue import counters, member
from services.shared.queue.member import QUEUE, QueueMember
from services.shared.queue.messages import REPORTS_PATH
from tests.services.pages.browsing import Visitor
from tests.services.pages.conftest import Pages


class ManualQueue:
    def __init__(self, pages: Pages) -> None:
        self.serving = 0
        self._pages = pages
        self._addresses = (f"192.0.2.{number}" for number in itertools.count(1))

    @property
    def member(self) -> QueueMember:
        return self._pages.server.app[QUEUE]

    async def arrive(self, sku: str = "cup", address: str = "", **headers: str) -> Visitor:
        """Press "Buy now" as a new guest."""
        guest = await self._pages.guest(**{"X-Forwarded-For": address or next(self._addresses)}, **headers)
        return await buy_now(guest, sku)

    async def reported(self, tickets: int) -> None:
        await until(lambda: self.member.status.issued == tickets)

    async def call(self, number: int) -> None:
        self.serving = number
        await until(lambda: self.member.status.serving == number)


@pytest.fixture
async def queue(pages: Pages, monkeypatch: pytest.MonkeyPatch) -> ManualQueue:
    manual = ManualQueue(pages)
    monkeypatch.setattr(counters.Counters, "_call_numbers", lambda state, _: setattr(state, "serving", manual.serving))
    monkeypatch.setattr(counters, "_CLOSING_TICKETS_MIN", 0)
    monkeypatch.setattr(counters, "_BUSY_WAITING", 0)
    monkeypatch.setattr(member, "TICK_S", 0.02)
    monkeypatch.setattr(waiting_room, "SLOTS", 0)  # nobody enters without a ticket
    monkeypatch.setattr(cookie, "_PROXY_HEADERS", ())  # otherwise cookies would need https
    monkeypatch.setattr(pages.paid_shop.shop.orders.app[PROXIES], "identify", Proxies(["127.0.0.1"]).identify)
    await pages.serve()
    return manual


async def buy_now(visitor: Visitor, sku: str = "cup") -> Visitor:
    form = {"do": "add", "sku": sku, "quantity": "1", "then": "checkout"}
    url = visitor.url.with_path("/products/a-cup")
    return await visitor.request("POST", url, data=form, headers={"Sec-Fetch-Site": "same-origin"})


def place_of(visitor: Visitor) -> Any:
    return json.loads(str(visitor.page.select("main")[0]["data-place"]))


@contextmanager
def throttled(app: web.Application) -> Iterator[None]:
    """Make an application's time shares reject every request except the queue's reports."""
    with (
        patch.object(time_shares._RequestMeter, "may_run", return_value=False),
        patch.object(app[time_shares.TIME_SHARES], "_has_room", lambda _, request, __: request.path == REPORTS_PATH),
    ):
        yield


@contextmanager
def overloaded(pages: Pages) -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        for pool in set(pages.server.app[GATE]._pools):
            patch.setattr(pool, "free", 0)
        yield


async def resubmit(visitor: Visitor) -> Visitor:
    fields = {str(field["name"]): str(field["value"]) for field in visitor.page.select("form[data-retry] input")}
    return await visitor.request("POST", visitor.url, data=fields, headers={"Origin": str(visitor.url.origin())})
