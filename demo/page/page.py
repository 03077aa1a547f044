"""The demo page, where any local visitor can kill and start nodes, run a flash sale and read the shop's emails.

Load it with `python -m services pages --extension demo.page.page:open_demo`.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import AsyncGenerator
from pathlib import Path
from typing import Final

from aiohttp import web

import kvstore
from demo.page.controls import DemoControls
from demo.page.state import ControlRefused, Sale
from demo.sandbox.adapter import CARD, PAGE, QR_CODE
from services.pages.extension import Extension
from services.pages.presentation import plots
from services.pages.presentation.wording import N_
from services.pages.serving.rendering import View
from services.pages.serving.routing import Access, Page
from services.pages.visitor.backend import Refusal
from services.pages.visitor.cookie import has_loopback_host
from services.pages.visitor.visit import Site, TestCard, Visit
from services.shared.emails.rendering import split_paragraphs
from services.shared.http.client_addresses import HEADER as FORWARDED_FOR
from services.shared.local_shop import MAIN_STORE

_REFRESH_INTERVAL_S: Final = 0.5  # frequent enough to show an election, which takes about a second
_PLOT_SPAN_MIN_S: Final = 15.0  # most sales are shorter
_EMAIL_DISPLAY_LIMIT: Final = 30
_EMAIL_SCAN_LIMIT: Final = 1000  # files read when filtering by recipient
_KILL_MARKERS_MAX: Final = 20  # ample for one plot
_HERE: Final = Path(__file__).parent
TEST_CARDS: Final = {
    CARD.name: (
        TestCard("tok_ok", "4242", N_("Payment succeeds")),
        TestCard("tok_requires_action", "3220", N_("Requires authentication (3-D Secure)")),
        TestCard("tok_declined", "0002", N_("Payment is declined")),
    ),
    PAGE.name: (),
    QR_CODE.name: (),
}
_ERROR_MESSAGES: Final = {
    "wrong_host": N_("The demo is available only at 127.0.0.1 or localhost."),
    # These use the past tense, because they stay on the page for a few seconds while the cluster changes.
    "unknown_node": N_("Nothing was done, because the demo does not run this node. It may have left the cluster."),
    "node_down": N_("Nothing was done, because this node was already down."),
    "node_not_stopped": N_("Nothing was done, because this node was already running or about to start."),
    "still_loading": N_("Nothing was done, because the demo was still adding its data. Try again in a moment."),
    "sale_running": N_("No sale was started, because one was already running."),
    "no_leader": N_("No sale was started, because the cluster had no leader."),
}


def _refusal(code: str, status: int) -> Refusal:
    refusal = Refusal(code, status)  # the template sandbox would reject a subclass defined here
    refusal.text = _ERROR_MESSAGES[code]
    return refusal


def open_demo(store: kvstore.Client, site: Site) -> Extension:
    """Return the storefront extension that adds the demo page and the sandbox's test cards."""
    controls = DemoControls(store, str(MAIN_STORE.directory), site.users_url, site.orders_url)
    pages = DemoPage(controls).pages()
    return Extension(
        pages=pages, overlay=_HERE, test_cards=TEST_CARDS, admit=_require_local_request, close=controls.close
    )


def _require_local_request(request: web.Request) -> None:
    # The Host check stops a malicious site from using the controls through DNS rebinding. Proxied requests to /demo are
    # rejected too, because they can spoof a local Host and the emails contain secret account and order links.
    if not has_loopback_host(request) or (request.path.startswith("/demo") and FORWARDED_FOR in request.headers):
        raise _refusal("wrong_host", 421)


class DemoPage:
    def __init__(self, controls: DemoControls) -> None:
        self._controls = controls
        self._kill_times_s: deque[float] = deque(maxlen=_KILL_MARKERS_MAX)

    def pages(self) -> list[Page]:
        actions = dict.fromkeys(("kill", "start", "sale", "crowd"), self._act)
        return [
            Page("/demo", self._show, Access.ANYONE, actions, _refresh_ticks),
            Page("/demo/emails", self._show_emails),
        ]

    async def _show_emails(self, visit: Visit) -> View:
        recipient = visit.parameter("to")
        messages = [
            message for message in await self._controls.emails(_EMAIL_SCAN_LIMIT) if recipient in ("", message.to)
        ]
        return View("demo_emails.html", emails=messages[:_EMAIL_DISPLAY_LIMIT], paragraphs_of=split_paragraphs)

    async def _show(self, visit: Visit) -> View:
        nodes = await self._controls.cluster.describe()
        sale = await self._controls.sale()
        if sale and not sale.is_over and not any(node.state == "leader" for node in nodes):
            sale = sale.without_stock()  # orders in flight may or may not have been committed
        return View(
            "demo.html",
            nodes=nodes,
            is_loading=self._controls.cluster.is_reserved(),
            sale=sale,
            sale_plot=self._plot(sale) if sale and sale.stock else None,
            users_url=visit.site.users_url,
            orders_url=visit.site.orders_url,
        )

    def _plot(self, sale: Sale) -> plots.Plot:
        start_s = sale.stock[0][0]
        end_s = sale.stock[-1][0]
        return plots.curve(
            sale.stock, start_s, max(end_s, start_s + _PLOT_SPAN_MIN_S), self._kill_times_s, top=sale.units
        )

    async def _act(self, visit: Visit) -> None:
        action = visit.text("do")
        try:
            if action == "kill":
                self._controls.cluster.stop(visit.text("node"))
                self._kill_times_s.append(time.time())
            elif action == "start":
                self._controls.cluster.start(visit.text("node"))
            else:
                await self._controls.start_sale(visit.origin if action == "crowd" else "")
        except ControlRefused as error:
            raise _refusal(error.code, 409) from None


async def _refresh_ticks(visit: Visit) -> AsyncGenerator[None, None]:
    while True:
        await asyncio.sleep(_REFRESH_INTERVAL_S)
        yield
