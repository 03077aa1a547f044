"""Renews tokens in the background, so that no page has to wait for a slow user service.

A refresh token is good only once. If a page gave up its request, the user service might still replace the token. Then
the visitor's next attempt would look like a theft, and revoke the session. So the request goes on after the page is
sent, and the visitor's next page takes its result. If that page reaches another process, the visitor may have to sign
in.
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

_RENEWALS_MAX: Final = 4096  # some 10 MB. A renewal stays only if its page did not wait for it


class _Renewal(NamedTuple):
    began_s: float  # by `time.monotonic`
    task: asyncio.Task[SessionBody | Refusal]


class Renewals:
    """Make one per process."""

    def __init__(self) -> None:
        self._renewals: TTLCache[str, _Renewal] = TTLCache(_RENEWALS_MAX, TOKEN_TTL_S)  # by refresh token

    async def renew(self, users: Service, refresh_token: str, within_s: float | None) -> SessionBody | None:
        """Return new tokens. Returns None if they have not come `within_s` after the request began. With None, wait for
        the end of the request. Raises `Refusal`."""
        renewal = self._renewals.get(refresh_token)
        if renewal is None or (renewal.task.done() and isinstance(renewal.task.result(), Refusal)):
            task = asyncio.create_task(_refresh(users, refresh_token))
            renewal = self._renewals[refresh_token] = _Renewal(time.monotonic(), task)
        left_s = None if within_s is None else max(renewal.began_s + within_s - time.monotonic(), 0)
        await asyncio.wait([renewal.task], timeout=left_s)
        if not renewal.task.done():
            return None
        self._renewals.pop(refresh_token, None)  # a later copy of the cookie must meet the user service's check
        result = renewal.task.result()
        if isinstance(result, Refusal):
            raise result
        late_s = int(time.monotonic() - renewal.began_s)
        return msgspec.structs.replace(result, expires_in=result.expires_in - late_s)

    async def close(self) -> None:
        """Give up the requests that are under way."""
        tasks = [renewal.task for renewal in self._renewals.values()]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def _refresh(users: Service, refresh_token: str) -> SessionBody | Refusal:
    """Return the new tokens, or the refusal. It is not raised, because perhaps nobody waits for it any more."""
    try:
        return (await users.send("POST", "/v1/sessions/refresh", {"refresh_token": refresh_token})).decoded(SessionBody)
    except Refusal as refusal:
        return refusal
