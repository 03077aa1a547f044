"""Admits visitors (`shared/http/admission.py`), and shows the others a waiting page that retries by itself.

A visitor's position is the time of first arrival, which a **ticket** keeps: a signed cookie that any process can read.
It is bound to the visitor's address, so it cannot be handed around. It also says when the next attempt is due. An
earlier attempt is delayed and gets the waiting page again, so reloading gains nothing and costs the shop little.

The ticket is not one of `sent_cookies`, so its holder still gets cached pages, and it is never set on such a page.
"""

from __future__ import annotations

import asyncio
import hmac
import re
import time
from typing import Final, NamedTuple

from aiohttp import web

from services.pages.rendering import waiting_response
from services.pages.visitor.cookie import needs_secure
from services.pages.visitor.visit import Site, Visit
from services.shared.http.admission import GATE, WAIT_S, Overloaded, Stage
from services.shared.http.client_addresses import counted_client, limited_client
from services.shared.http.connections import connections_max
from services.shared.http.in_flight import STATE
from services.shared.http.limits import Limit
from services.shared.http.responses import NOTES
from services.shared.private_files import newest
from services.shared.problems import Problem

SLOTS: Final = 32  # enough to keep a process busy while requests wait for the store. 16 was no fairer in a crowd
WAITED: Final = "waited"  # the field that marks a form which has lost its password in the queue
_TICKET_S: Final = 600  # after its attempt was due. That leaves time to type an address
_TICKET: Final = re.compile(r"(?:^|; ?)queue=(([0-9]{13})\.([0-9]{13})\.([0-9]))\.([0-9a-f]{24})")
_CLOCKS_DIFFER_S: Final = 0.25  # between the machines that issue and check a ticket
_DELAY_MAX_S: Final = 5.0  # a person who has pressed reload should not think that the shop is down
_DELAYED_MAX: Final = 4096  # requests. Each has only a connection and its form


class _Ticket(NamedTuple):
    arrived_s: float
    due_s: float
    stage: int


class MustWait(Exception):
    """A request was not admitted. `status` is 503, or 429 if its client is over the rate limit."""

    def __init__(self, status: int, retry_s: int, ticket: _Ticket | None) -> None:
        self.status, self.retry_s, self.ticket = status, retry_s, ticket


class WaitingRoom:
    """Make one per process. `limit` is the rate limit of each user, and of each address without one."""

    def __init__(self, site: Site, limit: Limit | None) -> None:
        self._site = site
        self._limit = limit
        self._delayed = asyncio.Semaphore(min(_DELAYED_MAX, connections_max() // 4))

    async def enter(self, request: web.Request, stage: Stage | None, user_id: int | None = None) -> None:
        """Wait until a request may cause work, unless it has a slot already. Without a `stage`, only the rate limit
        applies. Raises `MustWait`."""
        if request[NOTES].release_slot is not None:
            return
        is_counted = stage is None or stage.is_rate_limited
        client = limited_client(request, user_id) if is_counted else None
        ticket, now_s = self._ticket(request), time.time()
        if ticket.stage == stage and now_s < ticket.due_s - _CLOCKS_DIFFER_S:
            await self._delay(request, min(ticket.due_s - now_s, _DELAY_MAX_S))
            raise MustWait(503, Overloaded(ticket.due_s - time.time()).retry_s, None)
        limit = self._limit if client is not None else None
        try:
            if limit is not None:
                limit.take(client)
            if stage is not None:
                await request.app[GATE].enter(request, stage, ticket.arrived_s)
        except Overloaded as refusal:
            if limit is not None:
                limit.give_back(client)
            ticket = _Ticket(ticket.arrived_s, time.time() + refusal.retry_s, stage or 0)
            raise MustWait(503, refusal.retry_s, None if stage is Stage.FILE else ticket) from None
        except Problem as problem:
            await self._delay(request, WAIT_S)  # otherwise a flood would come straight back
            raise MustWait(429, int((problem.headers or {})["Retry-After"]), None) from None

    def keep_position(self, request: web.Request, response: web.StreamResponse) -> None:
        """Give a ticket to a visitor who has begun a cart, so that the arrival also counts at the checkout. A valid one
        is not renewed: otherwise a bot could age its ticket before a sale."""
        if not (ticket := self._ticket(request)).due_s:
            self._set(request, response, ticket._replace(due_s=ticket.arrived_s))

    def page(self, visit: Visit, wait: MustWait) -> web.Response:
        """Return the waiting page. The form that it resubmits has passed the check against cross-site requests. A form
        with a password is resubmitted without it, and marked so that it is only shown again."""
        form = {name: value for name, value in visit.form.items() if not visit.is_secret(name)}
        response = waiting_response(
            visit, wait.status, wait.retry_s, {WAITED: "1", **form} if visit.has_secret else form
        )
        if wait.ticket is not None:
            self._set(visit.request, response, wait.ticket)
        return response

    async def _delay(self, request: web.Request, delay_s: float) -> None:
        if not self._delayed.locked():
            async with self._delayed:
                with request.app[STATE].waiting(request):
                    await asyncio.sleep(delay_s)

    def _ticket(self, request: web.Request) -> _Ticket:
        """Return the request's ticket if that is valid, and otherwise one for a visitor who has just arrived."""
        now_s, found = time.time(), _TICKET.search(request.headers.get("Cookie", ""))
        if found is not None and hmac.compare_digest(found[5], self._signature(request, found[1])):
            ticket = _Ticket(int(found[2]) / 1000, int(found[3]) / 1000, int(found[4]))
            if abs(now_s - ticket.due_s) < _TICKET_S:
                return ticket
        return _Ticket(now_s, 0.0, Stage.NEW_CART)

    def _set(self, request: web.Request, response: web.StreamResponse, ticket: _Ticket) -> None:
        text = f"{ticket.arrived_s * 1000:.0f}.{ticket.due_s * 1000:.0f}.{ticket.stage:d}"
        value, secure = f"{text}.{self._signature(request, text)}", needs_secure(request, self._site.public_url)
        response.set_cookie("queue", value, max_age=_TICKET_S, httponly=True, samesite="Lax", secure=secure)

    def _signature(self, request: web.Request, text: str) -> str:
        key = newest(self._site.secret).splitlines()[0].encode()
        return hmac.digest(key, f"ticket {counted_client(request)} {text}".encode(), "sha256").hex()[:24]
