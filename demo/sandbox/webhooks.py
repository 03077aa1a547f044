"""Delivers signed webhooks to the merchant, with retries and injected failures.

Each event is journalled with its change, and marked done once delivered or abandoned. Unmarked events are resent after
a restart, so the merchant may receive duplicates, in any order. An event is never sent before its change is on disk.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Sequence
from typing import Final

import aiohttp
from yarl import URL

from demo.sandbox.books import Books
from demo.sandbox.failures import Failure, Failures, plan_for
from demo.sandbox.records import Change, Event, encode
from services.shared.events.signatures import sign
from services.shared.private_files import Reloadable, current_value

# About 50 MB, at a few KiB per task. Further events are dropped, and the merchant has to poll instead.
PENDING_EVENTS_MAX: Final = 10_000
CONCURRENCY_MAX: Final = 256  # 2,500 per second at 100 ms each; more would overload the merchant
TIMEOUT_S: Final = 5.0  # the merchant only has to store the event
_CLIENT_TIMEOUT: Final = aiohttp.ClientTimeout(total=TIMEOUT_S)
# Back off for 0.5, 1, 2 … 60 s, about ten minutes in total. Real providers retry for days, but no test waits that long.
ATTEMPTS_MAX: Final = 16
BACKOFF_MIN_S: Final = 0.5
BACKOFF_MAX_S: Final = 60.0


class Webhooks:
    """Delivers the events in `books` to `url`. Not thread-safe."""

    def __init__(
        self,
        books: Books,
        failures: Failures,
        session: aiohttp.ClientSession,
        url: str,
        secrets: Reloadable[Sequence[str]],
    ) -> None:
        self._books = books
        self._failures = failures
        self._session = session
        self._url = URL(url)
        self._secrets = secrets
        self._tasks: set[asyncio.Task[None]] = set()
        self._semaphore = asyncio.Semaphore(CONCURRENCY_MAX)
        self._reorder_waiters: set[asyncio.Event] = set()  # webhooks held back until another is delivered
        self.counts: Counter[str] = Counter()

    def start(self) -> None:
        """Resume delivering the events left by the previous process."""
        for event in list(self._books.events.values()):
            self.deliver(event)

    def deliver(self, event: Event) -> None:
        if len(self._tasks) >= PENDING_EVENTS_MAX:
            self._mark_done(event, "overflown")
            return
        task = asyncio.ensure_future(self._deliver(event))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    @property
    def waiting(self) -> int:
        return len(self._tasks)

    async def close(self) -> None:
        """Stop delivering. Undelivered events remain in the journal."""
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _deliver(self, event: Event) -> None:
        try:
            await self._books.synced()
            self._mark_done(event, await self._send(event))
        except OSError:
            self.counts["journal_failed"] += 1  # the event is resent after a restart

    async def _send(self, event: Event) -> str:
        """Send an event, applying any injected failure, and return the name of the outcome."""
        failure = self._failures.for_webhook(event, plan_for(self._books.charges[event.charge].token))
        if failure is Failure.WEBHOOK_LOST:
            return "lost"
        if failure is Failure.WEBHOOK_LATE:
            await asyncio.sleep(self._failures.settings.late_ms / 1000)
        if failure is Failure.WEBHOOK_REORDERED:
            await self._wait_until_overtaken()
        body = encode(event)
        if not await self._post_with_retries(event, body):
            return "given_up"
        self._release_held()
        if failure is Failure.WEBHOOK_DUPLICATE:
            await self._post(event, body)
        return "delivered"

    async def _wait_until_overtaken(self) -> None:
        overtaken = asyncio.Event()
        self._reorder_waiters.add(overtaken)
        try:
            await asyncio.wait_for(overtaken.wait(), self._failures.settings.late_ms / 1000)
        except TimeoutError:
            self._reorder_waiters.discard(overtaken)

    def _release_held(self) -> None:
        for overtaken in self._reorder_waiters:
            overtaken.set()
        self._reorder_waiters.clear()

    async def _post_with_retries(self, event: Event, body: bytes) -> bool:
        for attempt in range(ATTEMPTS_MAX):
            if await self._post(event, body):
                return True
            self.counts["failed_attempts"] += 1
            await asyncio.sleep(min(BACKOFF_MAX_S, BACKOFF_MIN_S * 2.0**attempt))
        return False

    async def _post(self, event: Event, body: bytes) -> bool:
        headers = {
            "Content-Type": "application/json",
            **sign(current_value(self._secrets), event.id, body, time.time()),
        }
        async with self._semaphore:
            try:
                async with self._session.post(
                    self._url, data=body, headers=headers, timeout=_CLIENT_TIMEOUT, allow_redirects=False
                ) as response:
                    return 200 <= response.status < 300
            except (aiohttp.ClientError, OSError, TimeoutError):
                return False

    def _mark_done(self, event: Event, outcome: str) -> None:
        self.counts[outcome] += 1
        self._books.commit(Change(event_done=event.id))
