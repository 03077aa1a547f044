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

_KEPT_S: Final = 5.0  # longer than a double click, but shorter than the grace period of a used refresh token
_FORMS_MAX: Final = 10_000  # about 15 MB; further forms are not deduplicated
_LINES_AS_A_FORM: Final = 10  # this many guest cart lines use as much memory as one form


class _Done(NamedTuple):
    location: str
    memory: Memory


class SentForms:
    """Tracks recent form submissions. Create one per process."""

    def __init__(self) -> None:
        self._forms: dict[bytes, asyncio.Future[_Done | None]] = {}  # the result is None if the submission failed
        self._places = 0  # each form weighs 1, plus more for a guest cart

    async def once(self, visit: Visit, respond: Callable[[], Awaitable[web.Response]]) -> web.Response:
        """Call `respond`, or replay its redirect if an identical submission has just succeeded."""
        name, loop = _name_of(visit), asyncio.get_running_loop()
        earlier = self._forms.get(name)
        if earlier is not None:
            release_slot(visit.request)  # the original may be waiting for the payment provider
            if (done := await asyncio.shield(earlier)) is not None:
                visit.memory = done.memory
                return web.Response(status=303, headers={"Location": done.location})
        places = 1 + len(visit.memory.guest_cart) // _LINES_AS_A_FORM
        # Large carts may use only half of the capacity, or an attacker could fill it with a few forms.
        if name in self._forms or self._places >= (_FORMS_MAX if places == 1 else _FORMS_MAX // 2):
            return await respond()
        self._places += places
        outcome = self._forms[name] = loop.create_future()
        done = None
        try:
            response = await respond()
            if response.status == 303:
                done = _Done(response.headers["Location"], visit.memory)
            return response
        finally:
            outcome.set_result(done)
            if done is None:
                self._forget(name, places)
            else:
                loop.call_later(_KEPT_S, self._forget, name, places)

    def _forget(self, name: bytes, places: int) -> None:
        del self._forms[name]
        self._places -= places

    def has_replaced_token(self, visit: Visit) -> bool:
        """Return whether an identical submission has just issued the visitor's current CSRF token.

        Signing in rotates the token, so the second submission of a double click still carries the old one.
        """
        earlier = self._forms.get(_name_of(visit))
        done = earlier.result() if earlier is not None and earlier.done() else None
        return done is not None and done.memory.form_token == visit.memory.form_token


def _name_of(visit: Visit) -> bytes:
    """Hash the form together with the CSRF token, so that different visitors never share a key.

    A form on a shared page may have no token, in which case the cookie's token is used.
    """
    path, token = visit.request.raw_path.encode(errors="replace"), visit.text("form_token") or visit.memory.form_token
    return hashlib.sha256(msgspec.msgpack.encode([path, token, visit.form, visit.uploads])).digest()
