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

from kvstore.client.blocks import Outside
from kvstore.client.checks.arguments import TIMEOUT_MAX_S, check_callback, ttl_ms
from kvstore.client.checks.async_with import AsyncOnlyContext
from kvstore.protocol.errors import KvError, Refused, Unavailable
from kvstore.protocol.model import LEASE_TTL_MS_MIN, DoneResult, LeaseResult
from kvstore.system.cancellation import clean_up

# How much faster log time, which expires leases, may run than the local clock. It runs up to 1 % faster than the
# leader's clock (`server/writes/log_clock.py`), which may be 0.5 % fast while ours is 0.5 % slow. Real drift is about
# 0.01 %.
LOG_TIME_RATE = 1.021
# With three renewals per TTL, one can be missed with a third of the TTL to spare.
RENEWALS_PER_TTL = 3
RETRIES_PER_RENEWAL = 10

_LOOP_BLOCKED_WARNING = (
    "the event loop was blocked for %.0f s, so lease %d was not renewed and may have expired; run blocking code with "
    "`await asyncio.to_thread(...)`"
)
_log = logging.getLogger("kvstore")


class LeaseClient(Protocol):
    """The subset of `Client` that a lease uses."""

    async def grant_lease(self, ttl_s: float, *, lease: int = 0, timeout: float | None = None) -> LeaseResult: ...
    async def keep_lease(self, lease: int, *, timeout: float | None = None) -> LeaseResult: ...
    async def revoke_lease(self, lease: int, *, timeout: float | None = None) -> DoneResult: ...


class Lease(AsyncOnlyContext):
    """A lease that is renewed while a block runs, returned by `Client.lease`. Attach records with `lease=lease.id`."""

    def __init__(self, calls: LeaseClient, ttl_s: float, on_lost: Callable[[], object] | None) -> None:
        ttl_ms(ttl_s)  # validates the TTL
        if on_lost is not None:
            check_callback("on_lost", on_lost)
        self._client = calls
        self._ttl_s = ttl_s
        self._on_lost = on_lost
        self._loop: asyncio.AbstractEventLoop | None = None
        self._renewed_at = 0.0  # when the last successful keep-alive was sent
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
        result = await self._track_validity(self._client.grant_lease(self._ttl_s))
        self._id = result.lease
        with Outside():  # `on_lost` may start a task that records the loss
            self._task = self._loop.create_task(self._keep_alive())
        return self

    async def __aexit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Revoke the lease and delete its records.

        If the store cannot be reached, the lease expires later, and the error is raised unless the block has already
        failed.
        """
        assert self._task is not None
        if exc_type is GeneratorExit and not _is_loop_running():
            self._abandon()
            return
        self._task.cancel()
        await clean_up(self._revoke(self._task, error))

    async def _revoke(self, renewal_task: asyncio.Task[None], error: BaseException | None) -> None:
        await asyncio.wait([renewal_task])
        was_valid = not self.lost
        self._valid_until = 0.0
        if was_valid:
            try:
                await self._client.revoke_lease(self.id)
            except KvError as revoke_error:
                if revoke_error.code != "lease_not_found" and error is None:
                    raise

    def _abandon(self) -> None:
        """Let the lease expire, because a coroutine closed by the garbage collector cannot await a revocation."""
        assert self._loop is not None
        assert self._task is not None
        self._valid_until = 0.0
        with contextlib.suppress(RuntimeError):  # the loop is already closed
            self._loop.call_soon_threadsafe(self._task.cancel)

    async def _adopt(self, lease: int) -> LeaseResult:
        self._loop = asyncio.get_running_loop()
        self._id = lease
        result = await self._track_validity(self._client.keep_lease(lease))
        self._ttl_s = result.ttl_ms / 1000
        return result

    async def _track_validity(self, call: Awaitable[LeaseResult]) -> LeaseResult:
        assert self._loop is not None
        sent_at = self._loop.time()
        result = await call
        self._renewed_at = sent_at
        self._valid_until = sent_at + result.ttl_ms / 1000 / LOG_TIME_RATE
        return result

    async def _renew_when_due(self) -> LeaseResult:
        """Wait until the next keep-alive is due, and retry it until it succeeds.

        Raises `Refused` if the store rejects it, or `Unavailable` (`timeout`) if no attempt succeeds within the TTL.
        """
        assert self._loop is not None
        interval_s = self._ttl_s / RENEWALS_PER_TTL
        last_error = ""
        self._warn_if_loop_blocked(self._renewed_at + interval_s)
        while not self.lost:
            now = self._loop.time()
            due_at = max(self._renewed_at + interval_s, now + interval_s / RETRIES_PER_RENEWAL)
            await asyncio.sleep(due_at - now)
            self._warn_if_loop_blocked(due_at)
            timeout_s = min(max(interval_s, self.valid_for_s), TIMEOUT_MAX_S)
            try:
                return await self._track_validity(self._client.keep_lease(self.id, timeout=timeout_s))
            except Refused:
                self._valid_until = 0.0  # revoked or expired
                raise
            except KvError as error:
                last_error = f" (last error: {error})"  # keep retrying until the TTL runs out
        message = f"no keep-alive for lease {self.id} succeeded within its TTL of {self._ttl_s:g} s"
        raise Unavailable(f"{message}, so it may have expired{last_error}", code="timeout")

    def _warn_if_loop_blocked(self, due_at: float) -> None:
        assert self._loop is not None
        late_s = self._loop.time() - due_at
        if self.lost and late_s > self._ttl_s / RENEWALS_PER_TTL:
            _log.warning(_LOOP_BLOCKED_WARNING, late_s, self.id)

    async def _keep_alive(self) -> None:
        with contextlib.suppress(KvError):
            while True:
                await self._renew_when_due()
        if self._on_lost is not None:
            self._on_lost()


async def keep_alive(client: LeaseClient, lease: int) -> AsyncIterator[LeaseResult]:
    """Keep an existing lease alive while the caller iterates, yielding each response.

    The first keep-alive is sent immediately, and any error from it is raised. After that, this raises only when the
    lease is lost: `Refused` from the store, or `Unavailable` (`timeout`) if no keep-alive succeeds within the TTL.
    """
    handle = Lease(client, LEASE_TTL_MS_MIN / 1000, None)
    yield await handle._adopt(lease)
    while True:
        yield await handle._renew_when_due()


def _is_loop_running() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True
