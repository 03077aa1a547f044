"""Deduplicate form submissions, so that a double click is harmless.

Order service commands have idempotency keys, but a registration, a new address or a password change would be applied
twice or fail the second time, and the browser shows only the second response.

Each process therefore remembers successful submissions for a few seconds. A duplicate waits for the original and
receives the same response and cookie. If the two reach different processes, idempotency keys are the only protection.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

import msgspec
from aiohttp import web

from services.pages.visitor.cookie import Memory
from services.pages.visitor.visit import Visit
from services.shared.http.in_flight import release_slot

_TTL_S: Final = 5.0  # longer than a double click, but shorter than the grace period of a used refresh token
_FORMS_MAX: Final = 10_000  # about 15 MB; further forms are not deduplicated
_CART_LINES_PER_FORM: Final = 10  # this many cart lines use as much memory as one form


class _Result(NamedTuple):
    location: str
    memory: Memory


class FormDeduplicator:
    """Tracks recent form submissions. Create one per process."""

    def __init__(self) -> None:
        self._forms: dict[bytes, asyncio.Future[_Result | None]] = {}  # the result is None if the submission failed
        self._total_weight = 0  # each form weighs 1, plus more for a cart

    async def submit_once(self, visit: Visit, respond: Callable[[], Awaitable[web.Response]]) -> web.Response:
        """Call `respond`, or replay its redirect if an identical submission has just succeeded."""
        key = _submission_key(visit)
        loop = asyncio.get_running_loop()
        original = self._forms.get(key)
        if original is not None:
            release_slot(visit.request)  # the original may be waiting for the payment provider
            if (result := await asyncio.shield(original)) is not None:
                visit.memory = result.memory
                return web.Response(status=303, headers={"Location": result.location})
        weight = 1 + (len(visit.memory.guest_cart) + len(visit.memory.cart_copy)) // _CART_LINES_PER_FORM
        # Large carts may use only half of the capacity, or an attacker could fill it with a few forms.
        if key in self._forms or self._total_weight >= (_FORMS_MAX if weight == 1 else _FORMS_MAX // 2):
            return await respond()
        self._total_weight += weight
        future = self._forms[key] = loop.create_future()
        result = None
        try:
            response = await respond()
            if response.status == 303:
                result = _Result(response.headers["Location"], visit.memory)
            return response
        finally:
            future.set_result(result)
            if result is None:
                self._evict(key, weight)
            else:
                loop.call_later(_TTL_S, self._evict, key, weight)

    def _evict(self, key: bytes, weight: int) -> None:
        del self._forms[key]
        self._total_weight -= weight

    def has_replaced_token(self, visit: Visit) -> bool:
        """Return whether an identical submission has just issued the visitor's current CSRF token.

        Signing in rotates the token, so the second submission of a double click still carries the old one.
        """
        original = self._forms.get(_submission_key(visit))
        result = original.result() if original is not None and original.done() else None
        return result is not None and result.memory.form_token == visit.memory.form_token


def _submission_key(visit: Visit) -> bytes:
    """Hash the form together with the CSRF token, so that different visitors never share a key."""
    path = visit.request.raw_path.encode(errors="replace")
    token = visit.text("form_token") or visit.memory.form_token
    return hashlib.sha256(msgspec.msgpack.encode([path, token, visit.form, visit.uploads])).digest()
