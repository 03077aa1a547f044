"""Builds HTTP responses from JSON, command results and problems."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

from aiohttp import web
from msgspec import Struct
from multidict import CIMultiDict, istr

from services.shared.problems import Problem
from services.shared.store.idempotency import Response
from services.shared.store.ids import random_bits


class Client(NamedTuple):
    """The sender of a request.

    `address` is empty if the socket has none. `is_forwarded` means that a trusted proxy supplied it.
    `is_storefront` means that this proxy is the storefront.
    """

    address: str
    is_forwarded: bool = False
    is_storefront: bool = False


class RequestContext(Struct, gc=False):
    """Per-request state, kept in one object because missing-key lookups on an aiohttp request are slow."""

    request_id: str
    client: Client | None = None  # set lazily by `client_addresses.py`
    caller_id: int | None = None  # the authenticated user, if any
    paid_order: int = 0  # the id of an order that the client is known to have paid for
    limit_headers: dict[str, str] | None = None  # RateLimit headers for the response
    is_stream: bool = False
    release_slot: Callable[[], None] | None = None  # set while the request holds a slot (`admission.py`)


CONTEXT: Final = web.RequestKey("notes", RequestContext)
PROBLEM_TYPE: Final = "application/problem+json"

# Handlers may override these.
_DEFAULT_HEADERS: Final = CIMultiDict(
    {
        "Cache-Control": "no-store",  # responses are dynamic and often private
        "X-Content-Type-Options": "nosniff",  # stops old browsers from treating JSON as script or HTML
        "Content-Security-Policy": "default-src 'none'; frame-ancestors 'none'",
        "Server": "shop",  # hides the aiohttp and Python versions
    }
)
REQUEST_ID_HEADER: Final = istr("X-Request-Id")


def new_request_id() -> str:
    return random_bits(96).to_bytes(12).hex()


def add_headers(response: web.StreamResponse, request: web.BaseRequest) -> None:
    """Add the standard headers. The middleware does this, but streams must call it before sending their headers."""
    headers = response.headers
    context = request[CONTEXT]
    headers.merge(_DEFAULT_HEADERS)
    if headers.get("Content-Type", "").startswith("text/html"):
        # Cloudflare would otherwise hide email addresses behind a script, which our CSP blocks.
        headers["Cache-Control"] += ", no-transform"
    headers[REQUEST_ID_HEADER] = context.request_id
    if context.limit_headers is not None:
        headers.update(context.limit_headers)


def json_response(body: bytes, status: int = 200, headers: dict[str, str] | None = None) -> web.Response:
    return web.Response(body=body, status=status, content_type="application/json", headers=headers)


def command_response(result: Response) -> web.Response:
    response = json_response(result.body, result.status)
    if result.status >= 400:
        response.content_type = PROBLEM_TYPE
        _add_status_headers(response)
    if result.location:
        response.headers["Location"] = result.location
    if result.is_replay:
        response.headers["Idempotent-Replayed"] = "true"
    return response


def problem_response(problem: Problem, instance: str, request_id: str) -> web.Response:
    """Build a problem response. `instance` is the request path."""
    status = problem.kind.status
    response = web.Response(body=problem.body(instance, request_id), status=status, content_type=PROBLEM_TYPE)
    if problem.headers:
        response.headers.update(problem.headers)
    _add_status_headers(response)
    return response


def _add_status_headers(response: web.Response) -> None:
    if response.status == 503:
        # A leader election takes about a second, and faster retries would only prolong an overload.
        response.headers.setdefault("Retry-After", "1")
    if response.status == 401:
        response.headers.setdefault("WWW-Authenticate", 'Bearer error="invalid_token"')  # required by RFC 9110
