"""The one cookie of a browser. It has all that the pages remember about a visitor.

The cookie is encrypted and signed (Fernet), so the browser can neither read the tokens in it nor change it. The server
keeps nothing. So any number of processes can serve one visitor, if they have the same secret.

The secret may have several lines. The first one encrypts, and all decrypt. So it can be replaced without signing out.

The secret makes no session. A cookie is worth only as much as the tokens in it, and only the user service makes these.
So a thief of the secret also needs somebody's cookie.
"""

from __future__ import annotations

import base64
import hashlib
import secrets
from functools import lru_cache
from typing import Final

import msgspec
from aiohttp import web
from cryptography.fernet import Fernet, InvalidToken, MultiFernet
from msgspec import Struct, field

from services.shared.private_files import Renewed, newest
from services.shared.web.tokens import Role

KEPT_S: Final = 30 * 24 * 3600  # as long as a refresh token
# A browser keeps 4,096 bytes of a cookie. Twenty of the longest SKUs and the other fields need about 3,000.
GUEST_LINES_MAX: Final = 20


class SignedIn(Struct, frozen=True):
    """A session of the user service. `expires_s` is the end of both tokens, in seconds since 1970."""

    user_id: int
    role: Role
    access_token: str
    account_token: str
    refresh_token: str
    expires_s: float
    needs_second_factor: bool = False


def _new_form_token() -> str:
    return secrets.token_urlsafe(18)


class Memory(Struct):
    """The content of the cookie.

    - `form_token`: each form must send it back. Another site cannot know it.
    - `guest_cart`: pieces by SKU, until the visitor signs in. Then the order service keeps the cart.
    - `cart_pieces`: the number beside the link to the cart, as it was when the cart was last read.
    - `language`: empty, unless the visitor has chosen one.
    - `notice`: a sentence for the next page, which says what a form has done.
    """

    form_token: str = field(default_factory=_new_form_token)
    user: SignedIn | None = None
    guest_cart: dict[str, int] = {}
    cart_pieces: int = 0
    language: str = ""
    notice: str = ""


class Cookies:
    """Reads and writes the cookie. Make one per process."""

    def __init__(self, secret: Renewed[str]) -> None:
        self._secret = secret

    def read(self, request: web.Request, *, is_https: bool) -> Memory | None:
        """Return the content of the request's cookie. Returns None if it is missing, expired, or not ours."""
        sealed = request.cookies.get(_name(is_https), "").encode(errors="replace")
        try:
            return msgspec.msgpack.decode(_fernet(newest(self._secret)).decrypt(sealed, KEPT_S), type=Memory)
        except (InvalidToken, msgspec.DecodeError):
            return None

    def write(self, response: web.StreamResponse, memory: Memory, *, is_https: bool) -> None:
        """Add the cookie to a response. It is `Lax`, because customers come back from their bank's site."""
        sealed = _fernet(newest(self._secret)).encrypt(msgspec.msgpack.encode(memory)).decode()
        response.set_cookie(_name(is_https), sealed, max_age=KEPT_S, httponly=True, samesite="Lax", secure=is_https)


@lru_cache(maxsize=1)
def _fernet(secret: str) -> MultiFernet:
    hashes = [hashlib.sha256(line.encode()).digest() for line in secret.splitlines()]
    return MultiFernet([Fernet(base64.urlsafe_b64encode(each)) for each in hashes])


def _name(is_https: bool) -> str:
    return "__Host-shop" if is_https else "shop"  # with this prefix, a neighbouring domain cannot set the cookie
