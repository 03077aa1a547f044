"""The page of the demo: anybody on this machine may kill a node, start a flash sale, and read the emails.

It shows only what its buttons need. `kvstore console` shows the cluster.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import AsyncGenerator
from typing import Final

from demo.page.controls import ControlRefused, Controls, Sale
from services.pages import plots
from services.pages.rendering import View
from services.pages.routing import Page, Who
from services.pages.visitor.backend import Refusal
from services.pages.visitor.visit import Visit
from services.shared.emails.writing import paragraphs_of

_REFRESH_S: Final = 0.5  # an election takes about a second, so the page shows it
_SALE_SHOWN_S: Final = 15.0  # the plot of a sale is at least this wide. Most sales are shorter
_EMAILS_SHOWN: Final = 30
_EMAILS_READ: Final = 1000  # to find those of one receiver. Each is a file
_MARKS_MAX: Final = 20  # a killed node needs five seconds to come back, so a plot has fewer


class DemoPage:
    def __init__(self, controls: Controls) -> None:
        self._controls = controls
        self._killed_s: deque[float] = deque(maxlen=_MARKS_MAX)

    def pages(self) -> list[Page]:
        actions = {"kill": self._kill, "sale": self._start_sale}
        return [Page("/demo", self._show, Who.ANYONE, actions, _changes), Page("/demo/mails", self._show_emails)]

    async def _show_emails(self, visit: Visit) -> View:
        to = visit.parameter("to")
        messages = [message for message in await self._controls.mails(_EMAILS_READ) if to in ("", message.to)]
        return View("demo_mails.html", mails=messages[:_EMAILS_SHOWN], paragraphs_of=paragraphs_of)

    async def _show(self, visit: Visit) -> View:
        nodes, sale = await self._controls.nodes(), await self._controls.sale()
        return View("demo.html", nodes=nodes, sale=sale, sale_plot=self._plot(sale) if sale and sale.stock else None)

    def _plot(self, sale: Sale) -> plots.Plot:
        begin_s, end_s = sale.stock[0][0], sale.stock[-1][0]
        return plots.curve(sale.stock, begin_s, max(end_s, begin_s + _SALE_SHOWN_S), self._killed_s, top=sale.pieces)

    async def _kill(self, visit: Visit) -> None:
        try:
            await self._controls.kill(visit.text("node"))
        except ControlRefused as refused:
            raise Refusal(refused.code, 409) from None
        self._killed_s.append(time.time())

    async def _start_sale(self, visit: Visit) -> None:
        try:
            await self._controls.start_sale()
        except ControlRefused as refused:
            raise Refusal(refused.code, 409) from None


async def _changes(visit: Visit) -> AsyncGenerator[None, None]:
    while True:
        await asyncio.sleep(_REFRESH_S)
        yield
