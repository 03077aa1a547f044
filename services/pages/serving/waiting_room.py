"""Admission control (see `shared/http/admission.py`), and the auto-retrying page for visitors who must wait.

Visitors are ordered by their first arrival time, which is recorded in a **ticket**: a signed cookie that any process
can verify. A ticket is bound to the visitor's IP address and stage and states when the next attempt is due, so
reloading gains nothing. When a new cart is admitted, its ticket is exchanged for a pass (`visitor/checkout_pass.py`).
Each process tracks the tickets and passes that it has redeemed.

`request_cookies` ignores the ticket, so its holder is still served cached pages. It is never set on a cached page.
"""

from __future__ import annotations

import asyncio
import hmac
import re
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final, NamedTuple

from aiohttp import web
from cachetools import TTLCache

from services.contracts.carts import QuoteBody
from services.pages.serving.rendering import View, waiting_response
from services.pages.visitor.backend import Refusal
from services.pages.visitor.checkout_pass import PASS_TTL_S, CheckoutPass
from services.pages.visitor.cookie import needs_secure
from services.pages.visitor.visit import Site, Visit
from services.shared.http.admission import FAIR_SHARE_RATE, GATE, RETRY_GRACE_S, WAIT_TIMEOUT_S, Overloaded, Stage
from services.shared.http.client_addresses import client_bucket, rate_limit_key
from services.shared.http.connections import connections_max
from services.shared.http.in_flight import STATE
from services.shared.http.limits import Limit
from services.shared.http.responses import CONTEXT
from services.shared.private_files import current_value
from services.shared.problems import Problem

SLOTS: Final = 32  # keeps a process busy while requests wait for the store; 16 was no fairer under load
WAITED_FIELD: Final = "waited"  # marks a form whose password was dropped while it was queued
_TICKET_COOKIE: Final = re.compile(r"(?:^|; ?)queue=([-.0-9]{1,99})_([0-9a-f]{24})")
_REDEEMED_CACHE_SIZE: Final = 100_000  # more tickets or passes than a process can redeem during their lifetime
_STOCK_TTL_S: Final = 1.0  # short, because expired reservations put units back in stock
_CLOCK_SKEW_S: Final = 0.25  # between the machines that issue and check a ticket
_REDIRECT_HOLD_S: Final = 0.1  # a typical round trip to a browser
_FAST_RELOAD_LIMIT: Final = 5, 1.0  # (count, seconds): early reloads served without delay, about 1% of a process's time
_PROXY_DELAYS_S: Final = (2, 4, 8, 16, 30)  # the delays that our proxy configurations support
_DELAYED_PROXY_REQUESTS_MAX: Final = 32  # the proxy has a limited number of upstream connections
_DELAYED_REQUESTS_MAX: Final = 4096  # a delayed request holds only its connection and its form


class _Ticket(NamedTuple):
    arrived_s: float
    stage: float
    due_s: float = 0.0  # 0 for a visitor who has just arrived
    expected_entry_s: float = 0.0
    ahead: float = 0


class MustWait(Exception):
    """A request was not admitted. `status` is 503 (overloaded), 429 (rate-limited) or 409 (sold out)."""

    def __init__(self, status: int, retry_s: int, ticket: _Ticket | None, *, is_flood: bool = False) -> None:
        self.status, self.retry_s, self.ticket, self.is_flood = status, retry_s, ticket, is_flood


class HoldInProxy(MustWait):
    """Asks the proxy to release its upstream connection, wait `retry_s`, and then serve its own waiting page."""


class WaitingRoom:
    """Queues requests under overload. Create one per process.

    `limit` is the rate limit per user, or per IP address for anonymous visitors.
    """

    def __init__(self, site: Site, limit: Limit | None) -> None:
        self._site = site
        self._limit = limit
        self._delayed_count, self._delayed_max = 0, min(_DELAYED_REQUESTS_MAX, connections_max() // 4)
        self._stock_lock = asyncio.Lock()
        self._used_tickets: TTLCache[float, bool] = TTLCache(_REDEEMED_CACHE_SIZE, PASS_TTL_S)
        # For each pass, the hashed idempotency keys of the placed and in-flight orders that use it.
        self._order_keys: TTLCache[float, list[int]] = TTLCache(_REDEEMED_CACHE_SIZE, PASS_TTL_S)
        self._flood_limit = Limit("unadmitted", *FAIR_SHARE_RATE)
        self._fast_reloads = Limit("prompt reloads", *_FAST_RELOAD_LIMIT)

    def has_pass(self, visit: Visit, *, is_order: bool) -> bool:
        """Return whether the visitor holds a usable checkout pass. A retried order may reuse its pass."""
        checkout_pass, key = visit.memory.checkout_pass, hash(visit.text("key"))
        if (
            checkout_pass is None
            or not checkout_pass.is_valid
            or set(self._order_keys.get(checkout_pass.arrived_s, ())) - {key}
        ):
            return False
        return not is_order or checkout_pass.covers(visit.form)

    @contextmanager
    def reserve_pass(self, visit: Visit) -> Iterator[None]:
        """Reserve the visitor's pass for this order, so that a copy of the cookie cannot use it for another."""
        checkout_pass = visit.memory.checkout_pass
        if checkout_pass is None:
            yield
            return
        keys = self._order_keys.setdefault(checkout_pass.arrived_s, [])
        keys.append(key := hash(visit.text("key")))
        try:
            yield
        finally:
            if visit.memory.checkout_pass is not None:  # no order was placed
                keys.remove(key)

    async def enter_new_cart(self, visit: Visit) -> None:
        """Admit a new cart and issue a pass. If the item is sold out, report that without making the visitor queue."""
        request = visit.request
        units = (
            await self._available_units(visit)
            if time.time() - request.app[GATE].last_rejection_s < RETRY_GRACE_S
            else None
        )
        if units == 0:
            if self._is_flooding(request):
                await self._delay(request, WAIT_TIMEOUT_S)
            raise MustWait(409, 0, None)
        arrived_s = await self.enter(request, Stage.NEW_CART, request[CONTEXT].caller_id, units)
        if visit.form or visit.memory.cart_units or visit.user is not None:  # an empty cart needs no cookie
            visit.memory.checkout_pass = CheckoutPass(arrived_s, time.time())

    async def _available_units(self, visit: Visit) -> int | None:
        """Return the available units of the form's SKU, or None if unknown.

        Only SKUs from recent carts are tracked, and only one request at a time refreshes a value.
        """
        sku, now_s = visit.text("sku"), time.monotonic()
        units, fetched_at = visit.stock.get(sku, (None, now_s))
        if now_s - fetched_at > _STOCK_TTL_S and not self._stock_lock.locked():
            async with self._stock_lock:
                units = 1 if units == 0 else units
                with suppress(Refusal):  # on failure, the visitor queues and retries soon
                    quote = await visit.orders.send(
                        "POST", "/v1/quote", {"lines": [{"sku": sku, "quantity": 1}]}, is_repeatable=True
                    )
                    units = quote.decoded(QuoteBody).lines[0].available
                visit.stock[sku] = units, now_s
        elif units == 0 and now_s - fetched_at > _STOCK_TTL_S + WAIT_TIMEOUT_S:
            return 1  # too stale to report as sold out; low stock makes the visitor retry soon
        return units

    async def enter(
        self, request: web.Request, stage: Stage | None, user_id: int | None = None, units: int | None = None
    ) -> float:
        """Acquire a slot unless the request already holds one, and return its first arrival time.

        If `stage` is None, only the rate limit applies. Raises `MustWait`.
        """
        client_ticket, now_s = self._read_ticket(request), time.time()
        ticket = (
            client_ticket if client_ticket is not None and client_ticket.stage == stage else _Ticket(now_s, stage or 0)
        )
        if request[CONTEXT].release_slot is not None:
            return ticket.arrived_s
        if now_s < ticket.due_s - _CLOCK_SKEW_S:
            if self._fast_reloads.wait_s("all") or self._is_flooding(request):
                await self._delay(request, min(ticket.due_s - now_s, _PROXY_DELAYS_S[-1]))
            else:  # respond promptly to a manual reload, so that the shop does not appear to be down
                self._fast_reloads.add("all", 1)
            raise MustWait(503, Overloaded(ticket.due_s - time.time()).retry_s, ticket)
        client = rate_limit_key(request, user_id) if stage is None or stage.is_rate_limited else None
        limit = self._limit if client is not None else None
        try:
            if limit is not None:
                limit.take(client)
            if stage is not None:
                await request.app[GATE].enter(request, stage, ticket.arrived_s, units)
        except Overloaded as overload:
            if limit is not None:
                limit.refund(client)
            if overload.is_greedy:  # the ticket is not renewed, or a flood could keep it alive
                await self._delay(request, WAIT_TIMEOUT_S)
                raise MustWait(503, min(overload.retry_s, RETRY_GRACE_S // 4), None, is_flood=True) from None
            now_s = time.time()
            renewed_ticket = ticket._replace(
                due_s=now_s + overload.retry_s, expected_entry_s=now_s + overload.wait_s, ahead=overload.ahead
            )
            is_other_tab = client_ticket is not None and client_ticket.stage == Stage.NEW_CART != stage
            raise MustWait(
                503, overload.retry_s, None if stage is Stage.FILE or is_other_tab else renewed_ticket
            ) from None
        except Problem as problem:
            await self._delay(request, WAIT_TIMEOUT_S)  # otherwise a flooding client would retry immediately
            raise MustWait(429, int((problem.headers or {})["Retry-After"]), None, is_flood=True) from None
        if ticket is client_ticket:
            if ticket.arrived_s in self._used_tickets:  # a concurrent request redeemed the same ticket
                raise MustWait(503, 0, None)
            self._used_tickets[ticket.arrived_s] = True
        return ticket.arrived_s

    def leave(self, request: web.Request, response: web.StreamResponse) -> None:
        """Delete a used ticket and, under load, briefly hold on to the slot of a redirect.

        Adding to a cart is almost instant, so a single slot would otherwise admit the whole queue before any follow-up
        request arrives.
        """
        if "queue=" in request.headers.get("Cookie", "") and self._read_ticket(request) is None:
            response.del_cookie("queue")
        notes = request[CONTEXT]
        if response.status == 303 and notes.release_slot is not None and request.app[GATE].backlog_s:
            asyncio.get_running_loop().call_later(_REDIRECT_HOLD_S, notes.release_slot)
            notes.release_slot = None

    def render_page(self, visit: Visit, wait: MustWait) -> web.Response:
        """Return the waiting page. Any form that it resubmits has already passed the CSRF check.

        Passwords are removed, and such a form is marked so that it is redisplayed instead of processed.
        """
        if isinstance(wait, HoldInProxy):
            return web.Response(
                status=503, content_type="text/html", headers={"X-Accel-Redirect": f"@hold{wait.retry_s}"}
            )
        if wait.status == 409:
            return View("waiting.html", status=wait.status).response(visit, wait.status)
        form = {name: value for name, value in visit.form.items() if not visit.is_secret(name)}
        form = {WAITED_FIELD: "1", **form} if visit.has_secret else form
        wait_s, ahead = (wait.ticket.expected_entry_s - time.time(), wait.ticket.ahead) if wait.ticket else (0, 0)
        units, _ = visit.stock.get(visit.text("sku"), (None, 0))
        context = {"wait_s": wait_s, "is_scarce": units is not None and ahead > units, "is_flood": wait.is_flood}
        response = waiting_response(visit, wait.status, wait.retry_s, form, context)
        if wait.ticket is not None:
            self._set_ticket(visit.request, response, wait.ticket)
        return response

    def _is_flooding(self, request: web.Request) -> bool:
        """Count a request that is handled without admission, and return whether its client is over the limit."""
        is_flooding = bool(self._flood_limit.wait_s(client := client_bucket(request)))
        self._flood_limit.add(client, not is_flooding)
        return is_flooding

    async def _delay(self, request: web.Request, delay_s: float) -> None:
        """Slow down a client that retries immediately. Raises `HoldInProxy` if the proxy should take over."""
        if self._delayed_count >= _DELAYED_PROXY_REQUESTS_MAX and request.headers.get("Shop-Proxy") == "holds":
            raise HoldInProxy(
                503, max((hold_s for hold_s in _PROXY_DELAYS_S if hold_s <= delay_s), default=_PROXY_DELAYS_S[0]), None
            )
        if self._delayed_count < self._delayed_max:
            self._delayed_count += 1
            try:
                with request.app[STATE].waiting(request):
                    await asyncio.sleep(delay_s)
            finally:
                self._delayed_count -= 1

    def _read_ticket(self, request: web.Request) -> _Ticket | None:
        """Return the request's ticket, or None if it is missing, forged, expired or used."""
        match = _TICKET_COOKIE.search(request.headers.get("Cookie", ""))
        if match is None or not hmac.compare_digest(match[2], self._signature(request, match[1])):
            return None
        ticket = _Ticket(*map(float, match[1].split("-")))
        return (
            ticket
            if time.time() < ticket.due_s + RETRY_GRACE_S and ticket.arrived_s not in self._used_tickets
            else None
        )

    def _set_ticket(self, request: web.Request, response: web.StreamResponse, ticket: _Ticket) -> None:
        text = "-".join(str(float(field)) for field in ticket)
        value, secure = f"{text}_{self._signature(request, text)}", needs_secure(request, self._site.public_url)
        max_age = round(ticket.due_s - time.time()) + RETRY_GRACE_S
        response.set_cookie("queue", value, max_age=max_age, httponly=True, samesite="Lax", secure=secure)

    def _signature(self, request: web.Request, text: str) -> str:
        key = current_value(self._site.secret).splitlines()[0].encode()
        return hmac.digest(key, f"position {client_bucket(request)} {text}".encode(), "sha256").hex()[:24]
