"""The page of the cluster, and the page of its keys.

These pages read the store themselves, so no service checks the visitor's token for them. They ask the user service for
the visitor's role. Staff see the nodes. Admins also see keys and values, as far as the access key of this process may
read them. In the demo, anybody sees the nodes and has the buttons.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator
from itertools import pairwise
from typing import Final, NamedTuple

import kvstore
from services.contracts.users import AccountBody
from services.pages import plots
from services.pages.backend import Refusal
from services.pages.cluster import keys
from services.pages.cluster.controls import ControlRefused, Controls, Sale
from services.pages.cluster.monitor import ClusterView, Monitor
from services.pages.rendering import View
from services.pages.routing import Page, Who
from services.pages.visit import Visit
from services.shared.web.tokens import Role

_SHOWN_S: Final = 60.0
_SALE_SHOWN_S: Final = 15.0  # the plot of a sale is at least this wide. Most sales are shorter
_MARKS_MAX: Final = 20  # a killed node needs five seconds to come back, so a plot has fewer
_CONFIRM_WITHIN_S: Final = 1.5  # longer than an election. After that, the store is taken to be down


class Election(NamedTuple):
    """The leader `old` was last seen at `lost_s`, in seconds since 1970. `new` was first seen `within_s` later."""

    lost_s: float
    old: str
    new: str
    within_s: float


class ClusterPages:
    """`controls` are the buttons of the demo, or None."""

    def __init__(self, store: kvstore.Client, monitor: Monitor, controls: Controls | None) -> None:
        self._store = store
        self._monitor = monitor
        self._controls = controls
        self._lost_s: list[float] = []  # samples are kept for a minute, and the plot of a sale stays longer

    def pages(self) -> list[Page]:
        who, actions = Who.STAFF, {}
        if self._controls is not None:
            who, actions = Who.ANYONE, {"kill": self._kill, "sale": self._start_sale}
        return [
            Page("/cluster", self._show, who, actions, self._changes),
            Page("/cluster/keys", self._show_keys, Who.STAFF),
        ]

    async def _show(self, visit: Visit) -> View:
        if self._controls is None and not visit.has_asked_role:
            await _confirm_staff(visit)
        cluster, now_s = await self._monitor.view(), time.time()
        sale = await self._controls.sale() if self._controls is not None else None
        elections = _elections(cluster)
        lost_s = self._lost_s = sorted({*self._lost_s, *(one.lost_s for one in elections)})[-_MARKS_MAX:]
        return View(
            "cluster/overview.html",
            cluster=cluster,
            has_controls=self._controls is not None,
            shows_entries=self._controls is not None or visit.confirmed_role is Role.ADMIN,
            curves={
                name: plots.curve(
                    [(one.at_s, getattr(one, name)) for one in cluster.samples], now_s - _SHOWN_S, now_s, lost_s
                )
                for name in ("writes_per_s", "write_ms", "read_ms")
            },
            elections=elections,
            sale=sale,
            sale_plot=_plot_of(sale, lost_s) if sale is not None and sale.stock else None,
        )

    async def _changes(self, visit: Visit) -> AsyncGenerator[None, None]:
        while True:
            await self._monitor.changed()
            yield

    async def _kill(self, visit: Visit) -> None:
        assert self._controls is not None
        try:
            await self._controls.kill(visit.text("node"))
        except ControlRefused as refused:
            raise Refusal(refused.code, 409) from None

    async def _start_sale(self, visit: Visit) -> None:
        assert self._controls is not None
        try:
            await self._controls.start_sale()
        except ControlRefused as refused:
            raise Refusal(refused.code, 409) from None

    async def _show_keys(self, visit: Visit) -> View:
        if (await visit.users.get("/v1/users/me", AccountBody)).role is not Role.ADMIN:
            raise Refusal("forbidden", 403)
        given = visit.request.query  # a key may begin or end with a space
        if given.get("key"):
            found = await keys.read(self._store, given["key"])
            if found is None:
                raise Refusal("not_found", 404)
            return View("cluster/value.html", found=found)
        prefix = given.get("prefix", "")
        page = await keys.browse(self._store, prefix, visit.parameter("q"), given.get("starting_after", ""))
        return View("cluster/keys.html", page=page, prefix=prefix)


async def _confirm_staff(visit: Visit) -> None:
    """Raise `Refusal` if the visitor is no longer staff. If the user service cannot tell, believe the cookie: staff
    need this page most while the store is down."""
    visit.has_asked_role = True
    try:
        async with asyncio.timeout(_CONFIRM_WITHIN_S):
            visit.confirmed_role = (await visit.users.get("/v1/users/me", AccountBody)).role
    except TimeoutError:
        return
    except Refusal as refusal:
        if not refusal.is_passing:
            visit.has_asked_role = False
            raise
    if visit.confirmed_role is Role.CUSTOMER:
        raise Refusal("forbidden", 403)


def _elections(cluster: ClusterView) -> list[Election]:
    """Return the changes of the leader that the samples show, the oldest first."""
    led = pairwise(sample for sample in cluster.samples if sample.leader)
    return [
        Election(old.at_s, old.leader, new.leader, new.at_s - old.at_s) for old, new in led if old.leader != new.leader
    ]


def _plot_of(sale: Sale, lost_s: list[float]) -> plots.Plot:
    begin_s, end_s = sale.stock[0][0], sale.stock[-1][0]
    return plots.curve(sale.stock, begin_s, max(end_s, begin_s + _SALE_SHOWN_S), lost_s, top=sale.pieces)
