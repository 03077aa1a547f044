"""A minimal browser with cookies, redirects, forms, and a cache for images and stylesheets, but no scripts.

It is independent of our shop: it sends only the cookies it received and the fields that a form contains, so it keeps
working when the storefront changes how it tracks visitors.
"""

from __future__ import annotations

import asyncio
import math
import re
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping
from functools import lru_cache
from html import escape, unescape
from html.parser import HTMLParser
from urllib.parse import urlencode, urljoin

from msgspec import Struct

from bench.common.results import BenchError
from bench.sale.connections import Connection, Response

IMAGE = "image"
STYLESHEET = "stylesheet"
PARSED_PAGES_MAX = 64  # most of a crowd receives the same few pages, so each is parsed only once
_ASSET_PATTERNS = {
    IMAGE: re.compile(rb'<img [^>]*?src="(/[^"]+)"'),
    STYLESHEET: re.compile(rb'<link rel="stylesheet"[^>]*? href="(/[^"]+)"'),
}
_CONTENT_TYPES = {IMAGE: b"\r\ncontent-type: image/", STYLESHEET: b"\r\ncontent-type: text/css"}
_CACHEABLE = re.compile(rb"\r\ncache-control:[^\r]*max-age=[1-9]")
_COOKIE = re.compile(rb"\r\nset-cookie: *([^=]+)=([^;\r]*)([^\r]*)", re.IGNORECASE)
_MAX_AGE = re.compile(rb"; *max-age=(-?\d+)", re.IGNORECASE)
_FORM = re.compile(rb"<form\b.*?</form>", re.DOTALL)
_REDIRECTS_MAX = 5  # a form submission takes one, and a session renewal another
_RETRIES_MAX = 5  # a saturated shop sheds the odd request, but this many in a row means too many visitors


class Request(Struct, frozen=True, gc=False):
    """A GET, or a POST if it has a `form`."""

    path: str
    form: bytes | None = None
    accept: str = "text/html"


class Browser:
    """One visitor's browser, which repeats its connection's address in X-Forwarded-For. `page` is the current HTML.

    Each step's latency is appended to `latencies`, in seconds. All methods raise BenchError on failure.
    """

    def __init__(
        self,
        connection: Connection,
        cookies: dict[bytes, bytes] | None = None,
        latencies: defaultdict[str, list[float]] | None = None,
    ) -> None:
        self.page = b""
        self.path = "/"
        self.retries = 0
        self.cookies = {} if cookies is None else cookies
        self.latencies = defaultdict[str, list[float]](list) if latencies is None else latencies
        self._connection = connection
        host = f"127.0.0.1:{connection.port}"
        self._origin = f"{'https' if connection.tls else 'http'}://{host}"
        self._headers = (
            f"Host: {host}\r\nX-Forwarded-For: {connection.source}\r\nAccept-Language: en\r\nAccept-Encoding: gzip\r\n"
        )
        self._cache: set[bytes] = set()
        self._cookie_expiries_s: dict[bytes, float] = {}

    def close(self) -> None:
        self._connection.close()

    async def open(self, kind: str, path: str, form: bytes | None = None) -> None:
        """Get a page or post a form, follow redirects, and fetch any uncached images and stylesheets."""
        started_at = time.perf_counter()
        request, response = await self._follow_redirects(Request(path, form))
        self.latencies[kind].append(time.perf_counter() - started_at)
        self.path, self.page = request.path, response.content
        if response.status != 200:
            raise self._failure(f"returned status {response.status}")
        for file_kind, file in self._uncached_files():
            await self._fetch(file_kind, file)

    async def follow(self, kind: str, text: str) -> None:
        link = re.search(rb'<a [^>]*?href="([^"]+)"[^>]*>\s*%b\s*</a>' % re.escape(escape(text).encode()), self.page)
        if link is None:
            raise self._failure(f"has no link {text!r}")
        await self.open(kind, self._resolve_url(self.path, unescape(link[1].decode())))

    async def press(self, kind: str, button: str, values: Mapping[str, str] = {}, page: bytes = b"") -> None:
        """Submit the form whose button label starts with `button`. Pass `page` to use a form on an earlier page."""
        label = re.compile(rb"<button\b[^>]*>\s*%b" % re.escape(button.encode()))
        for html in _FORM.findall(page or self.page):
            if match := label.search(html):
                form = _parse_form(html, match[0])
                break
        else:
            raise self._failure(f"has no button {button!r}")
        if missing := values.keys() - form.fields.keys():
            raise self._failure(f"has no fields {sorted(missing)}")
        path = self._resolve_url(self.path, form.action)
        fields = urlencode({**form.fields, **values})
        if form.is_post:
            await self.open(kind, path, fields.encode())
        else:
            await self.open(kind, f"{path.partition('?')[0]}?{fields}")

    def expect(self, text: bytes, is_shown: bool = True) -> None:
        if (text in self.page) != is_shown:
            raise self._failure(f"{'lacks' if is_shown else 'unexpectedly contains'} {text.decode()!r}")

    def _failure(self, problem: str) -> BenchError:
        text = re.sub(rb"(?s)(<script\b.*?</script>|<[^>]*>|\s)+", b" ", self.page).decode(errors="replace")
        return BenchError(f"{self.path} {problem}. Page text: {text[:600]}")

    def _resolve_url(self, base: str, link: str) -> str:
        return urljoin(base, link).removeprefix(self._origin).partition("#")[0]

    def _uncached_files(self) -> Iterator[tuple[str, bytes]]:
        """Yield the kind and URL of each image and stylesheet on the page that is not cached when its turn comes."""
        return ((kind, file) for kind, file in _linked_files(self.page) if file not in self._cache)

    async def _fetch(self, kind: str, file: bytes) -> None:
        started_at = time.perf_counter()
        _, response = await self._send_until_served(self._file_request(file))
        self.latencies[kind].append(time.perf_counter() - started_at)
        self._store_file(kind, file, response)

    @staticmethod
    def _file_request(file: bytes) -> Request:
        return Request(unescape(file.decode()), accept="*/*")

    def _store_file(self, kind: str, file: bytes, response: Response) -> None:
        head = response.head.lower()
        if response.status != 200 or not response.body or _CONTENT_TYPES[kind] not in head:
            raise BenchError(f"{file.decode()} is not a valid {kind}: {head[:400]!r}")
        if _CACHEABLE.search(head):
            self._cache.add(file)

    async def _follow_redirects(self, request: Request) -> tuple[Request, Response]:
        """Return the last request and its response."""
        for _ in range(_REDIRECTS_MAX):
            request, response = await self._send_until_served(request)
            if not (location := response.location):
                break
            form = request.form if response.status == 307 else None
            request = Request(self._resolve_url(request.path, location), form)
        return request, response

    async def _send_until_served(self, request: Request) -> tuple[Request, Response]:
        """Repeat a GET that the shop sheds with 503 and Retry-After. Return the last request and its response.

        Override this to react differently to an overloaded shop.
        """
        response = await self._send(request)
        for _ in range(_RETRIES_MAX):
            if response.status != 503 or request.form is not None or (delay_s := response.retry_after_s) is None:
                break
            self.retries += 1
            await asyncio.sleep(delay_s)
            response = await self._send(request)
        return request, response

    def _drop_expired_cookies(self) -> None:
        for name, expiry_s in self._cookie_expiries_s.items():
            if expiry_s <= time.monotonic():
                self.cookies.pop(name, None)

    def _encode(self, request: Request) -> bytes:
        self._drop_expired_cookies()
        form = request.form
        line = f"{'GET' if form is None else 'POST'} {request.path}"
        site = "same-origin" if self.page else "none"
        head = f"{line} HTTP/1.1\r\n{self._headers}Accept: {request.accept}\r\nSec-Fetch-Site: {site}\r\n".encode()
        if self.cookies:
            head += b"Cookie: %b\r\n" % b"; ".join(map(b"=".join, self.cookies.items()))
        if form is not None:
            head += f"Origin: {self._origin}\r\nContent-Length: {len(form)}\r\n".encode()
            head += b"Content-Type: application/x-www-form-urlencoded\r\n"
        return b"%b\r\n%b" % (head, form or b"")

    async def _send(self, request: Request) -> Response:
        """Send a request once, and store the response's cookies."""
        try:
            response = await self._connection.send(self._encode(request))
        except OSError as error:
            raise BenchError(f"{request.path}: {error}") from None
        for name, value, attributes in _COOKIE.findall(response.head):
            self.cookies[name] = value
            age = _MAX_AGE.search(attributes)
            self._cookie_expiries_s[name] = time.monotonic() + int(age[1]) if age else math.inf
        self._drop_expired_cookies()
        return response


@lru_cache(PARSED_PAGES_MAX)
def _linked_files(page: bytes) -> tuple[tuple[str, bytes], ...]:
    return tuple((kind, file) for kind, pattern in _ASSET_PATTERNS.items() for file in pattern.findall(page))


@lru_cache(PARSED_PAGES_MAX)
def _parse_form(html: bytes, button: bytes) -> _Form:
    return _Form(html.decode(), button.decode())


class _Form(HTMLParser):
    """Parses a form's action and default field values. `button` is the HTML of the button that submits it."""

    def __init__(self, html: str, button: str) -> None:
        super().__init__()
        self.fields: dict[str, str] = {}
        self.action = ""
        self.is_post = False
        self._button = button
        self._select = ""
        self.feed(html)

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        attributes = {name: value or "" for name, value in attrs}
        name, value = attributes.get("name", ""), attributes.get("value", "")
        if tag == "form":
            self.action, self.is_post = attributes.get("action", ""), attributes.get("method", "").lower() == "post"
        elif tag == "select":
            self._select = name
        elif tag == "option" and ("selected" in attributes or self._select not in self.fields):
            self.fields[self._select] = value
        elif not name or "disabled" in attributes:
            return
        elif attributes.get("type") in ("radio", "checkbox"):
            if "checked" in attributes:
                self.fields[name] = value or "on"
        elif tag != "button" or self._button.startswith(self.get_starttag_text() or ""):
            self.fields[name] = value
