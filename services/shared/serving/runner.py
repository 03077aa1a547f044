"""An aiohttp runner that drains its connections at shutdown, and returns problem responses for malformed requests.

aiohttp alone stops reading at shutdown, and closes connections without notice. A client that has just sent a request
cannot know whether it took effect, so a proxy answers a form with 502. This runner keeps serving open connections, and
ends each with a `Connection: close` response. It closes the remaining ones once their clients have fallen silent.
"""

from __future__ import annotations

import asyncio
import time
from typing import Final

import structlog
from aiohttp import web

from services.shared.http.connections import BoundedRunner, Connection, Server, rejection_reason
from services.shared.http.responses import CONTEXT, RequestContext, add_headers, new_request_id, problem_response
from services.shared.problems import Problem

SHUTDOWN_GRACE_S: Final = 10.0  # for in-flight requests at shutdown; the store's timeout is 5 s
# Silence that ends the draining. A busy client uses up its idle connections sooner, and a longer wait delays restarts.
DRAIN_SILENCE_S: Final = 1.0
_DRAIN_POLL_S: Final = 0.02  # adds little to a restart
KEEPALIVE_TIMEOUT_S: Final = 75.0
LINGER_TIMEOUT_S: Final = 2.0  # lets a client that is rejected mid-upload read the response

log = structlog.get_logger("services")


class _Connection(Connection):
    _server: _Server

    async def finish_response(
        self, request: web.BaseRequest, resp: web.StreamResponse, start_time: float | None
    ) -> tuple[web.StreamResponse, bool]:
        if self._server.is_draining and not resp.prepared:
            resp.force_close()
        return await super().finish_response(request, resp, start_time)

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
    is_draining = False

    def pre_shutdown(self) -> None:
        self.is_draining = True

    async def shutdown(self, timeout: float | None = None) -> None:
        deadline_s = time.monotonic() + (timeout or SHUTDOWN_GRACE_S)
        await self._drain(deadline_s)
        super().pre_shutdown()
        await super().shutdown(max(deadline_s - time.monotonic(), _DRAIN_POLL_S))  # 0 would disable the timeout

    async def _drain(self, deadline_s: float) -> None:
        """Wait until all connections are closed or silent, or until the monotonic time `deadline_s`."""
        active_at_s = time.monotonic()
        while self._open and time.monotonic() < min(active_at_s + DRAIN_SILENCE_S, deadline_s):
            requests_before = self.requests_count
            await asyncio.sleep(_DRAIN_POLL_S)
            if self.is_busy or self.requests_count > requests_before:
                active_at_s = time.monotonic()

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
