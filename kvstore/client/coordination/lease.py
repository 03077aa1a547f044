"""Leases that the client keeps alive while a block runs: `async with kv.lease(10) as lease: ...`.

The promise: for `valid_for_s` seconds from now, the lease exists, and so do the records under it. After that, it may
expire at any moment. The time is counted on this process's monotonic clock, from the moment when the last successful
keep-alive was *sent*. 2 % are taken off, because clocks differ.

During an outage, the client retries the keep-alive as long as the lease surely exists. The lease is lost if the store
says so, or if no keep-alive succeeded within its whole time to live.

Two things are not promised. A process that was paused (a long garbage collection, a stopped container) notices a loss
only afterwards. And a lease that somebody else revokes is gone at once, while `valid_for_s` counts on until the next
keep-alive is refused, which takes at most a third of the time to live. If an action must not happen twice, send the
lease's id to the other system, and let that system refuse older ids.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from types import TracebackType
from typing import Protocol

from kvstore.client.checks.arguments import TIMEOUT_MAX_S, check_callback, ttl_ms
from kvstore.client.checks.async_with import AsyncBlock
from kvstore.protocol.errors import KvError, Refused, Unavailable
from kvstore.protocol.model import LEASE_TTL_MS_MIN, DoneResult, LeaseResult
from kvstore.system.cancellation import clean_up

# The store counts a lease in log time. That may be faster than the clock here by this factor: it runs at most 1 %
# faster than the leader's clock (`server/writes/log_clock.py`). In addition, the leader's clock may be 0.5 % fast, and
# the clock here 0.5 % slow. (Real clocks differ by 0.01 %.)
LOG_TIME_RATE = 1.021
# Keep-alives in one time to live. The last of them still has a third of it.
KEEPS_PER_TTL = 3
# After an error, the next attempt comes after a tenth of the time between two keep-alives.
RETRIES_PER_KEEP = 10

_BLOCKED = (
    "the event loop stood still for %.0f s, so lease %d was not renewed and may have expired; run blocking code with "
    "`await asyncio.to_thread(...)`"
)
_log = logging.getLogger("kvstore")


class LeaseCalls(Protocol):
    """The calls of the client that a lease uses."""

    async def grant_lease(self, ttl_s: float, *, lease: int = 0, timeout: float | None = None) -> LeaseResult: ...
    async def keep_lease(self, lease: int, *, timeout: float | None = None) -> LeaseResult: ...
    async def revoke_lease(self, lease: int, *, timeout: float | None = None) -> DoneResult: ...


class Lease(AsyncBlock):
    """A lease that is renewed while a block runs, returned by `Client.lease`. Attach records with `lease=lease.id`."""

    def __init__(self, calls: LeaseCalls, ttl_s: float, on_lost: Callable[[], object] | None) -> None:
        ttl_ms(ttl_s)  # raises ValueError if no lease can live that long
        if on_lost is not None:
            check_callback("on_lost", on_lost)
        self._calls = calls
        self._ttl_s = ttl_s
        self._on_lost = on_lost
        self._loop: asyncio.AbstractEventLoop | None = None
        self._kept_at = 0.0  # when the last successful keep-alive was sent
        self._valid_until = 0.0
        self._task: asyncio.Task[None] | None = None
        self._id = 0

    @property
    def id(self) -> int:
        """The id, for `lease=`. Raises `RuntimeError` before the block: `lease=0` would make a record permanent."""
        if not self._id:
            raise RuntimeError("this lease is not granted yet: write `async with kv.lease(...) as lease`")
        return self._id

    @property
    def ttl_s(self) -> float:
        """The number of seconds after which the lease expires unless it is renewed."""
        return self._ttl_s

    @property
    def valid_for_s(self) -> float:
        """The number of seconds for which the lease is still guaranteed to exist, or 0."""
        if self._loop is None:
            return 0.0
        return max(0.0, self._valid_until - self._loop.time())

    @property
    def lost(self) -> bool:
        """True if the lease has expired or was revoked, or if no keep-alive succeeded within its whole time to live."""
        return self.valid_for_s == 0.0

    async def __aenter__(self) -> Lease:
        if self._task is not None and not self._task.done():
            raise RuntimeError("this lease is in use already; make another one")
        self._loop = asyncio.get_running_loop()
        granted = await self._sent(self._calls.grant_lease(self._ttl_s))
        self._id = granted.lease
        self._task = self._loop.create_task(self._keep())
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Revoke the lease and delete its records. If the store cannot be reached, the lease expires later."""
        assert self._task is not None
        if kind is GeneratorExit and not _is_loop_running():
            self._drop()
            return
        self._task.cancel()
        await clean_up(self._revoke(self._task, error))

    async def _revoke(self, keeping: asyncio.Task[None], error: BaseException | None) -> None:
        await asyncio.wait([keeping])
        was_valid, self._valid_until = not self.lost, 0.0
        if was_valid:
            try:
                await self._calls.revoke_lease(self.id)
            except KvError as failed:
                if failed.code != "lease_not_found" and error is None:
                    raise

    def _drop(self) -> None:
        """Stop keeping the lease alive, so that it expires. This is for a coroutine that is closed in its
        middle, as the garbage collector may do: nothing can be awaited there."""
        assert self._loop is not None
        assert self._task is not None
        self._valid_until = 0.0
        with contextlib.suppress(RuntimeError):  # the loop has closed, and its tasks with it
            self._loop.call_soon_threadsafe(self._task.cancel)

    async def _adopt(self, lease: int) -> LeaseResult:
        """Begin to keep an existing lease alive."""
        self._loop = asyncio.get_running_loop()
        self._id = lease
        kept = await self._sent(self._calls.keep_lease(lease))
        self._ttl_s = kept.ttl_ms / 1000
        return kept

    async def _sent(self, call: Awaitable[LeaseResult]) -> LeaseResult:
        assert self._loop is not None
        sent_at = self._loop.time()
        result = await call
        self._kept_at = sent_at
        self._valid_until = sent_at + result.ttl_ms / 1000 / LOG_TIME_RATE
        return result

    async def _again(self) -> LeaseResult:
        """Wait until the next keep-alive is due, and retry it until it succeeds.

        Raises the error by which the lease was lost: `Refused` from the store, or `Unavailable` (`timeout`) if no
        keep-alive succeeded within its whole time to live.
        """
        assert self._loop is not None
        every_s = self._ttl_s / KEEPS_PER_TTL
        last = ""
        self._name_blocking_code(self._kept_at + every_s)
        while not self.lost:
            now = self._loop.time()
            due = max(self._kept_at + every_s, now + every_s / RETRIES_PER_KEEP)
            await asyncio.sleep(due - now)
            self._name_blocking_code(due)
            timeout_s = min(max(every_s, self.valid_for_s), TIMEOUT_MAX_S)
            try:
                return await self._sent(self._calls.keep_lease(self.id, timeout=timeout_s))
            except Refused:
                self._valid_until = 0.0  # it was revoked, or has expired
                raise
            except KvError as error:
                last = f" (last error: {error})"  # the lease is lost only when its time is over
        silence = f"no keep-alive of lease {self.id} succeeded within its whole time to live, {self._ttl_s:g} s"
        raise Unavailable(f"{silence}, so it may have expired{last}", code="timeout")

    def _name_blocking_code(self, due: float) -> None:
        """Log a warning if the lease may have expired because this was called much later than `due`."""
        assert self._loop is not None
        late_s = self._loop.time() - due
        if self.lost and late_s > self._ttl_s / KEEPS_PER_TTL:
            _log.warning(_BLOCKED, late_s, self.id)

    async def _keep(self) -> None:
        with contextlib.suppress(KvError):
            while True:
                await self._again()
        if self._on_lost is not None:
            self._on_lost()


async def keep_alive(calls: LeaseCalls, lease: int) -> AsyncIterator[LeaseResult]:
    """Keep an existing lease alive as long as the caller iterates. Yields each response, the first one at once.

    Raises the error of the first keep-alive if that fails. Later it raises the error by which the lease was lost:
    `Refused` from the store, or `Unavailable` (`timeout`) if no keep-alive succeeded within its whole time to live.
    """
    kept = Lease(calls, LEASE_TTL_MS_MIN / 1000, None)
    yield await kept._adopt(lease)
    while True:
        yield await kept._again()


def _is_loop_running() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True
