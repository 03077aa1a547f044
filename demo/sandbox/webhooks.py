"""Sends webhooks to the merchant: signed, and with retries. On purpose, some are late, lost or sent twice.

The journal has each event together with its change, and a mark when the event was delivered or given up. After a
restart, the remaining events are delivered. So the merchant may get an event twice, and in any order. An event is never
sent before its change is on the disk.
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
from demo.sandbox.failures import Failure, Failures, plan_of
from demo.sandbox.records import Change, Event, encode
from services.shared.events.signatures import sign
from services.shared.private_files import Reloadable, current_value

# Each waiting event is a task of a few KiB, so this is some 50 MB. If the merchant is down for longer, events are
# dropped, and the merchant has to ask for the state of its charges.
WAITING_MAX: Final = 10_000
AT_ONCE_MAX: Final = 256  # 2,500 a second, if the merchant responds in 100 ms. More would overload the merchant
TIMEOUT_S: Final = 5.0  # the merchant only has to store the event
_TIMEOUT: Final = aiohttp.ClientTimeout(total=TIMEOUT_S)
# Pauses of 0.5, 1, 2 … 60 s, some ten minutes in all. A real provider tries for days, but no test waits that long.
ATTEMPTS_MAX: Final = 16
BACKOFF_MIN_S: Final = 0.5
BACKOFF_MAX_S: Final = 60.0


class Webhooks:
    """Delivers the events of `books` to `url`. Use it from one event loop only."""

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
        self._at_once = asyncio.Semaphore(AT_ONCE_MAX)
        self._held: set[asyncio.Event] = set()  # events that wait until another one was delivered
        self.counts: Counter[str] = Counter()

    def start(self) -> None:
        """Deliver the remaining events of an earlier process."""
        for event in list(self._books.events.values()):
            self.deliver(event)

    def deliver(self, event: Event) -> None:
        """Start to deliver an event, and return at once."""
        if len(self._tasks) >= WAITING_MAX:
            self._end(event, "overflown")
            return
        task = asyncio.ensure_future(self._deliver(event))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    @property
    def waiting(self) -> int:
        return len(self._tasks)

    async def close(self) -> None:
        """Stop. Events that were not delivered stay in the journal."""
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _deliver(self, event: Event) -> None:
        try:
            await self._books.synced()
            self._end(event, await self._send(event))
        except OSError:
            self.counts["journal_failed"] += 1  # after a restart, the event is delivered again

    async def _send(self, event: Event) -> str:
        """Send an event, and fail on purpose if that was chosen. Returns the outcome, for the counts."""
        failure = self._failures.of_event(event, plan_of(self._books.charges[event.charge].token))
        if failure is Failure.WEBHOOK_LOST:
            return "lost"
        if failure is Failure.WEBHOOK_LATE:
            await asyncio.sleep(self._failures.settings.late_ms / 1000)
        if failure is Failure.WEBHOOK_REORDERED:
            await self._let_another_pass()
        body = encode(event)
        if not await self._post_until_taken(event, body):
            return "given_up"
        self._let_go()
        if failure is Failure.WEBHOOK_DUPLICATE:
            await self._post(event, body)
        return "delivered"

    async def _let_another_pass(self) -> None:
        passed = asyncio.Event()
        self._held.add(passed)
        try:
            await asyncio.wait_for(passed.wait(), self._failures.settings.late_ms / 1000)
        except TimeoutError:
            self._held.discard(passed)

    def _let_go(self) -> None:
        for passed in self._held:
            passed.set()
        self._held.clear()

    async def _post_until_taken(self, event: Event, body: bytes) -> bool:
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
        async with self._at_once:
            try:
                async with self._session.post(
                    self._url, data=body, headers=headers, timeout=_TIMEOUT, allow_redirects=False
                ) as response:
                    return 200 <= response.status < 300
            except (aiohttp.ClientError, OSError, TimeoutError):
                return False

    def _end(self, event: Event, how: str) -> None:
        self.counts[how] += 1
        self._books.commit(Change(event_done=event.id))
