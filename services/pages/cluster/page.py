"""The page of the cluster. If each service has its own cluster, it shows one of them at a time.

This page asks the nodes itself, so no service checks the visitor's token for it. It asks the user service whether the
visitor is still staff. It reads no record. In the demo, anybody sees the nodes and has the buttons.
"""

from __future__ import annotations

import time
from collections.abc import AsyncGenerator, Mapping
from itertools import pairwise
from typing import Final, NamedTuple

from services.contracts.users import AccountBody
from services.pages import plots
from services.pages.backend import Refusal
from services.pages.cluster.controls import ControlRefused, Controls, Sale
from services.pages.cluster.monitor import ClusterView, Monitor
from services.pages.rendering import View
from services.pages.routing import Page, Who
from services.pages.visit import Visit
from services.shared.web.tokens import Role

_SHOWN_S: Final = 60.0
_SALE_SHOWN_S: Final = 15.0  # the plot of a sale is at least this wide. Most sales are shorter
_MARKS_MAX: Final = 20  # a killed node needs five seconds to come back, so a plot has fewer


class Election(NamedTuple):
    """The leader `old` was last seen at `lost_s`, in seconds since 1970. `new` was first seen `within_s` later."""

    lost_s: float
    old: str
    new: str
    within_s: float


class ClusterPage:
    """`monitors` has the cluster of `orders`, and that of `users` if it is another one. `controls` are the buttons of
    the demo, or None. They belong to the cluster of `orders`."""

    def __init__(self, monitors: Mapping[str, Monitor], controls: Controls | None) -> None:
        self._monitors = monitors
        self._controls = controls
        self._lost_s: dict[str, list[float]] = {}  # samples are kept for a minute, and the plot of a sale stays longer

    def page(self) -> Page:
        if self._controls is None:
            return Page("/cluster", self._show, Who.STAFF, changes=self._changes)
        return Page("/cluster", self._show, Who.ANYONE, {"kill": self._kill, "sale": self._start_sale}, self._changes)

    def _chosen(self, visit: Visit) -> str:
        """Return the service whose cluster the address names."""
        return visit.parameter("of") if visit.parameter("of") in self._monitors else "orders"

    async def _show(self, visit: Visit) -> View:
        if self._controls is None and not visit.has_asked_role:
            await _confirm_staff(visit)
        chosen = self._chosen(visit)
        controls = self._controls if chosen == "orders" else None
        cluster, now_s = await self._monitors[chosen].view(), time.time()
        sale = await controls.sale() if controls is not None else None
        elections = _elections(cluster)
        lost_s = sorted({*self._lost_s.get(chosen, ()), *(one.lost_s for one in elections)})[-_MARKS_MAX:]
        self._lost_s[chosen] = lost_s
        return View(
            "cluster/overview.html",
            cluster=cluster,
            chosen=chosen,
            has_two=len(self._monitors) > 1,
            has_controls=controls is not None,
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
            await self._monitors[self._chosen(visit)].changed()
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


async def _confirm_staff(visit: Visit) -> None:
    """Raise `Refusal` if the visitor is no longer staff. If the user service cannot tell, believe the cookie: staff
    need this page most while the store is down."""
    if visit.has_token:  # otherwise its renewal has just failed
        account = await visit.optional(visit.users, visit.users.get("/v1/users/me", AccountBody))
        if account is not None and account.role is Role.CUSTOMER:
            raise Refusal("forbidden", 403)
    visit.has_asked_role = True


def _elections(cluster: ClusterView) -> list[Election]:
    """Return the changes of the leader that the samples show, the oldest first."""
    led = pairwise(sample for sample in cluster.samples if sample.leader)
    return [
        Election(old.at_s, old.leader, new.leader, new.at_s - old.at_s) for old, new in led if old.leader != new.leader
    ]


def _plot_of(sale: Sale, lost_s: list[float]) -> plots.Plot:
    begin_s, end_s = sale.stock[0][0], sale.stock[-1][0]
    return plots.curve(sale.stock, begin_s, max(end_s, begin_s + _SALE_SHOWN_S), lost_s, top=sale.pieces)
