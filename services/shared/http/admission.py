"""Admission control: under overload, serve first the customers who are furthest along.

A pool has a fixed number of slots, and a request needs one while the process works on it. There is no rate to tune,
because a faster machine frees its slots sooner. When all slots are taken, requests wait briefly, in this order:

1. A client that is sending far more requests than a person would comes after all others.
2. The earlier `Stage` comes first.
3. The customer who arrived first comes first. This is the time of the first attempt, so a retry keeps its position.

A request that gets no slot is refused before it has done anything, and is told when to retry. Each process decides for
itself, and nothing is written to the store.
"""

from __future__ import annotations

import asyncio
import math
import time
from bisect import bisect_left, insort
from enum import IntEnum
from itertools import count
from typing import Final, NamedTuple

import structlog
from aiohttp import web
from prometheus_client import CollectorRegistry, Counter

from services.shared.http.client_addresses import counted_client
from services.shared.http.connections import connections_max
from services.shared.http.in_flight import STATE
from services.shared.http.limits import Limit
from services.shared.http.responses import NOTES
from services.shared.http.streams import has_left
from services.shared.problems import Problem

WAIT_S: Final = 2.0  # bridges an election in the store, and a page still arrives within 3 s
_WAITING_MAX: Final = 512  # in each pool. With more, the last ones could not be served within `WAIT_S` anyway
_RETRY_MAX_S: Final = 20  # with longer intervals, slots would stay empty when a crowd leaves
_LOAD_MAX: Final = 10  # bounds the estimate while the queue has hardly moved
_NEXT_MAX: Final = 64  # this many at the front retry at once: during a pause, later arrivals would overtake them
_FAIR_REQUESTS: Final = 30, 10.0  # for one client and stage, in seconds. That is a busy office
BACKLOG_KNOWN_S: Final = 3.0  # without a refusal for this long, the queue is over
_LOG_EVERY_S: Final = 60.0

log = structlog.get_logger("services")


class Stage(IntEnum):
    """How far a customer has come. Purchases, the catalogue and accounts each have their own pool, so that neither a
    crawler nor a storm of sign-ins takes a slot from the others."""

    CONFIRMATION = 0
    ORDER = 1
    CART = 2
    NEW_CART = 3
    PAGE = 4
    FILE = 5
    SEARCH = 6
    ACCOUNT = 7

    @property
    def is_rate_limited(self) -> bool:
        """Whether a request counts against its client's rate limit."""
        return self not in (Stage.CONFIRMATION, Stage.FILE)


class Overloaded(Problem):
    """A request was not admitted, and has changed nothing. Its client should retry after `retry_s` seconds."""

    def __init__(self, retry_s: float) -> None:
        self.retry_s = min(max(math.ceil(retry_s), 0), _RETRY_MAX_S)
        detail = f"Other customers are ahead of you. Send the same request again in {self.retry_s} s"
        super().__init__("overloaded", detail, headers={"Retry-After": str(self.retry_s)})


class _Waiter(NamedTuple):
    is_greedy: bool
    stage: Stage
    arrived_s: float
    number: int
    admitted: asyncio.Future[bool]


class _Pool:
    def __init__(self, slots: int) -> None:
        self.free = slots
        self.waiters: list[_Waiter] = []  # sorted, the next one first
        self._refused_s = self._overloaded_s = 0.0

    def release(self) -> None:
        while self.waiters:
            if not (admitted := self.waiters.pop(0).admitted).cancelled():
                admitted.set_result(True)
                return
        self.free += 1

    def refuse(self, waiter: _Waiter) -> None:
        at = bisect_left(self.waiters, waiter)
        if self.waiters[at : at + 1] == [waiter]:
            del self.waiters[at]
        if not waiter.admitted.done():
            waiter.admitted.set_result(False)

    def front(self, refused: _Waiter, now_s: float) -> tuple[float, float]:
        """Note a refusal. Return when the first waiter at its stage arrived, and how many seconds it takes to serve one
        second of arrivals. That time is never before the overload began, so an old ticket cannot distort either."""
        if now_s - self._refused_s > _RETRY_MAX_S + WAIT_S:
            self._overloaded_s = now_s - WAIT_S
        self._refused_s, at = now_s, bisect_left(self.waiters, (False, refused.stage))
        first_s = min(one.arrived_s for one in (refused, *self.waiters[at : at + 1]) if one.stage is refused.stage)
        served_s, elapsed_s = max(first_s - self._overloaded_s, 0), now_s - self._overloaded_s
        return self._overloaded_s + served_s, min(elapsed_s / served_s, _LOAD_MAX) if served_s else _LOAD_MAX


class Gate:
    """The pools of one process. Purchases get `slots`, and the two other pools a quarter of that each.

    `refused_s` is when a request was last refused, in seconds since 1970, or 0."""

    def __init__(self, slots: int, registry: CollectorRegistry) -> None:
        purchases, catalogue, accounts = _Pool(slots), _Pool(slots // 4), _Pool(slots // 4)
        self._pools = [
            purchases if one < Stage.PAGE else catalogue if one < Stage.ACCOUNT else accounts for one in Stage
        ]
        self._waiting_max = min(_WAITING_MAX, connections_max() // 8)
        self._fair = Limit("fair", *_FAIR_REQUESTS)
        self._numbers = count()
        self._refusals = Counter("http_requests_queued", "Requests told to retry later.", ("stage",), registry=registry)
        self._backlog_s = self._backlog_until_s = self._logged_s = self.refused_s = 0.0

    @property
    def backlog_s(self) -> float:
        """How long new customers have to wait, in seconds. It is 0 unless some were refused recently."""
        return self._backlog_s if time.monotonic() < self._backlog_until_s else 0.0

    async def enter(self, request: web.Request, stage: Stage, arrived_s: float) -> None:
        """Take a slot, which the request keeps until it ends or calls `in_flight.waiting`. `arrived_s` is the time of
        the customer's first attempt, in seconds since 1970. Raises `Overloaded`."""
        pool, notes = self._pools[stage], request[NOTES]
        if pool.free:
            pool.free -= 1
            notes.release_slot = pool.release
            return
        # A confirmation counts for its user or its guest's order: neighbours at one address must not delay it.
        who = (notes.caller_id or request.path) if stage is Stage.CONFIRMATION else counted_client(request)
        loop, client = asyncio.get_running_loop(), (who, stage)
        is_greedy = bool(self._fair.wait_s(client))
        self._fair.add(client, not is_greedy)
        insort(pool.waiters, waiter := _Waiter(is_greedy, stage, arrived_s, next(self._numbers), loop.create_future()))
        if len(pool.waiters) > self._waiting_max:
            pool.refuse(pool.waiters[-1])
        timer = loop.call_later(WAIT_S, pool.refuse, waiter)
        try:
            with request.app[STATE].waiting(request):
                await waiter.admitted
        finally:
            timer.cancel()
            if is_admitted := not waiter.admitted.cancelled() and waiter.admitted.result():
                notes.release_slot = pool.release
        if not is_admitted:
            raise self._refusal(waiter, pool)
        if has_left(request):  # nobody would see the response, which may confirm a payment
            raise Overloaded(0)

    def _refusal(self, waiter: _Waiter, pool: _Pool) -> Overloaded:
        now_s, stage = time.time(), waiter.stage.name.lower()
        front_s, load = pool.front(waiter, now_s)
        self._refusals.labels(stage).inc()
        self.refused_s = now_s
        if waiter.stage is Stage.NEW_CART and not waiter.is_greedy:  # a flood that only delays itself is no backlog
            self._backlog_s, self._backlog_until_s = now_s - front_s, time.monotonic() + BACKLOG_KNOWN_S
        if now_s - self._logged_s > _LOG_EVERY_S:
            self._logged_s = now_s
            log.warning("the queue is active", stage=stage)
        # Come back when those ahead have been served. Under heavy load, earlier retries would use up the machine.
        is_next = bisect_left(pool.waiters, waiter) < _NEXT_MAX
        return Overloaded(0 if is_next else max((waiter.arrived_s - front_s) * load, 1))


GATE: Final = web.AppKey("gate", Gate)
