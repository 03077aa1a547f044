"""Leases that the client keeps alive while a block runs: `async with kv.lease(10) as lease: ...`.

The lease and its records are guaranteed to exist for another `valid_for_s` seconds, and may expire at any time after
that. Validity is measured on the local monotonic clock from when the last successful keep-alive was *sent*, minus 2 %
for clock drift.

During an outage, keep-alives are retried for as long as the lease is valid. The lease is lost when the store rejects
one, or when none succeeds within the TTL.

There are two caveats. A paused process (a long garbage collection, a stopped container) notices the loss only when it
resumes. A lease revoked by another client disappears immediately, but `valid_for_s` reflects that only at the next
keep-alive, up to a third of the TTL later. If an external action must not happen twice, use the lease id as a fencing
token.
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

# How much faster log time, which expires leases, may run than the local clock. It runs up to 1 % faster than the
# leader's clock (`server/writes/log_clock.py`), which may be 0.5 % fast while ours is 0.5 % slow. Real drift is about
# 0.01 %.
LOG_TIME_RATE = 1.021
# With three renewals per TTL, one can be missed with a third of the TTL to spare.
KEEPS_PER_TTL = 3
# A failed keep-alive is retried after a tenth of the renewal interval.
RETRIES_PER_KEEP = 10

_BLOCKED = (
    "the event loop was blocked for %.0f s, so lease %d was not renewed and may have expired; run blocking code with "
    "`await asyncio.to_thread(...)`"
)
_log = logging.getLogger("kvstore")


class LeaseCalls(Protocol):
    """The subset of `Client` that a lease uses."""

    async def grant_lease(self, ttl_s: float, *, lease: int = 0, timeout: float | None = None) -> LeaseResult: ...
    async def keep_lease(self, lease: int, *, timeout: float | None = None) -> LeaseResult: ...
    async def revoke_lease(self, lease: int, *, timeout: float | None = None) -> DoneResult: ...


class Lease(AsyncBlock):
    """A lease that is renewed while a block runs, returned by `Client.lease`. Attach records with `lease=lease.id`."""

    def __init__(self, calls: LeaseCalls, ttl_s: float, on_lost: Callable[[], object] | None) -> None:
        ttl_ms(ttl_s)  # validates the TTL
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
        """The id to pass as `lease=`. Raises `RuntimeError` until granted, because 0 would make a record permanent."""
        if not self._id:
            raise RuntimeError("this lease has not been granted yet: use `async with kv.lease(...) as lease`")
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
        """True if the lease has expired or was revoked, or if no keep-alive succeeded within its TTL."""
        return self.valid_for_s == 0.0

    async def __aenter__(self) -> Lease:
        if self._task is not None and not self._task.done():
            raise RuntimeError("this lease is already in use; create a new one")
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
        """Stop renewing the lease and let it expire.

        This is for coroutines closed by the garbage collector, which cannot await a revocation.
        """
        assert self._loop is not None
        assert self._task is not None
        self._valid_until = 0.0
        with contextlib.suppress(RuntimeError):  # the loop is already closed
            self._loop.call_soon_threadsafe(self._task.cancel)

    async def _adopt(self, lease: int) -> LeaseResult:
        """Take over an existing lease and renew it once."""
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

        Raises `Refused` if the store rejects it, or `Unavailable` (`timeout`) if no attempt succeeds within the TTL.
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
                self._valid_until = 0.0  # revoked or expired
                raise
            except KvError as error:
                last = f" (last error: {error})"  # keep retrying until the TTL runs out
        silence = f"no keep-alive for lease {self.id} succeeded within its TTL of {self._ttl_s:g} s"
        raise Unavailable(f"{silence}, so it may have expired{last}", code="timeout")

    def _name_blocking_code(self, due: float) -> None:
        """Log a warning if the lease was lost while the event loop was blocked well past `due`."""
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
    """Keep an existing lease alive while the caller iterates, yielding each response.

    The first keep-alive is sent immediately, and any error from it is raised. After that, this raises only when the
    lease is lost: `Refused` from the store, or `Unavailable` (`timeout`) if no keep-alive succeeds within the TTL.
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
