"""Sends the requests of customers and staff, and checks the responses.

A request without a response, or with status 429 or 503, is retried with the same Idempotency-Key. Any other response
must be a success or a problem that the caller allows. Everything else is an error of the services: it is counted, and
ends the visit.

A service may have several addresses, one for each process. Each attempt goes to a random one. So a repeated request
often reaches another process.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, Sequence
from contextlib import suppress
from random import Random
from typing import Any, Final, NamedTuple

import aiohttp
import msgspec

from demo.shoppers.tally import Tally
from services.contracts.catalogue.products import escaped
from services.shared.http.responses import PROBLEM_TYPE
from services.shared.problems import PROBLEMS

# Without the store, the services respond after 5 s. Only a stopped process takes longer.
ATTEMPT_TIMEOUT_S: Final = 12.0
_TIMEOUT: Final = aiohttp.ClientTimeout(ATTEMPT_TIMEOUT_S)
# The shortest and the longest pause before the next attempt, as people make one before they press the button again.
PAUSES_S: Final = (0.2, 1.5)
_BODY_CHARS: Final = 400  # the part of a response that an error message quotes


class Response(NamedTuple):
    status: int
    body: Any
    is_replayed: bool
    attempts: int


class Refused(Exception):
    """The response is a problem that the caller allows."""

    def __init__(self, code: str, body: Any) -> None:
        super().__init__(f"{body.get('detail', '')} [{code}]")
        self.code = code


class GaveUp(Exception):
    """There was no response in time. The request may have been carried out or not."""


class Broken(Exception):
    """The response is an error of the services. It was counted already."""


class StreamEvent(NamedTuple):
    """An event of an order's stream."""

    seq: int
    type: str
    data: Any


class ServiceClient:
    """A client of one service. Each simulated customer has its own."""

    def __init__(
        self,
        session: aiohttp.ClientSession,
        urls: Sequence[str],
        tally: Tally,
        chance: Random,
        patience_s: float,
        pauses_s: tuple[float, float] = PAUSES_S,
    ) -> None:
        self._session = session
        self._urls = [url.rstrip("/") for url in urls]
        self._tally = tally
        self._chance = chance
        self._patience_s = patience_s
        self._pauses_s = pauses_s

    async def send(
        self,
        method: str,
        template: str,
        *parts: object,
        token: str = "",
        body: Any = None,
        key: str = "",
        allowed: Sequence[str] = (),
        query: str = "",
        headers: dict[str, str] | None = None,
    ) -> Response:
        """Send a request until there is a response. `template` is the path with `{}` for each of `parts`. `allowed` are
        the codes of problems that may come. `body` is sent as JSON, unless it is bytes. Raises `Refused`,
        `GaveUp`, `Broken`."""
        endpoint = f"{method} {template}"
        path = template.format(*(escaped(str(part)) for part in parts)) + query
        headers = dict(headers or {})
        if token:
            headers["Authorization"] = f"Bearer {token}"
        if key:
            headers["Idempotency-Key"] = key
        deadline = time.monotonic() + self._patience_s
        attempts = 0
        content: dict[str, Any] = {"data" if isinstance(body, bytes) else "json": body}
        while True:
            attempts += 1
            began = time.monotonic()
            pause_s = self._chance.uniform(*self._pauses_s)
            url = self._chance.choice(self._urls)
            try:
                async with self._session.request(
                    method, url + path, headers=headers, allow_redirects=False, timeout=_TIMEOUT, **content
                ) as response:
                    raw = await response.read()
            except (aiohttp.ClientError, TimeoutError, OSError) as error:
                what = "no_response" if isinstance(error, TimeoutError) else "connection_lost"
                self._tally.record(endpoint, what, _since_ms(began))
            else:
                judged = self._judged(endpoint, path, response, raw, began, attempts, allowed)
                if judged is not None:
                    return judged
            if time.monotonic() + pause_s > deadline:
                raise GaveUp(f"{endpoint}: no response within {self._patience_s:g} s")
            await asyncio.sleep(pause_s)

    def _judged(
        self,
        endpoint: str,
        path: str,
        response: aiohttp.ClientResponse,
        raw: bytes,
        began: float,
        attempts: int,
        allowed: Sequence[str],
    ) -> Response | None:
        """Check a response and return it. None means that the request has to be sent again. Raises `Refused`,
        `Broken`."""
        status = response.status
        try:
            body = msgspec.json.decode(raw) if raw else None
        except msgspec.DecodeError:
            body = None
        if 200 <= status < 300:
            self._tally.record(endpoint, str(status), _since_ms(began))
            replayed = response.headers.get("Idempotent-Replayed") == "true"
            return Response(status, body, replayed, attempts)
        code = body.get("code") if isinstance(body, dict) else None
        kind = PROBLEMS.get(code) if isinstance(code, str) else None
        if kind is None or kind.status != status or response.content_type != PROBLEM_TYPE:
            self._tally.record(endpoint, f"unknown_{status}", _since_ms(began))
            self._fail(f"{endpoint} ({path}) returned {status} without a known problem: {_short(raw)}")
        assert isinstance(code, str)
        self._tally.record(endpoint, code, _since_ms(began))
        if status == 503 or status == 429:
            if "Retry-After" not in response.headers:
                self._fail(f"{endpoint} ({path}) returned {code} without Retry-After: {_short(raw)}")
            return None
        if code not in allowed:
            self._fail(f"{endpoint} ({path}) returned {code}, which is not expected here: {_short(raw)}")
        raise Refused(code, body)

    async def stream(self, template: str, *parts: object, token: str, after: int) -> AsyncGenerator[StreamEvent, None]:
        """Yield the events after number `after`, until the stream ends or the connection is lost. Raises `Broken`."""
        endpoint = f"GET {template}"
        url = self._chance.choice(self._urls) + template.format(*parts)
        headers = {"Authorization": f"Bearer {token}"}
        if after:
            headers["Last-Event-ID"] = str(after)
        timeout = aiohttp.ClientTimeout(total=None, connect=ATTEMPT_TIMEOUT_S)
        began = time.monotonic()
        try:
            async with self._session.get(url, headers=headers, timeout=timeout) as response:
                if response.status != 200:
                    with suppress(Refused):  # the session was just revoked. The next request gets a new token
                        self._judged(endpoint, template, response, await response.read(), began, 1, ("invalid_token",))
                    return
                self._tally.record(endpoint, "200", _since_ms(began))
                seq, type_ = 0, ""
                async for line in response.content:
                    name, _, value = line.rstrip(b"\n").partition(b": ")
                    if name == b"id":
                        seq = int(value)
                    elif name == b"event":
                        type_ = value.decode()
                    elif name == b"data":
                        after += 1
                        if seq != after:
                            self._fail(f"{url}: event {seq} came instead of {after}")
                        yield StreamEvent(seq, type_, msgspec.json.decode(value))
        except (aiohttp.ClientError, TimeoutError, OSError):
            self._tally.record(endpoint, "connection_lost", _since_ms(began))

    def _fail(self, story: str) -> None:
        self._tally.error(story)
        raise Broken(story)


def _since_ms(began: float) -> float:
    return (time.monotonic() - began) * 1000


def _short(raw: bytes) -> str:
    return raw[:_BODY_CHARS].decode(errors="replace")
