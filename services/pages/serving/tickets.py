"""The signed cookie that holds a visitor's number in the queue.

It is separate from the session, so it survives signing in and its holder still gets cached pages. It is not bound to an
address, because phones change theirs. Copies gain nothing, because the order service accepts one order per ticket.
"""

from __future__ import annotations

import hmac
import re
from typing import Final

from aiohttp import web

from services.pages.visitor.cookie import needs_secure
from services.pages.visitor.visit import Site
from services.shared.private_files import current_value
from services.shared.queue.member import Ticket

COOKIE_NAME: Final = "queue"  # the proxy configurations look for it
_VALUE: Final = re.compile(r"(([0-9]{1,16})-([0-9]{1,12}\.[0-9]{1,9}))_([0-9a-f]{24})")
_COOKIE_TTL_S: Final = 24 * 3600  # longer than any queue; the counters decide when the ticket expires


def read_ticket(request: web.Request, site: Site) -> Ticket | None:
    """Return the request's ticket, or None if it is missing or forged."""
    _, _, value = f"; {request.headers.get('Cookie', '')}".partition(f"; {COOKIE_NAME}=")
    match = _VALUE.match(value)
    if match is None:
        return None
    keys = current_value(site.secret).splitlines()
    is_genuine = any(hmac.compare_digest(match[4], _sign(key, match[1])) for key in keys)
    return Ticket(int(match[2]), float(match[3])) if is_genuine else None


def write_ticket(request: web.Request, response: web.StreamResponse, site: Site, ticket: Ticket) -> None:
    text = f"{ticket.number}-{ticket.arrived_s}"
    signature = _sign(current_value(site.secret).splitlines()[0], text)
    secure = "; Secure" if needs_secure(request, site.public_url) else ""
    attributes = f"Max-Age={_COOKIE_TTL_S}; Path=/; HttpOnly; SameSite=Lax{secure}"
    response.headers.add("Set-Cookie", f"{COOKIE_NAME}={text}_{signature}; {attributes}")  # `set_cookie` is slow


def _sign(key: str, text: str) -> str:
    return hmac.digest(key.encode(), f"ticket {text}".encode(), "sha256").hex()[:24]
