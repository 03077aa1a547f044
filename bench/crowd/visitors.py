"""Simulated visitors: what they click, how they react to a waiting page or an error, and when they give up."""

from __future__ import annotations

import asyncio
import gzip
import itertools
import math
import random
import re
import resource
import ssl
import time
from collections import Counter
from collections.abc import Awaitable, Mapping
from contextlib import aclosing, suppress
from functools import lru_cache
from urllib.parse import urlencode

import msgspec
from msgspec import Struct

from bench.common.results import BenchError
from bench.crowd import queue_script
from bench.crowd.accounts import Account
from bench.crowd.stream import StreamingConnection
from bench.sale.connections import Connection, Response, client_address
from bench.visit import steps
from bench.visit.browser import PARSED_PAGES_MAX, Browser, Request
from bench.visit.visitors import PASSWORD, Catalogue, customer_email, search_words
from services.pages.presentation.wording import LINE_PROBLEMS, REFUSALS

COMPLETED = "completed"
ABANDONED = "abandoned the payment"
GAVE_UP = "gave up"
SOLD_OUT = "sold out"
TURNED_AWAY = "turned away"
BROWSER_CONNECTIONS = 6  # per host over HTTP/1.1, in Chromium, Firefox and Safari
_AGGRESSIVE_RETRY_DELAY_S = 0.2
_RETRY_DELAY_S = 2.0  # time to read an error page and click its button
_RECONNECT_DELAYS_S = (0.5, 1, 2, 5)  # as in live.js
# Reserved for requests in flight, at the expense of idle connections. 25,000 people a minute open this many in 3 s.
_SPARE_DESCRIPTORS = 7500
_LIVE_STREAM_MARKER = b"stream-lost"  # live.js opens a stream if the page contains this class
_SHOWN_EVENT = re.compile(rb'data-shown-event="(\d+)"')
_SORTS = ("", "name", "price", "newest")
_NO_STOCK_TEXTS = ('class="badge">Sold out<', LINE_PROBLEMS["insufficient_stock"], REFUSALS["insufficient_stock"])
BROKEN_CONNECTION = Response(502)
# Only these tags affect what a form submits. Parsing the others would dominate the generator's CPU time.
_FORM_CONTROLS = re.compile(rb"<(?:/?form|input|select|/?textarea|option [^>]*selected)\b[^>]*>|<button\b[^>]*>[^<]*")
# Addresses are not reused across scenarios, so the shop's rate limits treat each visitor as a new client.
_source_addresses = map(client_address, itertools.count())
# asyncio never resumes a session, so every connection costs the proxy a full handshake. Its certificate is a throwaway.
_TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
_TLS.check_hostname = False
_TLS.verify_mode = ssl.CERT_NONE
# The system's default may be P-384, which costs four times as much. Browsers prefer X25519, which costs about the same
# as P-256, but early versions of Python 3.11 cannot select it.
_TLS.set_ecdh_curve("prime256v1")


class VisitorTiming(Struct, frozen=True):
    """A visitor's timing.

    - `typing_s`: time spent on the checkout form.
    - `patience_s`: the longest wait for the checkout or a sign-in, and again for the confirmation.
    - `reading_s`: how long the confirmation page stays open.
    - `retry_s`: the delay between an aggressive visitor's attempts to get in.
    - `reaction_s`: how long after the start of a limited release a person presses the button.
    """

    typing_s: float
    patience_s: float
    reading_s: float = 3.0  # only matters if the page has a live stream
    retry_s: float = _AGGRESSIVE_RETRY_DELAY_S
    reaction_s: float = 0.0


class Observations:
    """Measurements collected from a group of visitors.

    - `latencies_s`: excludes waiting pages and 429s. An abandoned request counts up to the time it was abandoned.
    - `responses`: counts waiting pages ("waiting"), 429s ("limited"), 5xx and resets ("error"), stream events
      ("streamed page", "stream failed"), images and stylesheets ("file", "file failed"), and the generator's own lack
      of descriptors ("no descriptor" for a failed request, "closed early" for an idle connection).
    - `checkout_latencies_s`: the duration of each request for the checkout page, whatever its outcome.
    - `lags_s`: how late the generator woke from each sleep.
    - `closes_at`: the time at which visitors who have not reached the checkout leave.
    - `queue_deadlines`: the timeouts of the buyers who are on their way to the checkout.
    - `opens_at`: the start of a limited release. `early_attempts` counts the attempts to buy that were answered sooner.
    - `may_units_return`: true until every unit of a limited release is paid for.
    """

    def __init__(self) -> None:
        self.visitors: list[Visitor] = []
        self.latencies_s: list[float] = []
        self.checkout_latencies_s: list[float] = []
        self.responses = Counter[str]()
        self.lags_s: list[float] = []
        self.closes_at = math.inf
        self.queue_deadlines = set[asyncio.Timeout]()
        self.opens_at = -math.inf
        self.early_attempts = 0
        self.may_units_return = False

    def count_attempt_if_early(self) -> None:
        self.early_attempts += time.monotonic() < self.opens_at

    def end_release(self, notice_s: float) -> None:
        """Record the sell-out, and make those who still wait in `notice_s` seconds leave."""
        self.may_units_return = False
        self.closes_at = min(self.closes_at, time.monotonic() + notice_s)
        for deadline in self.queue_deadlines:
            if not deadline.expired():
                deadline.reschedule(asyncio.get_running_loop().time() + notice_s)

    def close(self) -> None:
        """Close the connections that the visitors have left open."""
        for visitor in self.visitors:
            visitor.close()

    async def sleep_until(self, due_at: float) -> None:
        if (remaining_s := due_at - time.monotonic()) > 0:  # always sleeping would allow only one arrival per iteration
            await asyncio.sleep(remaining_s)
        self.lags_s.append(time.monotonic() - due_at)


class VisitEnded(Exception):
    """Ends a visit early. The message is the outcome."""


class Visitor(Browser):
    """A visitor with an empty browser cache. An aggressive visitor ("hammerer") ignores `Retry-After`.

    A visitor with an `account` is already signed in. A bot runs no scripts and loads no files.

    Images and stylesheets load over up to `connections` connections. As in a browser, these outlast the visit, until
    the proxy's idle timeout or `close`.

    After `buy`, `sign_in` or `crawl`, `outcome` is `COMPLETED`, `GAVE_UP`, `SOLD_OUT`, `TURNED_AWAY` by a closed
    queue, `ABANDONED` if a buyer who `will_abandon` placed an order, or a description of an unexpected page.

    `has_ended` and `ended_at` are set as soon as the outcome is known. `order_id` is 0 unless a
    confirmation was shown. `left_queue_at` is when a buyer reached the checkout or left, and `ordered_at` is when they
    submitted the order.
    """

    _connection: StreamingConnection

    def __init__(
        self,
        port: int,
        timing: VisitorTiming,
        observations: Observations,
        *,
        is_aggressive: bool = False,
        is_bot: bool = False,
        will_abandon: bool = False,
        account: Account | None = None,
        has_tls: bool = False,
        via_cart: bool = False,
        connections: int = BROWSER_CONNECTIONS,
    ) -> None:
        source = next(_source_addresses)
        tls = _TLS if has_tls else None
        super().__init__(StreamingConnection(port, source, tls), account.new_cookies() if account else None)
        self._connections = [self._connection, *(Connection(port, source, tls) for _ in range(connections - 1))]
        self._via_cart = via_cart
        self._account = account
        self._turned_away_at = 0.0
        self.is_aggressive = is_aggressive
        self.is_bot = is_bot
        self.will_abandon = will_abandon
        self.has_waited = False
        self.has_submitted = False
        self.outcome = ""
        self.order_id = 0
        self.started_at = self.left_queue_at = self.ordered_at = self.ended_at = time.monotonic()
        self.has_ended = asyncio.Event()
        self._timing = timing
        self._observations = observations
        self._email = account.session.email if account else f"buyer-{source}@example.com"
        self._number = len(observations.visitors)
        observations.visitors.append(self)

    def close(self) -> None:
        for connection in self._connections:
            connection.close()

    async def prepare(self, other_path: str, product_path: str) -> None:
        """Prepare for a sale as a bot would: add another product to the cart, then open the target product's page."""
        async with asyncio.timeout(self._timing.patience_s):
            await steps.add_to_cart(self, other_path)
            await self.open("product", product_path)

    async def buy(self, product_path: str) -> None:
        self.started_at = time.monotonic()
        await self._attempt(self._buy(product_path))

    async def sign_in(self) -> None:
        signing_in = steps.sign_in(self, customer_email(self._number), PASSWORD)
        await self._attempt(asyncio.wait_for(signing_in, self._wait_timeout_s()))

    async def crawl(self, catalogue: Catalogue) -> None:
        """Request one uncached product list, without retrying."""
        rng = random.Random(self._number)
        words = search_words(rng.choice(catalogue.products), is_narrow=False) if self._number % 2 else ""
        query = {"q": words, "sort": rng.choice(_SORTS), "currency": "EUR", "max_price": 50 + self._number}
        await self._attempt(asyncio.wait_for(self._crawl(f"/?{urlencode(query)}"), self._wait_timeout_s()))

    async def open(self, kind: str, path: str, form: bytes | None = None) -> None:
        """Get a page or post a form, and follow redirects. Retry each request until the shop serves it."""
        is_early = time.monotonic() < self._observations.opens_at
        _, response = await self._follow_redirects(Request(path, form))
        await self._load_files()
        if kind != "sign in" and _is_sold_out(self.page):  # signing in leads to a list of other products
            raise VisitEnded(SOLD_OUT)
        if response.status != 200 and not (is_early and response.status == 409):
            raise self._failure(f"returned status {response.status}")

    async def _send_until_served(self, request: Request) -> tuple[Request, Response]:
        while True:  # bounded by the caller's timeout
            response, is_served = await self._load(request)
            if is_served:
                return request, response
            await self._load_files()
            place = queue_script.read_place(self.page) if response.is_waiting_page else None
            if place is not None and place.state == "sold-out":
                raise VisitEnded(SOLD_OUT)
            if place is not None and not self.is_bot:
                await self._wait_in_queue(place)
                if place.number:  # otherwise the queue has reopened, and the visitor repeats their click
                    request = Request(place.url)
            else:
                await self._sleep(self._retry_delay_s(response, _RETRY_DELAY_S))

    def _retry_delay_s(self, response: Response, default_s: float) -> float:
        if self.is_aggressive:
            return self._timing.retry_s
        return default_s if (delay_s := response.retry_after_s) is None else delay_s

    async def _load_files(self) -> None:
        """Load the page's uncached images and stylesheets in parallel. The visit continues even if some fail."""
        if self.is_bot:
            return
        files = dict.fromkeys(self._uncached_files())
        pending = iter(files)

        async def load_pending(connection: Connection) -> None:
            for kind, file in pending:
                await self._load_file(connection, kind, file)

        if files:
            await asyncio.gather(*map(load_pending, self._connections[: len(files)]))
            for connection in self._connections[1:]:
                self._close_if_short_of_descriptors(connection)

    async def _load_file(self, connection: Connection, kind: str, file: bytes) -> None:
        try:
            self._store_file(kind, file, await connection.send(self._encode(self._file_request(file))))
        except (OSError, BenchError) as error:
            self._count_missing_descriptor(error)
            self._observations.responses["file failed"] += 1
        else:
            self._observations.responses["file"] += 1

    def _count_missing_descriptor(self, error: Exception) -> None:
        if "too many open files" in str(error).lower():
            self._observations.responses["no descriptor"] += 1

    def _close_if_short_of_descriptors(self, connection: Connection) -> None:
        if (transport := connection.transport) and not transport.is_closing():
            # Linux assigns the lowest free descriptor, so a high one means that few are left.
            limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
            socket = transport.get_extra_info("socket")  # None if the visitor gave up while connecting
            if socket is not None and socket.fileno() > max(limit - _SPARE_DESCRIPTORS, limit // 2):
                self._observations.responses["closed early"] += 1
                connection.close()

    async def _wait_in_queue(self, place: queue_script.Place) -> None:
        """Poll as the page's script does, until it returns to the shop. The visitor leaves if it says "sold out"."""
        self.page = b"-"  # saves memory, and later requests still count as same-origin
        shown_at = time.monotonic()
        self._turned_away_at = 0.0 if place.number else shown_at
        due_at = shown_at + place.delay
        for path in queue_script.RELOAD_PATHS if self.is_aggressive else ():
            await self._sleep(_AGGRESSIVE_RETRY_DELAY_S)
            await self._fetch_queue_file(path)
        while place.number or due_at < self._observations.closes_at:
            await self._sleep(max(0, due_at - time.monotonic()))
            delay_s = queue_script.ERROR_RETRY_S
            if body := await self._fetch_queue_file(queue_script.STATUS_PATH):
                status = msgspec.json.decode(body, type=queue_script.Status)
                if status.stock.get(place.sku) == 0:
                    raise VisitEnded(SOLD_OUT)
                if status.should_continue(place, time.monotonic() - shown_at):
                    self._turned_away_at = 0.0
                    return
                delay_s = status.next_poll_s(place)
            due_at = time.monotonic() + delay_s
        raise VisitEnded(TURNED_AWAY)

    async def _fetch_queue_file(self, path: str) -> bytes:
        """Return the file, or an empty string after an error."""
        response = await self._send(Request(path, accept="*/*"))
        self._observations.responses["queue file" if response.status == 200 else "error"] += 1
        return response.body if response.status == 200 else b""

    async def press(self, kind: str, button: str, values: Mapping[str, str] = {}, page: bytes = b"") -> None:
        await super().press(kind, button, values, _form_controls(page or self.page))

    async def _attempt(self, steps: Awaitable[None]) -> None:
        try:
            await steps
            self._end(COMPLETED)
        except TimeoutError:
            self._end(GAVE_UP)
        except (VisitEnded, BenchError) as error:
            self._end(str(error))
        for connection in self._connections:
            if not connection.is_idle:  # closing the tab aborts its requests
                connection.close()
        self._close_if_short_of_descriptors(self._connection)
        self.page = b""

    def _end(self, outcome: str) -> None:
        if not self.outcome:
            self.outcome, self.ended_at = outcome, time.monotonic()
            if self._turned_away_at:  # what they learned then has remained true
                self.outcome = TURNED_AWAY
                self.ended_at = self._turned_away_at
            self.has_ended.set()

    def _wait_timeout_s(self) -> float:
        return min(self._timing.patience_s, self._observations.closes_at - time.monotonic())

    async def _buy(self, product_path: str) -> None:
        async with asyncio.timeout(self._wait_timeout_s()) as deadline:
            self._observations.queue_deadlines.add(deadline)
            try:
                await self._reach_checkout(product_path)
            finally:
                self._observations.queue_deadlines.remove(deadline)
                self.left_queue_at = time.monotonic()
        await self._sleep(self._timing.typing_s)
        self.has_submitted = True
        self.ordered_at = time.monotonic()
        async with asyncio.timeout(self._timing.patience_s) as deadline:
            await self._submit_order()
            self._check_confirmation(deadline)
            while not (self.order_id or _LIVE_STREAM_MARKER in self.page):
                await self._wait_to_reload()
                await self.open("order", self.path)
                self._check_confirmation(deadline)
            if _LIVE_STREAM_MARKER in self.page:
                await self._follow_order(deadline)

    async def _reach_checkout(self, product_path: str) -> None:
        if self.path.partition("?")[0] != product_path:
            await self.open("product", product_path)
        await self._press_buy()

    async def _press_buy(self) -> None:
        await self.press("cart", "Add to cart" if self._via_cart else "Buy now")
        if b">Go to checkout<" in self.page:  # also after "Buy now", if a bot's cart contains another product
            await self.press("checkout", "Go to checkout")
        self._observations.count_attempt_if_early()

    async def _submit_order(self) -> None:
        await steps.submit_order(self, self._email)

    async def _wait_to_reload(self) -> None:
        await self._sleep(_AGGRESSIVE_RETRY_DELAY_S if self.is_aggressive else steps.RELOAD_INTERVAL_S)

    def _check_confirmation(self, deadline: asyncio.Timeout) -> None:
        """Record the first confirmation, and schedule the visitor to leave `reading_s` later."""
        if steps.is_paid(self) and not self.order_id:
            self.order_id = int(self.path.removeprefix("/orders/").partition("?")[0])
            self._end(COMPLETED)
            deadline.reschedule(asyncio.get_running_loop().time() + self._timing.reading_s)

    async def _follow_order(self, deadline: asyncio.Timeout) -> None:
        """Read the page's stream and reconnect, as live.js does, until the visitor leaves."""
        path = self.path
        if match := _SHOWN_EVENT.search(self.page):
            path += f"{'&' if '?' in path else '?'}shown_event={match[1].decode()}"
        for delay_s in itertools.chain(_RECONNECT_DELAYS_S, itertools.repeat(_RECONNECT_DELAYS_S[-1])):
            request = self._encode(Request(path, accept="text/event-stream"))
            path = self.path
            with suppress(OSError, EOFError):
                async with aclosing(self._connection.events(request)) as events:
                    async for event in events:
                        self.page = event
                        self._observations.responses["streamed page"] += 1
                        self._check_confirmation(deadline)
            self._observations.responses["stream failed"] += 1
            await self._sleep(delay_s)

    async def _crawl(self, path: str) -> None:
        response, _ = await self._load(Request(path))
        if _is_unavailable(response.status):
            raise VisitEnded(GAVE_UP)
        if response.status != 200:
            raise self._failure(f"returned status {response.status}")

    async def _sleep(self, seconds: float) -> None:
        if seconds:
            self._close_if_short_of_descriptors(self._connection)
        await self._observations.sleep_until(time.monotonic() + seconds)

    async def _send(self, request: Request) -> Response:
        """Retry once if the proxy closes a reused connection, as browsers do. A broken connection counts as a 502."""
        started_at = time.monotonic()
        try:
            if self._connection.transport is not None:
                try:
                    return await super()._send(request)
                except BenchError:
                    if self._connection.transport is not None:
                        raise
            return await super()._send(request)
        except BenchError as error:
            self._count_missing_descriptor(error)
            self._connection.close()
            return BROKEN_CONNECTION
        finally:
            if request.form is None and request.path.startswith("/checkout"):
                self._observations.checkout_latencies_s.append(time.monotonic() - started_at)

    async def _load(self, request: Request) -> tuple[Response, bool]:
        """Send one request and update the page. Return the response, and whether the shop served the request."""
        observations = self._observations
        started_at = time.monotonic()
        kind = ""
        try:
            response = await self._send(request)
            body = response.body
            if (is_waiting := response.is_waiting_page) or _is_unavailable(response.status):
                kind = "waiting" if is_waiting else "limited" if response.status == 429 else "error"
                observations.responses[kind] += 1
                self.has_waited |= is_waiting
            elif response.is_compressed:
                body = _decompress(body)
            self.path, self.page = request.path, body or self.page
            return response, not kind
        finally:
            if kind not in ("waiting", "limited"):
                observations.latencies_s.append(time.monotonic() - started_at)


@lru_cache(PARSED_PAGES_MAX)
def _decompress(body: bytes) -> bytes:
    return gzip.decompress(body)


@lru_cache(PARSED_PAGES_MAX)
def _form_controls(page: bytes) -> bytes:
    return b"".join(_FORM_CONTROLS.findall(page))


@lru_cache(PARSED_PAGES_MAX)
def _is_sold_out(page: bytes) -> bool:
    return any(text.encode() in page for text in _NO_STOCK_TEXTS)


def _is_unavailable(status: int) -> bool:
    return status >= 500 or status == 429
