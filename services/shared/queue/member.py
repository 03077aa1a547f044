"""One process's view of the queue: it issues tickets from memory, and exchanges a report twice a second.

The number of writes therefore depends on the processes, not on the crowd. In return, numbers that different processes
issue between two reports may overlap. A process without buyers sends no reports.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final, NamedTuple

import structlog
from aiohttp import web
from cachetools import LRUCache

from services.shared.http.admission import FAIR_SHARE_RATE, WAIT_TIMEOUT_S, Gate, Overloaded, Stage
from services.shared.http.client_addresses import client_bucket, rate_limit_key
from services.shared.http.limits import Limit
from services.shared.queue.messages import FIRST_POLL_S, SKUS_MAX, QueueReport, QueueStatus

# Sends a report, and returns the new status, or None after a transient error.
Exchange = Callable[[QueueReport], Awaitable[QueueStatus | None]]

TICK_S: Final = 0.5  # half of the shortest interval between a buyer's polls
HOARDER_RETRY_S: Final = 5  # restores half of the fair share of an address
_ADDRESSES_MAX: Final = 100_000  # about 20 MB. Beyond this, an address may count twice towards closing a queue
_UNREPORTED_SKUS_MAX: Final = 1000  # SKUs come from forms, and accumulate during an outage

log = structlog.get_logger("services")


class Ticket(NamedTuple):
    """A number in the queue. `arrived_s` is the Unix time at which it was issued, and doubles as its id."""

    number: int
    arrived_s: float


class QueueMember:
    """Create one per process, and keep `run` running.

    `is_queueing` says whether new buyers must take a ticket.
    """

    def __init__(self, gate: Gate, exchange: Exchange) -> None:
        self.status = QueueStatus()
        self.is_queueing = False
        self._gate = gate
        self._exchange = exchange
        self._id = secrets.randbits(48)
        self._unreported = 0
        self._overflow = 0
        self._wanted = Counter[str]()
        self._counted_numbers: LRUCache[str, int] = LRUCache(_ADDRESSES_MAX)
        self._fair_share = Limit("tickets", *FAIR_SHARE_RATE)
        self._is_needed = asyncio.Event()
        self._is_fresh = asyncio.Event()
        self._has_status = asyncio.Event()

    @property
    def is_known(self) -> bool:
        """Whether the first status has arrived."""
        return self._has_status.is_set()

    @property
    def is_active(self) -> bool:
        """Whether any ticket is still valid."""
        return self.status.issued + self._unreported > self.status.expired

    async def refresh(self) -> None:
        """Wait briefly for a current status if the process was idle. Call this before admitting a new buyer."""
        self._is_needed.set()
        if not self._is_fresh.is_set():
            with suppress(TimeoutError):  # the order service hangs, so nobody can buy out of turn
                await asyncio.wait_for(self._is_fresh.wait(), WAIT_TIMEOUT_S)

    async def wait_until_known(self) -> None:
        """Wait up to `WAIT_TIMEOUT_S` for the first status. Unlike `refresh`, keep waiting when a report fails.

        If the order service starts after this process, the status arrives up to `TICK_S` after both are ready. The
        timeout allows for several reports, and is as long as a request may wait for a slot.
        """
        with suppress(TimeoutError):
            await asyncio.wait_for(self._has_status.wait(), WAIT_TIMEOUT_S)

    def start_queueing(self, status: QueueStatus) -> None:
        """Adopt a status in which people are waiting, unless that is already known."""
        if not self.is_queueing:
            self.status = status
            self.is_queueing = True

    def is_valid(self, ticket: Ticket) -> bool:
        return ticket.number > self.status.expired

    def is_called(self, ticket: Ticket) -> bool:
        return ticket.number <= self.status.serving

    def is_hoarding(self, request: web.Request) -> bool:
        """Count a new buyer, and return whether their address has exceeded its fair share."""
        client = rate_limit_key(request)
        if client is None:
            return False
        is_hoarding = bool(self._fair_share.wait_s(client))
        self._fair_share.add(client, not is_hoarding)
        return is_hoarding

    def issue(self, request: web.Request, sku: str = "") -> Ticket:
        """Issue the next ticket. Only one waiting ticket per address counts towards closing a SKU's queue."""
        self.is_queueing = True
        self._is_needed.set()
        self._gate.record_rejection(Stage.NEW_CART)
        self._unreported += 1
        number = self.status.issued + self._unreported
        address = client_bucket(request)
        has_room = sku in self._wanted or len(self._wanted) < _UNREPORTED_SKUS_MAX
        if sku and has_room and self._counted_numbers.get(address, 0) <= self.status.serving:
            self._counted_numbers[address] = number
            self._wanted[sku] += 1
        return Ticket(number, time.time())

    def retry_delay_s(self, ticket: Ticket, sku: str = "") -> int:
        delay_s = self.status.poll_delay_s(ticket.number, sku)
        is_new = time.time() - ticket.arrived_s < FIRST_POLL_S
        return min(delay_s, FIRST_POLL_S) if is_new else delay_s

    async def enter(self, request: web.Request, ticket: Ticket) -> None:
        """Acquire a slot for a called buyer. Raises `Overloaded`."""
        try:
            await self._gate.enter(request, Stage.NEW_CART, ticket.arrived_s)
        except Overloaded as overload:
            if overload.is_overflow and not overload.is_greedy:
                self._overflow = min(self._overflow or ticket.number, ticket.number)
            raise

    async def run(self) -> None:
        while True:
            started_at_s = time.monotonic()
            self._is_needed.clear()
            try:
                await self.report()
            except Exception:  # a bug; if this task died, no number would ever be called again
                log.exception("queue report failed; retrying")
            self._is_fresh.set()
            await asyncio.sleep(started_at_s + TICK_S - time.monotonic())
            if self.is_known and not (self.is_active or self.status.waitlists or self._is_needed.is_set()):
                self._is_fresh.clear()
                await self._is_needed.wait()

    async def report(self) -> None:
        """Exchange a report for the status. On failure the queue stands still, and the tickets are reported later."""
        wanted = self._wanted.copy()
        report = QueueReport(
            process=self._id,
            issued=self._unreported,
            wanted=dict(wanted.most_common(SKUS_MAX)),
            waiting=self._gate.buyers_waiting,
            overflow=self._overflow,
        )
        self._overflow = 0
        status = await self._exchange(report)
        if status is not None:
            self._unreported -= report.issued
            self._wanted -= wanted
            self.status = status
            self.is_queueing = status.issued > status.serving
            self._has_status.set()


QUEUE: Final = web.AppKey("queue", QueueMember)
