"""Shares a process's CPU time between client addresses, because a client chooses what its requests cost.

Each address is charged for the time that its requests run (`shared/metering.py`), and past usage decays. An address
with more than `_FREE_USAGE_S` is **in debt**, and remains so while any of its requests is paused, so that new ones
cannot overtake them. Other addresses never wait here.

1. Addresses in debt run in short turns, and the one with the lowest usage goes first.
2. After each turn, they give way in proportion to the time that other addresses use, and until those have released
   their admission slots. Otherwise, every round trip to the store would cost a buyer another turn. Together they keep
   about a fifth of the time, and on an otherwise idle process, the next turn starts immediately.
3. Every step of a request waits for a turn. If only the first did, a client could start hundreds of requests cheaply,
   and then complete their bodies together.
4. A request is rejected only before it starts, and only if there is no room for it to wait.
"""

from __future__ import annotations

import asyncio
import heapq
import math
from collections.abc import Callable
from contextvars import Context
from functools import lru_cache
from itertools import count
from time import monotonic
from typing import Final, NamedTuple

import structlog
from aiohttp import web
from aiohttp.typedefs import Handler
from prometheus_client import CollectorRegistry, Counter

from services.shared import metering
from services.shared.http.client_addresses import PROXIES, address_bucket
from services.shared.http.connections import connections_max
from services.shared.http.responses import (
    CONTEXT,
    Client,
    RequestContext,
    add_headers,
    new_request_id,
    problem_response,
)
from services.shared.http.streams import is_disconnected
from services.shared.problems import Problem

RETRY_AFTER_S: Final = 5  # as for the proxies' own rejections
_FREE_USAGE_S: Final = 0.25  # about ten purchases in quick succession
_DECAY_S: Final = 5.0  # the time constant; an address can use 5 % of a core indefinitely without debt
_TURN_S: Final = 0.02  # unnoticeable for others, yet long enough for the store's client to batch requests
_GIVE_WAY_MAX: Final = 4  # times the length of the last turn, which a single costly step can extend
_GIVE_WAY_FACTOR: Final = 3  # times the others' usage, which excludes HTTP parsing and round trips to the store
_GIVE_WAY_POLL_S: Final = 0.002  # about one round trip to the store
_ARRIVAL_ITERATIONS: Final = 6  # of the event loop, for a request on a new connection to reach the middleware
_WAKE_BATCH: Final = 32  # about as many steps as fit into a turn
_UNSTARTED_MAX: Final = 4096  # one address may use a quarter, which is three times what the proxies allow it
# Other visitors wait unseen in the proxy while requests occupy its pool. An address may therefore exceed a quarter of
# the pool only while its requests start promptly.
_POOL_SHARE: Final = 64
_POOL_BACKLOG_MAX_S: Final = 2.0
_ACCOUNTS_MAX: Final = 20_000  # about 10 MB, and more addresses than a process can serve while usage decays
_LOG_EVERY_S: Final = 60.0

Reject = Callable[[web.Request], web.Response]
log = structlog.get_logger("services")


class _Step(NamedTuple):
    """A paused step. Requests that hold a slot go first, because others may need it, and then older requests."""

    holds_no_slot: bool
    request_number: int
    number: int
    wakeup: asyncio.Future[None]


class _Account:
    __slots__ = ("_charged_at_s", "_usage_s", "paused", "pooled", "unstarted")

    def __init__(self) -> None:
        self._usage_s = 0.0
        self._charged_at_s = monotonic()
        self.paused: list[_Step] = []  # a heap
        self.unstarted = 0
        self.pooled: dict[int, float] = {}  # arrival times of the unstarted requests in the proxy's pool, oldest first

    def usage_s(self) -> float:
        return self._usage_s * math.exp((self._charged_at_s - monotonic()) / _DECAY_S)

    def charge(self, cpu_s: float) -> bool:
        """Add to the usage, and return whether the address is now in debt."""
        now_s = monotonic()
        self._usage_s = self._usage_s * math.exp((self._charged_at_s - now_s) / _DECAY_S) + cpu_s
        self._charged_at_s = now_s
        return self._usage_s > _FREE_USAGE_S or bool(self.paused)


class _Turns:
    """Decides when addresses in debt may run. `dispatcher` is None while they need not wait."""

    def __init__(self) -> None:
        self.dispatcher: asyncio.Task[None] | None = None
        self._used_s = 0.0  # of the current turn
        self._others_used_s = 0.0  # since the last turn ended
        self._other_requests: set[_RequestMeter] = set()  # that have run since the last turn began
        self._waiting: set[_Account] = set()
        self._step_numbers = count()

    def charge(self, account: _Account, meter: _RequestMeter, cpu_s: float) -> None:
        if not account.charge(cpu_s):
            if self.dispatcher is not None:
                self._others_used_s += cpu_s
                self._other_requests.add(meter)
            return
        self._used_s += cpu_s
        if self._used_s >= _TURN_S and self.dispatcher is None:
            self.dispatcher = asyncio.create_task(self._dispatch(), context=Context())

    async def wait(self, account: _Account, holds_slot: bool, request_number: int) -> None:
        while self.dispatcher is not None:
            wakeup = asyncio.get_running_loop().create_future()
            heapq.heappush(account.paused, _Step(not holds_slot, request_number, next(self._step_numbers), wakeup))
            self._waiting.add(account)
            await wakeup
            if self._used_s < _TURN_S:  # otherwise, the steps woken before this one have used up the turn
                return

    async def _dispatch(self) -> None:
        while self._waiting or self._used_s >= _TURN_S:
            if self._used_s >= _TURN_S:
                await self._give_way(self._used_s)
                self._used_s = 0.0
                self._other_requests.clear()
            else:
                self._wake(min(self._waiting, key=_Account.usage_s))
                await asyncio.sleep(0)
        self.dispatcher = None

    async def _give_way(self, turn_s: float) -> None:
        started_s = monotonic()
        limit_s = _GIVE_WAY_MAX * turn_s
        self._others_used_s = 0.0
        for _ in range(_ARRIVAL_ITERATIONS):
            if monotonic() - started_s < limit_s:
                await asyncio.sleep(0)
        while (given_s := monotonic() - started_s) < limit_s and self._others_need_more_than(given_s):  # noqa: ASYNC110
            await asyncio.sleep(_GIVE_WAY_POLL_S)

    def _others_need_more_than(self, given_s: float) -> bool:
        if given_s < _GIVE_WAY_FACTOR * self._others_used_s:
            return True
        return any(meter.holds_slot() and meter.may_run() for meter in self._other_requests)

    def _wake(self, account: _Account) -> None:
        for _ in range(min(_WAKE_BATCH, len(account.paused))):
            if not (wakeup := heapq.heappop(account.paused).wakeup).cancelled():
                wakeup.set_result(None)
        if not account.paused:
            self._waiting.remove(account)


class _RequestMeter:
    """Charges an address for one request.

    `request` is None once it has ended. Tasks that outlive it may serve the whole process, so they are not paused.
    """

    __slots__ = ("_account", "_turns", "number", "request", "unpaused_blocks")

    def __init__(self, turns: _Turns, account: _Account, request: web.Request, number: int) -> None:
        self._turns = turns
        self._account = account
        self.request: web.Request | None = request
        self.number = number
        self.unpaused_blocks = 0

    def may_run(self) -> bool:
        if self._turns.dispatcher is None or self.request is None or self.unpaused_blocks:
            return True
        return not self._account.paused and self._account.usage_s() <= _FREE_USAGE_S

    async def wait_for_turn(self) -> None:
        await self._turns.wait(self._account, self.holds_slot(), self.number)

    def charge(self, cpu_s: float) -> None:
        if self.request is None:
            self._account.charge(cpu_s)
        else:
            self._turns.charge(self._account, self, cpu_s)

    def holds_slot(self) -> bool:
        """Return whether the request holds an admission slot, either here or in the storefront that sent it."""
        if self.request is None:
            return False
        context = self.request.get(CONTEXT)
        if context is not None and context.release_slot is not None:
            return True
        is_stream = context is not None and context.is_stream
        return not is_stream and self.request.app[PROXIES].identify(self.request).is_storefront


class TimeShares:
    """The first middleware of every public application. `reject` returns the 429 response, at constant cost."""

    def __init__(self, registry: CollectorRegistry) -> None:
        self.reject: Reject = _problem_document
        self._account_of = lru_cache(_ACCOUNTS_MAX)(lambda bucket: _Account())
        self._turns = _Turns()
        self._request_numbers = count()
        self._unstarted = 0
        self._unstarted_max = min(_UNSTARTED_MAX, connections_max())
        self._logged_at_s = -math.inf
        self._rejections = Counter(
            "http_requests_throttled",
            "Requests rejected because their address has used too much CPU time.",
            registry=registry,
        )

    async def start(self, _: web.Application) -> None:
        asyncio.get_running_loop().set_task_factory(metering.create_task)

    async def stop(self, _: web.Application) -> None:
        if self._turns.dispatcher is not None:
            await self._turns.dispatcher

    @web.middleware
    async def middleware(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        client = request.app[PROXIES].identify(request)
        bucket = address_bucket(client.address) or client.address
        account = self._account_of(bucket)
        meter = _RequestMeter(self._turns, account, request, next(self._request_numbers))
        if not meter.may_run():
            if not self._has_room(account, request, client):
                return self._rejection(request, bucket)
            await self._wait_to_start(account, request, meter)
            if is_disconnected(request):
                return web.Response(status=429)
        try:
            return await metering.run_metered(handler(request), meter)
        finally:
            meter.request = None

    def _has_room(self, account: _Account, request: web.Request, client: Client) -> bool:
        """Return whether a request may wait.

        Half of the room is reserved for the storefront, whose call may be part of a purchase that has already begun.
        Of the rest, an address gets half of what the others leave.
        """
        if client.is_storefront:
            return self._unstarted < self._unstarted_max
        if account.unstarted >= self._unstarted_max // 2 - self._unstarted:
            return False
        if len(account.pooled) >= _POOL_SHARE and _is_pooled(request):
            return monotonic() - next(iter(account.pooled.values())) < _POOL_BACKLOG_MAX_S
        return True

    async def _wait_to_start(self, account: _Account, request: web.Request, meter: _RequestMeter) -> None:
        if _is_pooled(request):
            account.pooled[meter.number] = monotonic()
        account.unstarted += 1
        self._unstarted += 1
        try:
            await meter.wait_for_turn()
        finally:
            self._unstarted -= 1
            account.unstarted -= 1
            account.pooled.pop(meter.number, None)

    def _rejection(self, request: web.Request, bucket: str) -> web.Response:
        self._rejections.inc()
        if monotonic() - self._logged_at_s > _LOG_EVERY_S:
            self._logged_at_s = monotonic()
            log.warning("rejecting requests from an address that uses too much CPU time", address=bucket)
        request[CONTEXT] = RequestContext(new_request_id())
        response = self.reject(request)
        response.headers["Retry-After"] = str(RETRY_AFTER_S)
        add_headers(response, request)
        return response


def _is_pooled(request: web.Request) -> bool:
    return request.headers.get("Shop-Proxy") == "pool"


def _problem_document(request: web.Request) -> web.Response:
    detail = f"Too many requests from your address are waiting. Retry in {RETRY_AFTER_S} s, with fewer at a time"
    return problem_response(Problem("rate_limited", detail), request.path, request[CONTEXT].request_id)


TIME_SHARES: Final = web.AppKey("time_shares", TimeShares)
