"""Commits the rounds of `waitlist_rules.py`, and publishes how far each waitlist has moved.

A process commits one round at a time for each variant, with all the requests that have arrived meanwhile. Conflicts
therefore depend on the number of processes, not on the crowd.
"""

from __future__ import annotations

import asyncio
import contextvars
import time
from collections.abc import Sequence
from typing import Final, NamedTuple

import structlog
from msgspec.structs import replace

import kvstore
from services.orders.limited_releases.waitlist_rules import Round
from services.orders.records.limited_releases import (
    WAITLISTS,
    Place,
    decode_place,
    decode_waitlist,
    read_demand,
    user_places_prefix,
)
from services.orders.records.stock import read_unsold
from services.shared.problems import Problem
from services.shared.queue.messages import SKUS_MAX, QueueStatus
from services.shared.store.ids import now_ms

# Requests, and calls. Each takes up to 22 or 13 of the 1,024 operations that every cluster version accepts.
_ROUND_SIZE: Final = 29
_PENDING_MAX: Final = 1000  # per variant; a few seconds of rounds
_ATTEMPTS_MAX: Final = 16  # each conflict means that another process has made progress
_PAUSE_MAX_S: Final = 0.25  # a longer round was delayed by an election, not by load
_FULL_RETRY_S: Final = 120  # as on the page of a closed queue
_TICK_S: Final = 1.0  # the proxies cache the status for as long
# Read per tick, at two operations each. Unpublished waitlists still move, because their customers ask directly.
_WAITLISTS_MAX: Final = 500

log = structlog.get_logger("services.orders")


class _Request(NamedTuple):
    wanted: Place
    result: asyncio.Future[Place | Exception]


class Waitlists:
    """Create one per process, and keep `run` running."""

    def __init__(self, store: kvstore.Client) -> None:
        self._skus: frozenset[str] = frozenset()  # the variants that recently had places
        self._store = store
        self._pending: dict[str, list[_Request]] = {}
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._published: dict[str, Round] = {}
        self._unsold: dict[str, int] = {}  # as of the last tick, for the variants that people wait for
        self._is_needed = asyncio.Event()

    async def ask(self, wanted: Place) -> Place:
        """Return the customer's new or existing place, which may be for fewer units.

        Raises `KvError`, or `Problem`: `insufficient_stock`, `release_full`, `overloaded`, `contended`.
        """
        pending = self._pending.setdefault(wanted.sku, [])
        if len(pending) >= _PENDING_MAX:
            raise Problem("overloaded", "Too many customers are asking for this product; try again")
        request = _Request(wanted, asyncio.get_running_loop().create_future())
        pending.append(request)
        if wanted.sku not in self._tasks:  # the task outlives this request, so it must not inherit its trace
            self._tasks[wanted.sku] = asyncio.create_task(self._serve(wanted.sku), context=contextvars.Context())
        result = await asyncio.shield(request.result)
        self.wake()
        if isinstance(result, Exception):
            raise result
        return result

    def wake(self) -> None:
        """Start following the waitlists, which continues until nobody waits."""
        self._is_needed.set()

    async def has_place(self, user_id: int, sku: str) -> bool:
        """Return whether a customer has a place. This reads nothing for other products, and may be a tick behind."""
        if sku not in self._skus:
            return False
        page = await self._store.range(prefix=user_places_prefix(user_id), limit=SKUS_MAX)
        return any(decode_place(record.value).sku == sku for record in page.records)

    def add_to(self, status: QueueStatus) -> QueueStatus:
        """Return the status of the buyers' queue, extended by the waitlists."""
        rounds = self._published.items()
        closed = {sku for sku, latest in rounds if latest.waitlist.is_closed and self._unsold[sku]}
        return replace(
            status,
            waitlists={sku: latest.called_number for sku, latest in rounds},
            stock=status.stock | {sku: self._unsold[sku] for sku in self._published},
            closed=sorted(closed.union(status.closed)),
        )

    async def run(self) -> None:
        """Call waiting customers when places lapse or stock returns. Runs until cancelled."""
        try:
            while True:
                if not self._published:
                    await self._is_needed.wait()
                self._is_needed.clear()
                try:
                    await self._advance()
                except (kvstore.KvError, Problem) as error:
                    log.warning("the waitlists are paused until the store responds", error=error.code)
                except Exception:  # a bug or a damaged record, which expires
                    log.exception("failed to advance the waitlists; retrying")
                await asyncio.sleep(_TICK_S)
        finally:
            for task in self._tasks.values():
                task.cancel()

    async def _advance(self) -> None:
        page = await self._store.range(prefix=WAITLISTS, limit=_WAITLISTS_MAX)
        waitlists = [decode_waitlist(record.value) for record in page.records]
        self._skus = frozenset(waitlist.sku for waitlist in waitlists)
        skus = [waitlist.sku for waitlist in waitlists if waitlist.has_waiters]
        published = {}
        for sku in skus[:SKUS_MAX]:
            latest, _ = await self._commit_round(sku, ())
            if latest.demand.is_on_sale:
                published[sku] = latest
        self._unsold = await read_unsold(self._store, skus)
        self._published = published

    async def _serve(self, sku: str) -> None:
        pending = self._pending[sku]
        while requests := pending[:_ROUND_SIZE]:
            started_at_s = time.monotonic()
            results: Sequence[Place | Exception]
            try:
                _, results = await self._commit_round(sku, [request.wanted for request in requests])
            except Exception as error:  # `ask` raises it. Later requests fail too, instead of timing out in turn
                requests = pending.copy()
                results = [error] * len(requests)
            del pending[: len(requests)]
            for request, result in zip(requests, results, strict=True):
                request.result.set_result(result)
            # Leave time for a process that has lost to this round, or it could lose to the next one too.
            await asyncio.sleep(min(time.monotonic() - started_at_s, _PAUSE_MAX_S))
        del self._pending[sku], self._tasks[sku]

    async def _commit_round(self, sku: str, wanted: Sequence[Place]) -> tuple[Round, list[Place | Problem]]:
        for _ in range(_ATTEMPTS_MAX):
            demand, own_places = await read_demand(self._store, sku, _ROUND_SIZE, [place.key for place in wanted])
            current = Round(demand, own_places, now_ms())
            current.call_waiters()
            # Once everything is paid for, waiting customers are turned away too, and their places lapse.
            is_sold_out = not demand.on_hand and self._unsold.get(sku) == 0
            results = []
            for request in wanted:
                place = None if is_sold_out else current.ask(request)
                results.append(place or _rejection(request, demand.on_hand))
            compare, writes = current.transaction()
            if not writes or (await self._store.txn(compare, writes)).succeeded:
                return current, results
        raise Problem("contended", "Other customers were asking for this product at the same time; try again")


def _rejection(wanted: Place, on_hand: int) -> Problem:
    """Explain why a round that saw `on_hand` units turned a customer away."""
    if wanted.quantity > on_hand:
        return Problem("insufficient_stock", f"Not enough stock of {wanted.sku}: {wanted.quantity} requested")
    detail = f"The remaining units of {wanted.sku} are in other checkouts, and the waitlist is full: try later"
    return Problem("release_full", detail, headers={"Retry-After": str(_FULL_RETRY_S)})
