"""The people of a crowd: what they click, how they react to a waiting page or an error, and when they give up."""

from __future__ import annotations

import asyncio
import gzip
import itertools
import random
import re
import time
from collections import Counter, defaultdict
from collections.abc import Awaitable, Mapping
from contextlib import closing
from urllib.parse import urlencode

from msgspec import Struct

from bench.common.results import BenchError
from bench.sale.connections import Connection, client_address
from bench.visit.browser import Browser
from bench.visit.visitors import PASSWORD, Catalogue, email_of, search_words
from services.pages.wording import LINE_PROBLEMS, REFUSALS

COMPLETED, GAVE_UP, SOLD_OUT = "completed", "gave up", "sold out"
_HAMMER_S = 0.2
_RETRY_S = 2.0  # a person reads an error page, and then presses its button
_RELOAD_S = 1.0  # of an order's page while the payment is pending. With JavaScript, it would update itself
_REDIRECTS_MAX = 5  # a form needs one
_ADDRESS = {"name": "Anna Weber", "line1": "Lindenstraße 1", "postal_code": "10115", "city": "Berlin"}
_SORTS = ("", "name", "price", "newest")
_RETRY_AFTER = re.compile(rb"\r\nretry-after: *(\d+)", re.IGNORECASE)
_WAITING = re.compile(rb"\r\nshop-queue: *waiting", re.IGNORECASE)
_LOCATION = re.compile(rb"\r\nlocation: *([^\r]+)", re.IGNORECASE)
_NO_STOCK_TEXTS = ('class="badge">Sold out<', LINE_PROBLEMS["insufficient_stock"], REFUSALS["insufficient_stock"])
_NO_STOCK = re.compile("|".join(map(re.escape, _NO_STOCK_TEXTS)).encode())
# Only these tags decide what a form sends. Parsing the others would be most of the generator's work.
_CONTROLS = re.compile(rb"<(?:/?form|input|select|/?textarea|option [^>]*selected)\b[^>]*>|<button\b[^>]*>[^<]*")
# Each visitor is a new client for the shop's limits, also in a later scenario.
_sources = map(client_address, itertools.count())


class Habits(Struct, frozen=True):
    """A buyer types for `typing_s` at the checkout. A visitor waits up to `patience_s` for the checkout or a sign-in,
    and a buyer as long again for the confirmation."""

    typing_s: float
    patience_s: float


class Observations:
    """What a group of visitors has seen.

    - `latencies_s`: of each request that got neither a waiting page nor 429. An abandoned one counts until then.
    - `responses`: the number of waiting pages ("waiting"), of 429s ("limited"), and of 5xx or resets ("error").
    - `lags_s`: how late the generator was after each pause."""

    def __init__(self) -> None:
        self.visitors: list[Visitor] = []
        self.latencies_s: list[float] = []
        self.responses = Counter[str]()
        self.lags_s: list[float] = []

    async def pause_until(self, due_s: float) -> None:
        await asyncio.sleep(due_s - time.monotonic())
        self.lags_s.append(time.monotonic() - due_s)


class _Left(Exception):
    """The visitor leaves. The message is the outcome."""


class Visitor(Browser):
    """One person, whose browser loads no images. A hammerer ignores `Retry-After`.

    After `buy`, `sign_in` or `crawl`, `outcome` is `COMPLETED`, `GAVE_UP`, `SOLD_OUT`, or the description of an
    unexpected page, and `ended_s` is the time of leaving. `order_id` is 0 unless a confirmation was shown."""

    def __init__(self, port: int, habits: Habits, seen: Observations, *, is_hammerer: bool = False) -> None:
        source = next(_sources)
        super().__init__(Connection(source), port, source, {}, defaultdict(list))
        self.is_hammerer, self.has_waited, self.outcome, self.order_id = is_hammerer, False, "", 0
        self.begun_s = self.ended_s = time.monotonic()
        self._habits, self._seen, self._mailbox = habits, seen, f"buyer-{source}@example.com"
        self._number = len(seen.visitors)
        seen.visitors.append(self)

    async def buy(self, product_path: str) -> None:
        await self._attempt(self._buy(product_path))

    async def sign_in(self) -> None:
        await self._attempt(asyncio.wait_for(self._sign_in(), self._habits.patience_s))

    async def crawl(self, catalogue: Catalogue) -> None:
        """Request one list that is in no cache, and never retry."""
        chance = random.Random(self._number)
        words = search_words(chance.choice(catalogue.products), is_narrow=False) if self._number % 2 else ""
        query = {"q": words, "sort": chance.choice(_SORTS), "currency": "EUR", "max_price": 50 + self._number}
        await self._attempt(asyncio.wait_for(self._crawl(f"/?{urlencode(query)}"), self._habits.patience_s))

    async def open(self, kind: str, path: str, form: bytes | None = None) -> None:
        """Get a page or post a form, and follow redirects. Repeat each request until the shop serves it."""
        for _ in range(_REDIRECTS_MAX):
            status, head = await self._load(path, form)
            while _is_refusal(status):  # the visitor's patience ends this
                after = _RETRY_AFTER.search(head)
                await self._pause(_HAMMER_S if self.is_hammerer else int(after[1]) if after else _RETRY_S)
                status, head = await self._load(path, form)
            if not (location := _LOCATION.search(head)):
                break
            path, form = self._resolved(path, location[1].decode()), form if status == 307 else None
        if kind != "sign in" and _NO_STOCK.search(self.page):  # a sign-in leads to a list of other products
            raise _Left(SOLD_OUT)
        if status != 200:
            raise self._failure(f"got the status {status}")

    async def press(self, kind: str, button: str, typed: Mapping[str, str] = {}, page: bytes = b"") -> None:
        await super().press(kind, button, typed, b"".join(_CONTROLS.findall(page or self.page)))

    async def _attempt(self, steps: Awaitable[None]) -> None:
        with closing(self._connection):  # whoever gives up closes the tab
            try:
                await steps
                self.outcome = COMPLETED
            except TimeoutError:
                self.outcome = GAVE_UP
            except (_Left, BenchError) as error:
                self.outcome = str(error)
        self.page, self.ended_s = b"", time.monotonic()

    async def _buy(self, product_path: str) -> None:
        async with asyncio.timeout(self._habits.patience_s):
            await self.open("product", product_path)
            await self.press("cart", "Add to cart")
            await self.press("checkout", "Go to checkout")
        await self._pause(self._habits.typing_s)
        async with asyncio.timeout(self._habits.patience_s):
            await self.press("order", "Order and pay", {**_ADDRESS, "email": self._mailbox})
            while b"<dt>Paid</dt>" not in self.page:
                self.expect(b'role="alert"', is_shown=False)
                await self._pause(_HAMMER_S if self.is_hammerer else _RELOAD_S)
                await self.open("order", self.path)
        self.order_id = int(self.path.removeprefix("/orders/").partition("?")[0])

    async def _sign_in(self) -> None:
        await self.open("sign in", "/sign-in")
        await self.press("sign in", "Sign in", {"email": email_of(self._number), "password": PASSWORD})
        self.expect(b'href="/account"')

    async def _crawl(self, path: str) -> None:
        status, _ = await self._load(path, None)
        if _is_refusal(status):
            raise _Left(GAVE_UP)
        if status != 200:
            raise self._failure(f"got the status {status}")

    async def _pause(self, seconds: float) -> None:
        await self._seen.pause_until(time.monotonic() + seconds)

    async def _load(self, path: str, form: bytes | None) -> tuple[int, bytes]:
        """Send one request, show its response, and return the status and the head. A broken connection is a 502."""
        seen, begun_s, kind = self._seen, time.monotonic(), ""
        try:
            try:
                status, head, body = await self._request(path, "text/html", form)
            except BenchError:
                self._connection.close()
                status, head, body = 502, b"", b""
            if _is_refusal(status):
                kind = "waiting" if _WAITING.search(head) else "limited" if status == 429 else "error"
                seen.responses[kind] += 1
                self.has_waited |= kind == "waiting"
            elif b"\r\ncontent-encoding: gzip" in head.lower():
                body = gzip.decompress(body)
            self.path, self.page = path, body or self.page
            return status, head
        finally:
            if kind not in ("waiting", "limited"):
                seen.latencies_s.append(time.monotonic() - begun_s)


def _is_refusal(status: int) -> bool:
    return status >= 500 or status == 429
