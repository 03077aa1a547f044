"""Renew tokens in the background, so that a slow user service does not block pages.

Refresh tokens are single-use. If a page abandoned its refresh request, the user service might still rotate the token,
and would treat the next attempt as token theft and revoke the session. The request therefore outlives the page, and the
visitor's next request collects the result. If that request reaches another process, the visitor may have to sign in
again.
"""

from __future__ import annotations

import asyncio
import time
from typing import Final, NamedTuple

import msgspec
from cachetools import TTLCache

from services.contracts.users import SessionBody
from services.pages.visitor.backend import Refusal, Service
from services.shared.auth.tokens import TOKEN_TTL_S

_RENEWALS_MAX: Final = 4096  # about 10 MB; an entry is retained only if its page stopped waiting


class _Renewal(NamedTuple):
    started_at: float  # monotonic time
    task: asyncio.Task[SessionBody | Refusal]


class Renewals:
    """Tracks token refreshes that are in flight or not yet collected. Create one per process."""

    def __init__(self) -> None:
        self._renewals: TTLCache[str, _Renewal] = TTLCache(_RENEWALS_MAX, TOKEN_TTL_S)  # by refresh token

    async def renew(self, users: Service, refresh_token: str, timeout_s: float | None) -> SessionBody | None:
        """Return new tokens, or None if they do not arrive within `timeout_s` of the start of the refresh."""
        renewal = self._renewals.get(refresh_token)
        if renewal is None or (renewal.task.done() and isinstance(renewal.task.result(), Refusal)):
            task = asyncio.create_task(_refresh(users, refresh_token))
            renewal = self._renewals[refresh_token] = _Renewal(time.monotonic(), task)
        remaining_s = None if timeout_s is None else max(renewal.started_at + timeout_s - time.monotonic(), 0)
        await asyncio.wait([renewal.task], timeout=remaining_s)
        if not renewal.task.done():
            return None
        self._renewals.pop(refresh_token, None)  # a replayed cookie must reach the user service's reuse detection
        result = renewal.task.result()
        if isinstance(result, Refusal):
            raise result
        elapsed_s = int(time.monotonic() - renewal.started_at)
        return msgspec.structs.replace(result, expires_in=result.expires_in - elapsed_s)

    async def close(self) -> None:
        tasks = [renewal.task for renewal in self._renewals.values()]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def _refresh(users: Service, refresh_token: str) -> SessionBody | Refusal:
    """Return the new tokens or the error. The error is not raised, because the task may never be awaited."""
    try:
        # For ten seconds, a repeat gets the same new token. Leaving it to the visitor's next page could be too late.
        reply = await users.send("POST", "/v1/sessions/refresh", {"refresh_token": refresh_token}, is_repeatable=True)
        return reply.decoded(SessionBody)
    except Refusal as refusal:
        return refusal
