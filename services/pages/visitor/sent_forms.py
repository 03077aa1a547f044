"""Makes a double click harmless, for every form.

Commands of the order service have an idempotency key. But a registration, a new address or a new password would be done
twice, or refused the second time. And the browser shows only the response to the second click.

So a process remembers the forms that have succeeded in the last seconds. If the same form comes again, it waits for the
first one, and gets the same response and the same cookie. If the two clicks reach different processes, only the
idempotency keys protect.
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

_KEPT_S: Final = 5.0  # longer than a double click, and shorter than the time for which an old refresh token is good
_FORMS_MAX: Final = 10_000  # some 15 MB. With more, a form is done without this protection
_LINES_AS_A_FORM: Final = 10  # this many lines of a guest's cart need as much memory as a form


class _Done(NamedTuple):
    location: str
    memory: Memory


class SentForms:
    """Make one per process."""

    def __init__(self) -> None:
        self._forms: dict[bytes, asyncio.Future[_Done | None]] = {}  # None: the form has failed
        self._places = 0  # a form has one, and more if it comes with a guest's cart

    async def once(self, visit: Visit, respond: Callable[[], Awaitable[web.Response]]) -> web.Response:
        """Return the response to the visitor's form. `respond` is called unless the same form has just succeeded."""
        name, loop = _name_of(visit), asyncio.get_running_loop()
        earlier = self._forms.get(name)
        if earlier is not None:
            release_slot(visit.request)  # the first copy may be waiting for the payment provider
            if (done := await asyncio.shield(earlier)) is not None:
                visit.memory = done.memory
                return web.Response(status=303, headers={"Location": done.location})
        places = 1 + len(visit.memory.guest_cart) // _LINES_AS_A_FORM
        # Large carts get only half of the places. Otherwise a few forms of one stranger would take all.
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
        """Return whether the same form has just given this browser its present cookie. A sign-in does that, so the
        token in the form of a second click is the old one."""
        earlier = self._forms.get(_name_of(visit))
        done = earlier.result() if earlier is not None and earlier.done() else None
        return done is not None and done.memory.form_token == visit.memory.form_token


def _name_of(visit: Visit) -> bytes:
    """Return a hash of the form and the visitor's token, so that nobody else gets the same one. The form of a shared
    page may lack the token. Then it is that of the cookie which the browser has, or gets with the response."""
    path, token = visit.request.raw_path.encode(errors="replace"), visit.text("form_token") or visit.memory.form_token
    return hashlib.sha256(msgspec.msgpack.encode([path, token, visit.form, visit.uploads])).digest()
