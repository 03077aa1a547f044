"""Runs a service's application with aiohttp, and refuses requests that the application must not see.

- aiohttp's parser refuses a request with a broken or too long header, or bytes that are not HTTP. No middleware sees
  such a request, and aiohttp would respond in plain text. Here the response is a problem body, as for every other
  error.
- Some requests pass the parser, but would cost too much, or mean one thing to a proxy and another one to this service
  (`why_refused` in `connections.py`).
"""

from __future__ import annotations

from typing import Final

import structlog
from aiohttp import web

from services.shared.http.connections import BoundedRunner, Connection, Server, why_refused
from services.shared.http.responses import NOTES, Notes, add_headers, new_request_id, problem_response
from services.shared.problems import Problem

GRACE_S: Final = 10.0  # the time that requests have to finish when the service stops. The store's timeout is 5 s
KEEPALIVE_S: Final = 75.0
LINGER_S: Final = 2.0  # a client that is refused while it still sends its body has this time to read the response

log = structlog.get_logger("services")


class _Connection(Connection):
    def handle_error(
        self,
        request: web.BaseRequest,
        status: int = 500,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> web.StreamResponse:
        plain = super().handle_error(request, status, exc, message)  # it logs the error, and raises if it is too late
        code = "malformed_request" if 400 <= status < 500 else "internal"
        detail = "The request cannot be read: its first line or a header is too long, or is not valid HTTP"
        problem = Problem(code, detail if code == "malformed_request" else "The error is in the log")
        response = _refusal(request, problem)
        if not plain.keep_alive:
            response.force_close()
        return response


class _Server(Server):
    def connection(self) -> Connection:
        return _Connection(self, loop=self._loop, **self._kwargs)

    def refuse(self, request: web.BaseRequest) -> web.StreamResponse | None:
        why = why_refused(request)
        if not why:
            return None
        response = _refusal(request, Problem("malformed_request", why))
        log.info("request refused", why=why, request_id=request[NOTES].request_id)
        response.force_close()  # a proxy may disagree about where this request ends
        return response


def _refusal(request: web.BaseRequest, problem: Problem) -> web.Response:
    request[NOTES] = Notes(new_request_id())
    response = problem_response(problem, "", request[NOTES].request_id)
    add_headers(response, request)
    return response


class ServiceRunner(BoundedRunner):
    """Runs the application of one service."""

    server_class = _Server

    def __init__(self, app: web.Application) -> None:
        super().__init__(
            app,
            access_log=None,  # the application writes it
            auto_decompress=False,  # the service refuses compressed bodies, and must not unpack them before
            handle_signals=False,
            shutdown_timeout=GRACE_S,
            keepalive_timeout=KEEPALIVE_S,
            lingering_time=LINGER_S,
        )
