"""Calls the user service and the order service for a visitor.

The pages have no rights of their own there. Each call has the visitor's token, so the service decides what is allowed.
No redirect is followed. Otherwise one service could make the pages send requests to the other, or to any address.

Either service may be unavailable, or hang. Then only the pages that need it fail. A page that can do without a response
asks with `Visit.optional`. And only `_VISITS_MAX` visits wait for one service, so the process keeps room for the
others.
"""

from __future__ import annotations

import re
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator, Mapping
from contextlib import aclosing, contextmanager
from typing import Any, Final, Literal, TypeVar

import aiohttp
import msgspec
import structlog
from msgspec import Struct

from services.shared.api.paging import Page
from services.shared.http.in_flight import IN_FLIGHT_MAX
from services.shared.problems import FieldError, Problem, ProblemBody
from services.shared.serving.app import OUTAGE_GRACE_S

T = TypeVar("T")
ServiceName = Literal["users", "orders"]
Parameters = Mapping[str, str | int | None]

_TIMEOUT: Final = aiohttp.ClientTimeout(total=15.0)  # a service waits 5 s for the store, and may do that twice
_LARGE_TIMEOUT: Final = aiohttp.ClientTimeout(total=55.0)  # proxies usually wait for 60 s
_STREAM_TIMEOUT: Final = aiohttp.ClientTimeout(connect=5.0, sock_read=45.0)  # a stream has a heartbeat every 15 s
# A search may return few items, though more follow. Then a list asks again, at most this often for one page.
_ROUNDS_MAX: Final = 4
_VISITS_MAX: Final = IN_FLIGHT_MAX * 2 // 5  # if both services hang, a fifth is left for responses that need neither
# With these codes, a service says that it can do nothing at the moment, and that nothing has changed.
_UNAVAILABLE_CODES: Final = frozenset({"store_unavailable", "overloaded", "shutting_down"})

log = structlog.get_logger("services.pages")


class Refusal(Exception):
    """A service or a page has refused a request. `code` is one of `services/shared/problems.py`, or of `wording.py`. If
    `is_transient` is true, the same request may succeed later. An extension gives the `text` for its own codes."""

    text = ""

    def __init__(
        self,
        code: str,
        status: int = 422,
        detail: str = "",
        errors: tuple[FieldError, ...] = (),
        *,
        is_transient: bool = False,
    ) -> None:
        super().__init__(f"{detail} [{code}]")
        self.code = code
        self.status = status
        self.detail = detail
        self.errors = errors
        self.is_transient = is_transient


def pointer_to(name: str) -> str:
    """Return the JSON pointer to a field of a form. Its name may have a SKU, and so a slash."""
    return "/" + name.replace("~", "~0").replace("/", "~1")


def wrong_field(name: str, code: str) -> Refusal:
    """Return the refusal of one field of a form."""
    return Refusal("invalid_body", errors=(FieldError(pointer_to(name), code, ""),))


class Reply(Struct, frozen=True):
    """A service's response with a status below 400."""

    status: int
    headers: Mapping[str, str]
    body: bytes

    def decoded(self, kind: type[T]) -> T:
        return msgspec.json.decode(self.body, type=kind)


class Backend:
    """One service, for all visitors. Make one per process, and set `session` before the first call."""

    session: aiohttp.ClientSession

    def __init__(self, name: ServiceName, url: str) -> None:
        self.name: ServiceName = name
        self.url = url
        self._calls: dict[object, int] = {}  # under way, by visit

    def unavailable(self) -> Refusal:
        """Return the refusal that says that this service is unavailable."""
        return Refusal(f"{self.name}_unavailable", 503, is_transient=True)

    async def check_readiness(self) -> Problem | None:
        """Return why the service is not ready, or None. Its own check already tolerates an election."""
        url, timeout = f"{self.url}/readyz?exclude=writes", aiohttp.ClientTimeout(total=OUTAGE_GRACE_S)
        try:
            async with self.session.head(url, timeout=timeout, raise_for_status=True, middlewares=()):  # no trace
                return None
        except (aiohttp.ClientError, TimeoutError) as error:
            return Problem("store_unavailable", f"{self.name} is not ready: {str(error) or 'it does not respond'}")

    @contextmanager
    def calling(self, visit: object) -> Iterator[None]:
        """Count a call of a visit. Raises `Refusal` if too many other visits wait for the service."""
        if visit not in self._calls and len(self._calls) >= _VISITS_MAX:
            raise self.unavailable()
        self._calls[visit] = self._calls.get(visit, 0) + 1
        try:
            yield
        finally:
            if others := self._calls.pop(visit) - 1:
                self._calls[visit] = others


class Service:
    """One service, for one visitor. `headers` returns those for a call to a path. All methods raise `Refusal`."""

    def __init__(self, backend: Backend, headers: Callable[[str], Mapping[str, str]]) -> None:
        self.name = backend.name
        self._backend = backend
        self._headers = headers

    async def get(self, path: str, kind: type[T], **parameters: str | int | None) -> T:
        """Return the body of the response. Parameters that are empty or None are not sent."""
        return (await self.send("GET", path, parameters=parameters)).decoded(kind)

    async def find(self, path: str, kind: type[T], **parameters: str) -> T | None:
        """Return the body of the response, or None if there is no such thing."""
        try:
            return await self.get(path, kind, **parameters)
        except Refusal as refusal:
            if refusal.code != "not_found":
                raise
            return None

    async def page(self, path: str, kind: type[Page[T]], limit: int, **parameters: str | int | None) -> Page[T]:
        """Return a page of a list. It is full if a few requests can find enough items."""
        items: list[T] = []
        for _ in range(_ROUNDS_MAX):
            page = await self.get(path, kind, limit=limit - len(items), **parameters)
            items += page.data
            if len(items) >= limit or not page.has_more:
                break
            parameters["starting_after"] = page.next_cursor
        return page.with_items(items)

    async def send(
        self,
        method: str,
        path: str,
        body: Any = None,
        *,
        parameters: Parameters | None = None,
        headers: Mapping[str, str] | None = None,
        is_large: bool = False,
    ) -> Reply:
        """Send a request. A `body` of bytes is sent as it is, and any other as JSON. With `is_large`, the service
        gets more time, for a file of the whole catalogue."""
        all_headers = {**self._headers(path), **(headers or {})}
        if body is not None and not isinstance(body, bytes):
            body, all_headers["Content-Type"] = msgspec.json.encode(body), "application/json"
        given = {name: value for name, value in (parameters or {}).items() if value is not None and value != ""}
        try:
            with self._backend.calling(self):
                async with self._backend.session.request(
                    method,
                    self._backend.url + path,
                    params=given,
                    data=body,
                    headers=all_headers,
                    timeout=_LARGE_TIMEOUT if is_large else _TIMEOUT,
                    allow_redirects=False,
                ) as response:
                    await self._check(response)
                    return Reply(response.status, response.headers, await response.read())
        except (aiohttp.ClientError, TimeoutError) as error:
            raise self._unavailable(error) from None

    async def download(self, path: str, **parameters: str) -> AsyncIterator[bytes]:
        """Return a file in parts, as they arrive. A refusal is raised here, before the file has begun."""
        parts = self._stream(path, parameters, {})
        await anext(parts)
        return parts

    async def changes(self, path: str, known_id: Callable[[], int]) -> AsyncGenerator[None, None]:
        """Follow the server-sent events after `known_id()`, which may advance. Yield once for each group of them."""
        async with aclosing(self._stream(path, {}, {"Last-Event-ID": str(known_id())})) as parts:
            async for arrived in parts:
                if (ids := re.findall(rb"(?m)^id: ([0-9]+)\n", arrived)) and int(ids[-1]) <= known_id():
                    continue
                if arrived.strip(b":\n") and not (arrived.startswith(b"retry:") and b"data:" not in arrived):
                    yield

    async def _stream(self, path: str, query: dict[str, str], headers: dict[str, str]) -> AsyncGenerator[bytes, None]:
        """Yield an empty part when the service has accepted the request, and then the body as it arrives."""
        url, headers = self._backend.url + path, {**self._headers(path), **headers}
        try:
            async with self._backend.session.get(
                url, params=query, headers=headers, timeout=_STREAM_TIMEOUT, allow_redirects=False
            ) as response:
                await self._check(response)
                yield b""
                async for arrived in response.content.iter_any():
                    yield arrived
        except (aiohttp.ClientError, TimeoutError) as error:
            raise self._unavailable(error) from None

    def _unavailable(self, error: Exception) -> Refusal:
        log.warning("a service is unavailable", url=self._backend.url, error=str(error) or type(error).__name__)
        return self._backend.unavailable()

    async def _check(self, response: aiohttp.ClientResponse) -> None:
        if response.status < 400:
            return
        try:
            problem = msgspec.json.decode(await response.read(), type=ProblemBody)
        except msgspec.DecodeError:  # the response is from a proxy between the pages and the service
            raise aiohttp.ClientError(f"status {response.status}, without a problem body") from None
        if problem.code in _UNAVAILABLE_CODES:
            raise self._backend.unavailable()
        is_transient = problem.retryable and problem.status == 503
        raise Refusal(problem.code, problem.status, problem.detail, problem.errors, is_transient=is_transient)
