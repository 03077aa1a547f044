"""The cookies that hold all of the storefront's state about a visitor.

The main cookie is encrypted and signed with Fernet, so the browser can neither read its tokens nor modify it. Nothing
is stored on the server, so any process with the same secret can serve any visitor.

The secret may contain several keys, one per line. The first encrypts and all of them decrypt, which allows rotation
without signing users out. The secret alone cannot forge a session, because only the user service issues tokens: an
attacker would also need a victim's cookie.

A guest cart may not fit in one cookie, so it is spread over up to five more, in the format `cup:2|tray:1` with
percent-encoded SKUs. They are not encrypted, because guests control their cart anyway. Lines are never split, so each
cookie can be parsed on its own.

The same cookies hold a copy of a signed-in user's cart, in the format `cup*2|tray*1`.

One more cookie holds the checkout's entries, unless the cart needs all five, which leaves no room in the header.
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

from services.contracts.catalogue.products import QUANTITY_MAX, SKU_BYTES_MAX, SKU_CHARS_MAX, SKU_PATTERN, quote_segment
from services.contracts.orders import SHORT_ORDER_LINES_MAX
from services.pages.visitor.checkout_pass import CheckoutPass
from services.shared.auth.tokens import Role
from services.shared.private_files import Reloadable, current_value
from services.shared.serving.serve import is_loopback

COOKIE_TTL_S: Final = 30 * 24 * 3600  # matches the lifetime of a refresh token
_COOKIES_MAX: Final = 180  # browsers keep no more per domain
_COOKIE_BYTES_MAX: Final = 4096  # browsers accept no larger cookie
SIDE_COOKIE_BYTES: Final = 3900  # leaves room for the name and the attributes
_CART_COOKIES_MAX: Final = 5  # enough for a full cart with alphanumeric SKUs of up to 64 characters
# Matches only valid escapes, because invalid ones are slow to decode.
_CART_LINE: Final = re.compile(rf"((?:[A-Za-z0-9._~-]|%[0-9A-F]{{2}}){{1,{SKU_BYTES_MAX}}})([:*])([1-9][0-9]{{0,6}})")
HEADER_BYTES_MAX: Final = _COOKIE_BYTES_MAX * (1 + _CART_COOKIES_MAX)  # a browser sends all cookies in one header
_SHOP_COOKIE: Final = re.compile(r" ?((?:__Host-)?shop(?:-cart-[0-9]|-checkout)?)=")

_HOST_CHARS_MAX: Final = 260  # the longest DNS name, with a port
_HOST: Final = re.compile(r"(?:\[([^]]+)\]|([^:]+))(?::[0-9]+)?")
_PROXY_HEADERS: Final = ("X-Forwarded-For", "X-Forwarded-Proto", "X-Forwarded-Host", "X-Real-IP", "Forwarded", "Via")


class UserSession(Struct, frozen=True):
    """A user service session. `expires_s` is the Unix time at which the access and account tokens expire."""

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
    """The visitor state stored in the cookies.

    - `form_token`: the CSRF token.
    - `browser`: a browser id that forms also carry. It survives sign-in and sign-out, and only permits redisplaying a
      form.
    - `was_staff`: whether staff have signed in from this browser. Uploads from other browsers are never parsed.
    - `guest_cart`: quantities by SKU. After sign-in, the order service stores the cart.
    - `cart_secret`, `cart_number`: together, the id with which the guest cart is ordered only once. Each order advances
      the number. Forms carry only the number, because the id gives access to the order. It survives sign-in, until the
      customer's first order.
    - `cart_copy`: the user's cart as of the last time it was read, for continuing as a guest during an outage.
    - `cart_units`: the count on the cart link, as of the last time the cart was read.
    - `language`: empty unless the visitor has selected one.
    - `notice`, `is_warning`: a flash message for the next page, and whether it is bad news.
    - `checkout_entries`: the checkout form, encrypted, which has a cookie of its own (`shop/checkout_entries.py`).
    - `country`, `coupon`: used to price the cart. Empty until selected.
    - `last_order`: the id of this browser's latest order, or 0 once it is known to be paid or closed.
    - `paid_order`: the id of the latest order that this browser paid for, or 0. It gives order pages priority.
    - `order_tokens`: the tokens of a guest's most recent orders, by order id.
    - `file_answers`: a staff member's last answer to each question about an uploaded file, by topic.
    """

    form_token: str = field(default_factory=_new_form_token)
    browser: str = field(default_factory=_new_form_token)
    user: UserSession | None = None
    was_staff: bool = False
    guest_cart: dict[str, int] = {}
    cart_secret: str = ""
    cart_number: int = 0
    cart_copy: dict[str, int] = {}
    cart_units: int = field(default=0, name="cart_pieces")  # the name used in existing cookies
    language: str = ""
    notice: str = ""
    country: str = ""
    coupon: str = ""
    last_order: int = 0
    paid_order: int = 0
    order_tokens: dict[str, str] = {}
    checkout_pass: CheckoutPass | None = None
    file_answers: dict[str, str] = {}
    is_warning: bool = False
    checkout_entries: str = ""

    def copy(self) -> Memory:
        """Return a deep copy, much faster than `copy.deepcopy`."""
        return msgspec.msgpack.decode(msgspec.msgpack.encode(self), type=Memory)


class Cookies:
    def __init__(self, secret: Reloadable[str]) -> None:
        self._secret = secret

    def read(self, request: web.Request, *, is_secure: bool) -> Memory | None:
        """Decode the main cookie, leaving the carts empty. Return None if it is missing, expired or invalid."""
        cookies = request_cookies(request)
        encrypted = cookies.get(_main_cookie_name(is_secure), "").encode(errors="replace")
        try:
            memory = msgspec.msgpack.decode(cipher(self._secret).decrypt(encrypted, COOKIE_TTL_S), type=Memory)
        except (InvalidToken, msgspec.DecodeError):
            return None
        memory.checkout_entries = cookies.get(_checkout_cookie_name(is_secure), "")
        return memory

    def read_carts(self, request: web.Request, memory: Memory, *, is_secure: bool) -> None:
        """Decode the cart cookies into `memory`. A full cart takes milliseconds, so admit the request first."""
        cookies = request_cookies(request)
        values = (
            cookies.get(_cart_cookie_name(index, is_secure), "")[:SIDE_COOKIE_BYTES]
            for index in range(_CART_COOKIES_MAX)
        )
        lines = "|".join(filter(None, values)).split("|", SHORT_ORDER_LINES_MAX)[:SHORT_ORDER_LINES_MAX]
        for match in filter(None, map(_CART_LINE.fullmatch, lines)):
            if re.fullmatch(SKU_PATTERN, sku := unquote(match[1])) and len(sku) <= SKU_CHARS_MAX:
                cart = memory.guest_cart if match[2] == ":" else memory.cart_copy
                cart[sku] = min(int(match[3]), QUANTITY_MAX)

    def write(
        self, response: web.StreamResponse, memory: Memory, *, is_secure: bool, existing: Container[str] = ()
    ) -> None:
        """Set the cookies on a response, and delete any `existing` ones that are no longer needed.

        They use `SameSite=Lax`, so that they are sent when a customer returns from the bank's site.
        """
        set_cookie = partial(response.set_cookie, httponly=True, samesite="Lax", secure=is_secure)
        payload = msgspec.msgpack.encode(
            msgspec.structs.replace(memory, guest_cart={}, cart_copy={}, checkout_entries="")
        )
        set_cookie(_main_cookie_name(is_secure), cipher(self._secret).encrypt(payload).decode(), max_age=COOKIE_TTL_S)
        values = _encode_cart(memory.guest_cart) + _encode_cart(memory.cart_copy, "*")
        for index in range(_CART_COOKIES_MAX):
            name, value = _cart_cookie_name(index, is_secure), values[index] if index < len(values) else ""
            if value or name in existing:
                set_cookie(name, value, max_age=COOKIE_TTL_S if value else 0)
        if memory.checkout_entries and len(values) < _CART_COOKIES_MAX:
            set_cookie(_checkout_cookie_name(is_secure), memory.checkout_entries)
        elif _checkout_cookie_name(is_secure) in existing:
            set_cookie(_checkout_cookie_name(is_secure), "", max_age=0)


def needs_secure(request: web.Request, public_url: str) -> bool:
    """Return whether to mark cookies `Secure`. The flag is omitted only if the browser is clearly on this machine.

    Headers alone cannot disable it, because anyone can send `Host: 127.0.0.1` and a proxy may forward it.
    """
    is_local = has_loopback_host(request) and is_loopback(request.remote or "")
    return request.secure or public_url.startswith("https:") or _has_proxy(request) or not is_local


def is_plain_http(request: web.Request) -> bool:
    """Return whether a remote browser appears to be using plain HTTP, in which case it drops `Secure` cookies.

    Browsers send `Sec-Fetch-Site` only over HTTPS or to localhost. Behind a proxy that does not report the scheme, a
    form's `Origin` header is the only evidence.
    """
    headers = request.headers
    if request.secure or "Sec-Fetch-Site" in headers or has_loopback_host(request):
        return False
    scheme = headers.get("Origin", "").partition(":")[0] or headers.get("X-Forwarded-Proto")
    return scheme == "http" if scheme else not _has_proxy(request)


def has_loopback_host(request: web.Request) -> bool:
    match = _HOST.fullmatch(request.headers.get("Host", "")[:_HOST_CHARS_MAX].lower())
    return match is not None and is_loopback(match[1] or match[2])


def _has_proxy(request: web.Request) -> bool:
    return any(name in request.headers for name in _PROXY_HEADERS)


def cart_fits(cart: dict[str, int]) -> bool:
    return len(_encode_cart(cart)) <= _CART_COOKIES_MAX


def _encode_cart(cart: dict[str, int], separator: str = ":") -> list[str]:
    values: list[str] = []
    for sku, quantity in cart.items():
        line = f"{quote_segment(sku)}{separator}{quantity}"
        if values and len(values[-1]) + len(line) < SIDE_COOKIE_BYTES:
            values[-1] += f"|{line}"
        else:
            values.append(line)
    return values


def request_cookies(request: web.Request) -> dict[str, str]:
    """Return the shop's cookies in a request, by name.

    This avoids `request.cookies`, which creates an object per cookie: a malicious header with thousands of cookies
    would block the process for almost 100 ms.
    """
    pairs = request.headers.get("Cookie", "").split(";", _COOKIES_MAX)[:_COOKIES_MAX]
    return {
        match[1]: pair[match.end() : _COOKIE_BYTES_MAX].strip('"')
        for pair in pairs
        if (match := _SHOP_COOKIE.match(pair))
    }


def cipher(secret: Reloadable[str]) -> MultiFernet:
    return _fernet(current_value(secret))


@lru_cache(maxsize=1)
def _fernet(secret: str) -> MultiFernet:
    hashes = [hashlib.sha256(line.encode()).digest() for line in secret.splitlines()]
    return MultiFernet([Fernet(base64.urlsafe_b64encode(digest)) for digest in hashes])


def _main_cookie_name(is_secure: bool) -> str:
    return "__Host-shop" if is_secure else "shop"  # the prefix stops sibling domains from setting the cookie


def _checkout_cookie_name(is_secure: bool) -> str:
    return f"{_main_cookie_name(is_secure)}-checkout"


def _cart_cookie_name(index: int, is_secure: bool) -> str:
    return f"{_main_cookie_name(is_secure)}-cart-{index}"
