"""Makes HTTP responses: from JSON, from the response to a command, and from a problem."""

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
    """`address` is empty if the socket has none. `is_forwarded` says that it comes from a trusted proxy.
    `pages_backlog_s` is None unless that proxy is the pages."""

    address: str
    is_forwarded: bool = False
    pages_backlog_s: int | None = None


class Notes(Struct, gc=False):
    """The facts that a service collects about a request. They are one object, because aiohttp is slow to find out that
    a request lacks a key."""

    request_id: str
    client: Client | None = None  # `client_addresses.py` finds it when it is first needed
    caller_id: int | None = None  # the user's id for the access log, if the caller is known
    limit_headers: dict[str, str] | None = None  # they say how much is left of the client's rate limit
    is_stream: bool = False
    release_slot: Callable[[], None] | None = None  # set while the request has a slot (`admission.py`)


NOTES: Final = web.RequestKey("notes", Notes)
PROBLEM_TYPE: Final = "application/problem+json"

# Every response has these, unless its handler sets another value.
_DEFAULTS: Final = CIMultiDict(
    {
        "Cache-Control": "no-store",  # responses change, and many belong to the caller alone
        "X-Content-Type-Options": "nosniff",  # otherwise, old browsers may run JSON as a script or a page
        "Content-Security-Policy": "default-src 'none'; frame-ancestors 'none'",
        "Server": "shop",  # otherwise, aiohttp tells its version, and that of Python
    }
)
REQUEST_ID_HEADER: Final = istr("X-Request-Id")


def new_request_id() -> str:
    return random_bits(96).to_bytes(12).hex()


def add_headers(response: web.StreamResponse, request: web.BaseRequest) -> None:
    """Add the headers that every response has. A stream needs them early, because it sends its headers before the
    handler ends. For all other responses, the application does it."""
    headers = response.headers
    notes = request[NOTES]
    headers.merge(_DEFAULTS)
    headers[REQUEST_ID_HEADER] = notes.request_id
    if notes.limit_headers is not None:
        headers.update(notes.limit_headers)


def json_response(body: bytes, status: int = 200, headers: dict[str, str] | None = None) -> web.Response:
    """Make a response from a body that is encoded already."""
    return web.Response(body=body, status=status, content_type="application/json", headers=headers)


def command_response(result: Response) -> web.Response:
    """Make a response from the response to a command."""
    response = json_response(result.body, result.status)
    if result.status >= 400:
        response.content_type = PROBLEM_TYPE
        _add_advice(response)
    if result.location:
        response.headers["Location"] = result.location
    if result.is_repeated:
        response.headers["Idempotent-Replayed"] = "true"
    return response


def problem_response(problem: Problem, instance: str, request_id: str) -> web.Response:
    """Make the response for a problem. `instance` is the path of the request."""
    status = problem.kind.status
    response = web.Response(body=problem.body(instance, request_id), status=status, content_type=PROBLEM_TYPE)
    if problem.headers:
        response.headers.update(problem.headers)
    _add_advice(response)
    return response


def _add_advice(response: web.Response) -> None:
    """Add the headers that tell a client what to do after this status."""
    if response.status == 503:
        # A new leader is elected within about a second. An overload may end sooner, but not if all clients hurry.
        response.headers.setdefault("Retry-After", "1")
    if response.status == 401:
        response.headers.setdefault("WWW-Authenticate", 'Bearer error="invalid_token"')  # RFC 9110 demands one
