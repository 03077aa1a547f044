"""An aiohttp runner that returns problem responses for malformed requests, which never reach the middleware."""

from __future__ import annotations

from typing import Final

import structlog
from aiohttp import web

from services.shared.http.connections import BoundedRunner, Connection, Server, rejection_reason
from services.shared.http.responses import CONTEXT, RequestContext, add_headers, new_request_id, problem_response
from services.shared.problems import Problem

SHUTDOWN_GRACE_S: Final = 10.0  # for in-flight requests at shutdown; the store's timeout is 5 s
KEEPALIVE_TIMEOUT_S: Final = 75.0
LINGER_TIMEOUT_S: Final = 2.0  # lets a client that is rejected mid-upload read the response

log = structlog.get_logger("services")


class _Connection(Connection):
    def handle_error(
        self,
        request: web.BaseRequest,
        status: int = 500,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> web.StreamResponse:
        # Logs, and raises if a response has started.
        default_response = super().handle_error(request, status, exc, message)
        code = "malformed_request" if 400 <= status < 500 else "internal"
        detail = "The request line or a header is too long or is not valid HTTP"
        problem = Problem(code, detail if code == "malformed_request" else "The error has been logged")
        response = _error_response(request, problem)
        if not default_response.keep_alive:
            response.force_close()
        return response


class _Server(Server):
    def connection(self) -> Connection:
        return _Connection(self, loop=self._loop, **self._kwargs)

    def check_request(self, request: web.BaseRequest) -> web.StreamResponse | None:
        reason = rejection_reason(request)
        if not reason:
            return None
        response = _error_response(request, Problem("malformed_request", reason))
        log.info("request rejected", why=reason, request_id=request[CONTEXT].request_id)
        response.force_close()  # a proxy may disagree about where this request ends
        return response


def _error_response(request: web.BaseRequest, problem: Problem) -> web.Response:
    request[CONTEXT] = RequestContext(new_request_id())
    response = problem_response(problem, "", request[CONTEXT].request_id)
    add_headers(response, request)
    return response


class ServiceRunner(BoundedRunner):
    server_class = _Server

    def __init__(self, app: web.Application) -> None:
        super().__init__(
            app,
            access_log=None,  # written by our middleware
            auto_decompress=False,  # compressed bodies are rejected without being inflated
            handle_signals=False,
            shutdown_timeout=SHUTDOWN_GRACE_S,
            keepalive_timeout=KEEPALIVE_TIMEOUT_S,
            lingering_time=LINGER_TIMEOUT_S,
        )
