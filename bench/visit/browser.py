"""A minimal browser with cookies, redirects, forms, and a cache for images and stylesheets, but no scripts.

It is independent of our shop: it sends only the cookies it received and the fields that a form contains, so it keeps
working when the storefront changes how it tracks visitors.
"""

from __future__ import annotations

import asyncio
import gzip
import math
import re
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping
from functools import lru_cache
from html import escape, unescape
from html.parser import HTMLParser
from urllib.parse import urlencode, urljoin

from bench.common.results import BenchError
from bench.sale.connections import Connection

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
_LOCATION = re.compile(rb"\r\nlocation: *([^\r]+)", re.IGNORECASE)
_RETRY_AFTER = re.compile(rb"\r\nretry-after: *(\d+)", re.IGNORECASE)
_FORM = re.compile(rb"<form\b.*?</form>", re.DOTALL)
_REDIRECTS_MAX = 5  # a form submission takes one, and a session renewal another
_RETRIES_MAX = 5  # a saturated shop sheds the odd request, but this many in a row means too many visitors


class Browser:
    """One visitor's browser, which sends `address` in X-Forwarded-For. `page` is the current HTML.

    Each step's latency is appended to `latencies`, in seconds. All methods raise BenchError on failure.
    """

    def __init__(
        self,
        connection: Connection,
        port: int,
        address: str,
        cookies: dict[bytes, bytes],
        latencies: defaultdict[str, list[float]],
    ) -> None:
        self.page = b""
        self.path = "/"
        self.retries = 0
        self._connection = connection
        self._port = port
        self._cookies = cookies
        self._latencies = latencies
        self._origin = f"http://127.0.0.1:{port}"
        self._headers = (
            f"Host: 127.0.0.1:{port}\r\nX-Forwarded-For: {address}\r\nAccept-Language: en\r\nAccept-Encoding: gzip\r\n"
        )
        self._cache: set[bytes] = set()
        self._cookie_expiries_s: dict[bytes, float] = {}

    async def open(self, kind: str, path: str, form: bytes | None = None) -> None:
        """Get a page or post a form, follow redirects, and fetch any uncached images and stylesheets."""
        started_at = time.perf_counter()
        for _ in range(_REDIRECTS_MAX):
            status, head, body = await self._request_with_retries(path, "text/html", form)
            if not (location := _LOCATION.search(head)):
                break
            path = self._resolve_url(path, location[1].decode())
            form = form if status == 307 else None
        self._latencies[kind].append(time.perf_counter() - started_at)
        self.path, self.page = path, gzip.decompress(body) if b"\r\ncontent-encoding: gzip" in head.lower() else body
        if status != 200:
            raise self._failure(f"returned status {status}")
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
        status, head, body = await self._request_with_retries(unescape(file.decode()), "*/*", None)
        self._latencies[kind].append(time.perf_counter() - started_at)
        self._store_file(kind, file, status, head, body)

    def _store_file(self, kind: str, file: bytes, status: int, head: bytes, body: bytes) -> None:
        head = head.lower()
        if status != 200 or not body or _CONTENT_TYPES[kind] not in head:
            raise BenchError(f"{file.decode()} is not a valid {kind}: {head[:400]!r}")
        if _CACHEABLE.search(head):
            self._cache.add(file)

    async def _request_with_retries(self, path: str, accept: str, form: bytes | None) -> tuple[int, bytes, bytes]:
        """Send a request. If the shop sheds a GET with 503 and Retry-After, wait that long and repeat it."""
        status, head, body = await self._request(path, accept, form)
        for _ in range(_RETRIES_MAX):
            if status != 503 or form is not None or not (retry_after := _RETRY_AFTER.search(head)):
                break
            self.retries += 1
            await asyncio.sleep(int(retry_after[1]))
            status, head, body = await self._request(path, accept, form)
        return status, head, body

    def _drop_expired_cookies(self) -> None:
        for name, expiry_s in self._cookie_expiries_s.items():
            if expiry_s <= time.monotonic():
                self._cookies.pop(name, None)

    def _encode_request(self, path: str, accept: str, form: bytes | None) -> bytes:
        self._drop_expired_cookies()
        line = f"{'GET' if form is None else 'POST'} {path}"
        site = "same-origin" if self.page else "none"
        request = f"{line} HTTP/1.1\r\n{self._headers}Accept: {accept}\r\nSec-Fetch-Site: {site}\r\n".encode()
        if self._cookies:
            request += b"Cookie: %b\r\n" % b"; ".join(map(b"=".join, self._cookies.items()))
        if form is not None:
            request += f"Origin: {self._origin}\r\nContent-Length: {len(form)}\r\n".encode()
            request += b"Content-Type: application/x-www-form-urlencoded\r\n"
        return b"%b\r\n%b" % (request, form or b"")

    async def _request(self, path: str, accept: str, form: bytes | None) -> tuple[int, bytes, bytes]:
        try:
            if self._connection.transport is None:
                await self._connection.open(self._port)
            status, head, body = await self._connection.send(self._encode_request(path, accept, form))
        except OSError as error:
            raise BenchError(f"{path}: {error}") from None
        for name, value, attributes in _COOKIE.findall(head):
            self._cookies[name] = value
            age = _MAX_AGE.search(attributes)
            self._cookie_expiries_s[name] = time.monotonic() + int(age[1]) if age else math.inf
        self._drop_expired_cookies()
        return status, head, body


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
