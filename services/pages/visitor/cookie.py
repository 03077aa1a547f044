"""The cookies of a browser. They have all that the pages remember about a visitor.

The main cookie is encrypted and signed (Fernet), so the browser can neither read the tokens in it nor change it. The
server keeps nothing. So any number of processes can serve one visitor, if they have the same secret.

The secret may have several lines. The first one encrypts, and all decrypt. So it can be replaced without signing out.

The secret makes no session. A cookie is worth only as much as the tokens in it, and only the user service makes these.
So a thief of the secret also needs somebody's cookie.

The cart of a guest is too large for one cookie. So it is in up to five more: `cup:2|tray:1`. They are plain text,
because a guest may put anything into the cart anyway. Each has whole lines, so it can be read without the others. A
SKU is written as in an address: `a%2Fb` for `a/b`.
"""

from __future__ import annotations

import base64
import hashlib
import re
import secrets
from collections.abc import Container
from functools import lru_cache, partial
from typing import Final
from urllib.parse import unquote

import msgspec
from aiohttp import web
from cryptography.fernet import Fernet, InvalidToken, MultiFernet
from msgspec import Struct, field

from services.contracts.catalogue.products import QUANTITY_MAX, SKU_CHARS_MAX, SKU_PATTERN, escaped
from services.contracts.orders import LINES_MAX
from services.pages.visitor.checkout_pass import CheckoutPass
from services.shared.auth.tokens import Role
from services.shared.private_files import Reloadable, current_value
from services.shared.serving.serve import is_loopback

KEPT_S: Final = 30 * 24 * 3600  # as long as a refresh token
_CART_BYTES_EACH: Final = 3900  # a browser keeps 4,096 bytes of a cookie, with its name and its attributes
_CART_COOKIES: Final = 5  # room for the most lines, if their SKUs have up to 64 letters and digits
_CART_LINE: Final = re.compile(r"([A-Za-z0-9._~%-]+):([1-9][0-9]{0,6})")
HEADER_BYTES_MAX: Final = 4096 * (1 + _CART_COOKIES)  # a browser sends all cookies in one header
_OURS: Final = re.compile(r'(?:^|;) ?((?:__Host-)?shop[-a-z0-9]*)="?([^";]*)')

_HOST: Final = re.compile(r"(?:\[([^]]+)\]|([^:]+))(?::[0-9]+)?")
_PROXY_HEADERS: Final = ("X-Forwarded-For", "X-Forwarded-Proto", "X-Forwarded-Host", "X-Real-IP", "Forwarded", "Via")


class SignedIn(Struct, frozen=True):
    """A session of the user service. `expires_s` is when both tokens expire, in seconds since 1970."""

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
    """The content of the cookies.

    - `form_token`: each form must send it back. Another site cannot know it.
    - `browser`: each form has it too, but it stays at a sign-in or sign-out. It allows only to show a form again.
    - `was_staff`: staff have signed in with this browser. Uploads from other browsers are never parsed.
    - `guest_cart`: units by SKU, until the visitor signs in. Then the order service keeps the cart.
    - `cart_units`: the number beside the link to the cart, as it was when the cart was last read.
    - `language`: empty, unless the visitor has chosen one.
    - `notice`: a sentence for the next page, which says what a form has done.
    - `country`, `coupon`: the cart is priced with these. They are empty until the visitor chooses them.
    - `last_order`: the id of the order that this browser has placed last, until it is seen paid or ended. Or 0.
    - `order_tokens`: the tokens of the newest orders of a guest, by the id of the order.
    """

    form_token: str = field(default_factory=_new_form_token)
    browser: str = field(default_factory=_new_form_token)
    user: SignedIn | None = None
    was_staff: bool = False
    guest_cart: dict[str, int] = {}
    cart_units: int = field(default=0, name="cart_pieces")  # the name in the cookies that browsers have
    language: str = ""
    notice: str = ""
    country: str = ""
    coupon: str = ""
    last_order: int = 0
    order_tokens: dict[str, str] = {}
    checkout_pass: CheckoutPass | None = None


class Cookies:
    """Reads and writes the cookies. Make one per process."""

    def __init__(self, secret: Reloadable[str]) -> None:
        self._secret = secret

    def read(self, request: web.Request, *, is_secure: bool) -> Memory | None:
        """Return the content of the request's cookies. Returns None if the main one is missing, expired, or not
        ours."""
        sent = sent_cookies(request)
        sealed = sent.get(_name(is_secure), "").encode(errors="replace")
        try:
            memory = msgspec.msgpack.decode(cipher(self._secret).decrypt(sealed, KEPT_S), type=Memory)
        except (InvalidToken, msgspec.DecodeError):
            return None
        texts = (sent.get(_cart_name(number, is_secure), "")[:_CART_BYTES_EACH] for number in range(_CART_COOKIES))
        lines = "|".join(filter(None, texts)).split("|", LINES_MAX)[:LINES_MAX]
        for line in filter(None, map(_CART_LINE.fullmatch, lines)):
            if re.fullmatch(SKU_PATTERN, sku := unquote(line[1])) and len(sku) <= SKU_CHARS_MAX:
                memory.guest_cart[sku] = min(int(line[2]), QUANTITY_MAX)
        return memory

    def write(
        self, response: web.StreamResponse, memory: Memory, *, is_secure: bool, sent: Container[str] = ()
    ) -> None:
        """Add the cookies to a response. `sent` are the names of the browser's cookies: those that the cart no longer
        needs are deleted. All are `Lax`, because customers come back from their bank's site."""
        put = partial(response.set_cookie, httponly=True, samesite="Lax", secure=is_secure)
        main = msgspec.msgpack.encode(msgspec.structs.replace(memory, guest_cart={}))
        put(_name(is_secure), cipher(self._secret).encrypt(main).decode(), max_age=KEPT_S)
        texts = _cart_texts(memory.guest_cart)
        for number in range(_CART_COOKIES):
            name, text = _cart_name(number, is_secure), texts[number] if number < len(texts) else ""
            if text or name in sent:
                put(name, text, max_age=KEPT_S if text else 0)


def needs_secure(request: web.Request, public_url: str) -> bool:
    """Return whether the cookies are `Secure`. They are, unless everything says that the browser is on this machine.
    A proxy may pass on `Host: 127.0.0.1`, and anybody can send that. So no header can switch `Secure` off."""
    is_here = is_own_host(request) and is_loopback(request.remote or "")
    return request.secure or public_url.startswith("https:") or _has_proxy(request) or not is_here


def is_plain_http(request: web.Request) -> bool:
    """Return whether the browser seems to use plain http with another machine, so it drops `Secure` cookies.

    Browsers send `Sec-Fetch-Site` only with https, and to their own machine. Behind a proxy that says nothing about it,
    only the `Origin` of a form tells."""
    headers = request.headers
    if request.secure or "Sec-Fetch-Site" in headers or is_own_host(request):
        return False
    scheme = headers.get("Origin", "").partition(":")[0] or headers.get("X-Forwarded-Proto")
    return scheme == "http" if scheme else not _has_proxy(request)


def is_own_host(request: web.Request) -> bool:
    """Return whether the request names this machine as its host."""
    named = _HOST.fullmatch(request.headers.get("Host", "").lower())
    return named is not None and is_loopback(named[1] or named[2])


def _has_proxy(request: web.Request) -> bool:
    return any(name in request.headers for name in _PROXY_HEADERS)


def cart_fits(cart: dict[str, int]) -> bool:
    """Return whether the cookies have room for this cart of a guest."""
    return len(_cart_texts(cart)) <= _CART_COOKIES


def _cart_texts(cart: dict[str, int]) -> list[str]:
    texts: list[str] = []
    for sku, quantity in cart.items():
        line = f"{escaped(sku)}:{quantity}"
        if texts and len(texts[-1]) + len(line) < _CART_BYTES_EACH:
            texts[-1] += f"|{line}"
        else:
            texts.append(line)
    return texts


def sent_cookies(request: web.Request) -> dict[str, str]:
    """Return the values of our cookies in a request, by name. `request.cookies` makes an object for each cookie. So a
    stranger's header with thousands of them would stop the process for almost 100 ms."""
    return dict(_OURS.findall(request.headers.get("Cookie", "")))


def cipher(secret: Reloadable[str]) -> MultiFernet:
    """Return what encrypts and signs with the present secret."""
    return _fernet(current_value(secret))


@lru_cache(maxsize=1)
def _fernet(secret: str) -> MultiFernet:
    hashes = [hashlib.sha256(line.encode()).digest() for line in secret.splitlines()]
    return MultiFernet([Fernet(base64.urlsafe_b64encode(each)) for each in hashes])


def _name(is_secure: bool) -> str:
    return "__Host-shop" if is_secure else "shop"  # with this prefix, a neighbouring domain cannot set the cookie


def _cart_name(number: int, is_secure: bool) -> str:
    return f"{_name(is_secure)}-cart-{number}"
