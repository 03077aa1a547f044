"""An HTTP client for simulated users, which retries requests and validates responses.

Requests that get no response, a 429 or a 503 are retried with the same Idempotency-Key. Any other response must be a
success or a problem that the caller expects. Anything else is recorded as a service error and ends the visit.

If a service has several URLs, each attempt picks one at random, so retries often reach a different process.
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
from services.contracts.catalogue.products import quote_segment
from services.shared.http.responses import PROBLEM_TYPE
from services.shared.problems import PROBLEMS

# The services respond within 5 s even if the store is down. Only a suspended process takes longer.
ATTEMPT_TIMEOUT_S: Final = 12.0
_CLIENT_TIMEOUT: Final = aiohttp.ClientTimeout(ATTEMPT_TIMEOUT_S)
# The range of delays between attempts, roughly how long a person waits before clicking again.
RETRY_DELAY_S: Final = (0.2, 1.5)
_EXCERPT_BYTES: Final = 400  # how much of a response body to quote in error messages


class Response(NamedTuple):
    status: int
    body: Any
    is_replayed: bool
    attempts: int


class Refused(Exception):
    """The service returned a problem that the caller expects."""

    def __init__(self, code: str, body: Any) -> None:
        super().__init__(f"{body.get('detail', '')} [{code}]")
        self.code = code


class RetryTimeout(Exception):
    """Retries timed out. The request may or may not have been executed."""


class UnexpectedResponse(Exception):
    """A service returned an incorrect response. `ServiceClient` records it in the tally before raising."""


class StreamEvent(NamedTuple):
    seq: int
    type: str
    data: Any


class ServiceClient:
    def __init__(
        self,
        session: aiohttp.ClientSession,
        urls: Sequence[str],
        tally: Tally,
        rng: Random,
        retry_timeout_s: float,
        retry_delay_s: tuple[float, float] = RETRY_DELAY_S,
    ) -> None:
        self._session = session
        self._urls = [url.rstrip("/") for url in urls]
        self._tally = tally
        self._rng = rng
        self._retry_timeout_s = retry_timeout_s
        self._retry_delay_s = retry_delay_s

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
        """Send a request, retrying until it gets a definite response.

        `template` is the path, with a `{}` for each of `parts`. `allowed` lists the expected problem codes. `body` is
        sent as JSON unless it is bytes. Raises `Refused`, `RetryTimeout` or `UnexpectedResponse`.
        """
        endpoint = f"{method} {template}"
        path = template.format(*(quote_segment(str(part)) for part in parts)) + query
        headers = dict(headers or {})
        if token:
            headers["Authorization"] = f"Bearer {token}"
        if key:
            headers["Idempotency-Key"] = key
        deadline = time.monotonic() + self._retry_timeout_s
        attempts = 0
        content: dict[str, Any] = {"data" if isinstance(body, bytes) else "json": body}
        while True:
            attempts += 1
            started_at = time.monotonic()
            delay_s = self._rng.uniform(*self._retry_delay_s)
            url = self._rng.choice(self._urls)
            try:
                async with self._session.request(
                    method, url + path, headers=headers, allow_redirects=False, timeout=_CLIENT_TIMEOUT, **content
                ) as response:
                    raw = await response.read()
            except (aiohttp.ClientError, TimeoutError, OSError) as error:
                outcome = "no_response" if isinstance(error, TimeoutError) else "connection_lost"
                self._tally.record(endpoint, outcome, _elapsed_ms(started_at))
            else:
                result = self._check_response(endpoint, path, response, raw, started_at, attempts, allowed)
                if result is not None:
                    return result
            if time.monotonic() + delay_s > deadline:
                raise RetryTimeout(f"{endpoint}: no response within {self._retry_timeout_s:g} s")
            await asyncio.sleep(delay_s)

    def _check_response(
        self,
        endpoint: str,
        path: str,
        response: aiohttp.ClientResponse,
        raw: bytes,
        started_at: float,
        attempts: int,
        allowed: Sequence[str],
    ) -> Response | None:
        """Return the parsed response, or None to retry. Raises `Refused` or `UnexpectedResponse`."""
        status = response.status
        try:
            body = msgspec.json.decode(raw) if raw else None
        except msgspec.DecodeError:
            body = None
        if 200 <= status < 300:
            self._tally.record(endpoint, str(status), _elapsed_ms(started_at))
            replayed = response.headers.get("Idempotent-Replayed") == "true"
            return Response(status, body, replayed, attempts)
        code = body.get("code") if isinstance(body, dict) else None
        kind = PROBLEMS.get(code) if isinstance(code, str) else None
        if kind is None or kind.status != status or response.content_type != PROBLEM_TYPE:
            self._tally.record(endpoint, f"unknown_{status}", _elapsed_ms(started_at))
            self._fail(f"{endpoint} ({path}) returned {status} with an unrecognised error body: {_excerpt(raw)}")
        assert isinstance(code, str)
        self._tally.record(endpoint, code, _elapsed_ms(started_at))
        if status == 503 or status == 429:
            if "Retry-After" not in response.headers:
                self._fail(f"{endpoint} ({path}) returned {code} without Retry-After: {_excerpt(raw)}")
            return None
        if code not in allowed:
            self._fail(f"{endpoint} ({path}) returned unexpected error {code}: {_excerpt(raw)}")
        raise Refused(code, body)

    async def stream(self, template: str, *parts: object, token: str, after: int) -> AsyncGenerator[StreamEvent, None]:
        """Yield events after sequence number `after` until the stream closes. Raises `UnexpectedResponse`."""
        endpoint = f"GET {template}"
        url = self._rng.choice(self._urls) + template.format(*parts)
        headers = {"Authorization": f"Bearer {token}"}
        if after:
            headers["Last-Event-ID"] = str(after)
        timeout = aiohttp.ClientTimeout(total=None, connect=ATTEMPT_TIMEOUT_S)
        started_at = time.monotonic()
        try:
            async with self._session.get(url, headers=headers, timeout=timeout) as response:
                if response.status != 200:
                    with suppress(Refused):  # the session was just revoked; the next request renews the token
                        self._check_response(
                            endpoint, template, response, await response.read(), started_at, 1, ("invalid_token",)
                        )
                    return
                self._tally.record(endpoint, "200", _elapsed_ms(started_at))
                seq = 0
                type_ = ""
                async for line in response.content:
                    name, _, value = line.rstrip(b"\n").partition(b": ")
                    if name == b"id":
                        seq = int(value)
                    elif name == b"event":
                        type_ = value.decode()
                    elif name == b"data":
                        after += 1
                        if seq != after:
                            self._fail(f"{url}: received event {seq}, expected {after}")
                        yield StreamEvent(seq, type_, msgspec.json.decode(value))
        except (aiohttp.ClientError, TimeoutError, OSError):
            self._tally.record(endpoint, "connection_lost", _elapsed_ms(started_at))

    def _fail(self, message: str) -> None:
        self._tally.error(message)
        raise UnexpectedResponse(message)


def _elapsed_ms(started_at: float) -> float:
    return (time.monotonic() - started_at) * 1000


def _excerpt(raw: bytes) -> str:
    return raw[:_EXCERPT_BYTES].decode(errors="replace")
