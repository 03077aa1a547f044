"""A service's two aiohttp applications: the public one, and the monitoring one, whose port must not be exposed.

Request ids, tracing, load shedding, error responses, the access log and metrics all share `_request_middleware`,
because each extra middleware would cost a coroutine per request.
"""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

import msgspec
import structlog
from aiohttp import web
from aiohttp.typedefs import Middleware

import kvstore
from services.shared.api import docs_page
from services.shared.api.endpoints import Api
from services.shared.api.openapi import encoded_document
from services.shared.http import cors
from services.shared.http.bodies import BODY_BYTES_MAX
from services.shared.http.client_addresses import PROXIES, Proxies
from services.shared.http.in_flight import STATE, State, release_slot
from services.shared.http.responses import (
    CONTEXT,
    REQUEST_ID_HEADER,
    RequestContext,
    add_headers,
    json_response,
    new_request_id,
    problem_response,
)
from services.shared.http.time_shares import TIME_SHARES, TimeShares
from services.shared.metering import unpaused
from services.shared.problems import PROBLEMS, Problem, ProblemType
from services.shared.serving.monitor import Monitor
from services.shared.store.refusals import store_full_problem, transient_problem
from services.shared.telemetry import tracing
from services.shared.telemetry.logs import AccessLog
from services.shared.telemetry.metrics import CONTENT_TYPE as METRICS_TYPE
from services.shared.telemetry.metrics import Metrics

READY_TIMEOUT_S: Final = 1.0  # the service is not ready if the store is slower than this
READY_KEY: Final = b"ready"  # no such record exists, but reading it proves that the store has a quorum
# Readiness checks are public, so the result is cached for this long.
READY_CACHE_TTL_S: Final = 0.5
# An election affects every process, so only longer outages are reported to load balancers. This allows 5 s for the
# election, 1 s since the previous check, and time for the client to find the new leader.
OUTAGE_GRACE_S: Final = 8.0

_NOT_MIGRATED_MESSAGE: Final = (
    "The service is waiting for its store or migrating its records. Nothing has changed; try again"
)
_VALID_REQUEST_ID: Final = re.compile(r"\A[A-Za-z0-9._:-]{8,128}\Z")

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]
log = structlog.get_logger("services")

_HTTP_PROBLEMS: Final = {404: "not_found", 405: "method_not_allowed", 413: "body_too_large"}

METRICS: Final = web.AppKey("metrics", Metrics)
HEALTH: Final[web.AppKey[Health]] = web.AppKey("health")
REQUIRED_STORE: Final[web.AppKey[kvstore.Client | None]] = web.AppKey("needed_store")

# aiohttp's defaults: 128 headers of 8 KiB. An application that allows larger headers accepts fewer.
_HEADER_BYTES_MAX: Final = 8190
_ALL_HEADERS_BYTES_MAX: Final = 128 * _HEADER_BYTES_MAX


def create_public_app(
    store: kvstore.Client | None, access_log: AccessLog | None = None, header_bytes_max: int = _HEADER_BYTES_MAX
) -> web.Application:
    """Create a public application with health checks but no endpoints.

    Readiness depends on `store`, if given. `header_bytes_max` limits each header. The caller closes the store and log.
    """
    app = _create_base_app(State(), Metrics(), access_log, header_bytes_max)
    app[PROXIES] = Proxies()
    shares = app[TIME_SHARES] = TimeShares(app[METRICS].registry)
    app.middlewares.insert(0, shares.middleware)
    app.on_startup.append(shares.start)
    app.on_cleanup.append(shares.stop)
    app[REQUIRED_STORE] = store
    health = app[HEALTH] = Health(store, app[STATE])
    app.add_routes([web.get("/readyz", health.handle_public)])
    app.on_shutdown.append(health.stop)
    return app


def create_api_app(
    store: kvstore.Client, api: Api, access_log: AccessLog | None = None, other_url: str = ""
) -> web.Application:
    """Create a public application for `api`. `other_url` is the other service. The caller closes the store and log."""
    tracing.trace_store(store)
    app = create_public_app(store, access_log)
    openapi = encoded_document(api)

    async def read_openapi(request: web.Request) -> web.Response:
        return json_response(openapi)

    app.add_routes([web.get("/openapi.json", read_openapi), *docs_page.routes(api, other_url)])
    add_admitted_routes(app, api.routes(), api.admit)
    return app


def add_admitted_routes(
    app: web.Application, routes: list[web.RouteDef], admit_other: Callable[[web.Request], Awaitable[None]]
) -> None:
    """Add routes that handle their own admission. All other requests except probes go through `admit_other`."""
    handlers = {route.handler for route in app.add_routes(routes)}

    @web.middleware
    async def admit(request: web.Request, handler: Handler) -> web.StreamResponse:
        if request.match_info.handler not in handlers and request.path not in tracing.PROBE_PATHS:
            await admit_other(request)
        return await handler(request)

    app.middlewares.append(admit)


def create_monitoring_app(
    store: kvstore.Client | None,
    state: State | None = None,
    metrics: Metrics | None = None,
    readiness_error: Callable[[], str] = lambda: "",
) -> web.Application:
    """Create the monitoring application, which must not be publicly reachable.

    `state` and `metrics` are shared with the public application, if any. `readiness_error` returns why the process is
    not ready, or an empty string.
    """
    app = _create_base_app(state or State(), metrics or Metrics(), None)

    async def read_metrics(request: web.Request) -> web.Response:
        return web.Response(body=app[METRICS].text(), headers={"Content-Type": METRICS_TYPE})

    health = Health(store, app[STATE], readiness_error)
    app.add_routes([web.get("/metrics", read_metrics), web.get("/readyz", health.handle_detailed)])
    return app


def _create_base_app(
    state: State, metrics: Metrics, access_log: AccessLog | None, header_bytes_max: int = _HEADER_BYTES_MAX
) -> web.Application:
    middlewares = [*tracing.server_middlewares(), _request_middleware(state, metrics, access_log)]
    headers = {"max_field_size": header_bytes_max, "max_headers": _ALL_HEADERS_BYTES_MAX // header_bytes_max}
    app = web.Application(middlewares=middlewares, client_max_size=BODY_BYTES_MAX, handler_args=headers)
    app[STATE] = state
    app[METRICS] = metrics
    app.add_routes([web.get("/livez", _handle_liveness), web.get("/problems/{code}", _problem_page)])
    return app


def _request_middleware(state: State, metrics: Metrics, access_log: AccessLog | None) -> Middleware:
    has_span = tracing.is_recording()  # if so, the tracing middleware has already started the trace

    @web.middleware
    async def middleware(request: web.Request, handler: Handler) -> web.StreamResponse:
        started_at_s = time.perf_counter()
        request_id = request.headers.get(REQUEST_ID_HEADER)
        if request_id is None or not _VALID_REQUEST_ID.match(request_id):
            request_id = new_request_id()
        context = request[CONTEXT] = RequestContext(request_id)
        trace = tracing.traceparent() if has_span else tracing.start_trace(request.headers.get(tracing.HEADER))
        state.in_flight += 1
        metrics.record_start()
        response: web.StreamResponse
        try:
            if request.method == "OPTIONS" and cors.is_preflight(request):
                handler = cors.respond_to_preflight  # even under overload, or browsers would hide the 503
            elif request.path not in tracing.PROBE_PATHS:  # a busy process must not be mistaken for a dead one
                state.check_capacity()
                if not state.migrated.is_set() and request.path.startswith("/v1/"):
                    raise Problem("store_unavailable", _NOT_MIGRATED_MESSAGE)
            response = await handler(request)
        except Problem as problem:
            response = problem_response(problem, request.path, request_id)
        except Exception as error:
            response = problem_response(_problem_for(error, request, request_id), request.path, request_id)
        finally:
            release_slot(request)
            if context.is_stream:
                state.streams -= 1
            else:
                state.in_flight -= 1
        add_headers(response, request)
        resource = request.match_info.route.resource
        metrics.record_end(
            request.method, None if resource is None else resource.canonical, response.status, started_at_s
        )
        if access_log is not None:
            access_log.add(
                request.method, request.path, response.status, started_at_s, request_id, context.caller_id, trace
            )
        return response

    return middleware


def _problem_for(error: Exception, request: web.Request, request_id: str) -> Problem:
    if isinstance(error, kvstore.OutcomeUnknown):
        is_safe_to_retry = request.method in ("GET", "HEAD", "PUT") or "Idempotency-Key" in request.headers
        advice = (
            "send the same request again, with the same Idempotency-Key if it had one"
            if is_safe_to_retry
            else "check the current state before retrying"
        )
        return Problem("outcome_unknown", f"The store did not respond in time; {advice}", retryable=is_safe_to_retry)
    if isinstance(error, kvstore.Unavailable):
        return Problem("store_unavailable", "The store is unreachable. Nothing has changed; try again")
    if isinstance(error, kvstore.Refused) and (transient := transient_problem(error)) is not None:
        return transient
    if isinstance(error, web.HTTPException):
        code = _HTTP_PROBLEMS.get(error.status, "malformed_request")
        headers = {"Allow": error.headers["Allow"]} if "Allow" in error.headers else None
        if error.status == 404:
            return Problem(code, "Path not found. Encode any slash within a name as %2F")
        return Problem(code, error.text or PROBLEMS[code].title, headers=headers)
    # Unexpected store rejections end up here too, because they indicate a bug in the service.
    log.error("unexpected error", method=request.method, path=request.path, request_id=request_id, exc_info=error)
    return Problem("internal", "The error has been logged under this request's id")


async def _handle_liveness(request: web.Request) -> web.Response:
    return json_response(b'{"status":"ok"}')


class Health:
    """Readiness checks for a process and its dependencies.

    A full store affects every process, yet most requests still succeed, so removing them all from a load balancer would
    needlessly block reads. Load balancers should use `/readyz?exclude=writes`, which returns 200 while reads work and
    during an election.

    The storefront sets `orders`, because it cannot sell without the order service. `?exclude=orders` skips that check.
    """

    def __init__(
        self, store: kvstore.Client | None, state: State, readiness_error: Callable[[], str] = lambda: ""
    ) -> None:
        self._store = store
        self._state = state
        self._readiness_error = readiness_error
        self._check_lock = asyncio.Lock()
        self._last_check: tuple[float, Problem | None] = float("-inf"), None  # (time, result)
        self._read_monitor = Monitor(partial(self._check, needs_writes=False), OUTAGE_GRACE_S)
        self.orders: Monitor | None = None

    async def stop(self, app: web.Application) -> None:
        for monitor in filter(None, (self._read_monitor, self.orders)):
            await monitor.stop(app)

    async def handle_detailed(self, request: web.Request) -> web.Response:
        problem = self._shutdown_problem() or await self._check(_needs_writes(request))
        if problem is not None:
            raise problem
        return json_response(b'{"status":"ok"}')

    async def handle_public(self, request: web.Request) -> web.Response:
        problem = self._shutdown_problem() or await self._cached_problem(request) or self._shutdown_problem()
        if problem is not None:
            raise Problem(problem.code, "This process is not ready to serve requests", headers=problem.headers)
        return json_response(b'{"status":"ok"}')

    async def _cached_problem(self, request: web.Request) -> Problem | None:
        """Return a recent result, so that frequent probes cause no extra work."""
        if self.orders is not None and request.query.get("exclude") != "orders":
            return await self.orders.problem()
        if not _needs_writes(request):
            return await self._read_monitor.problem()
        async with unpaused(), self._check_lock:
            if time.monotonic() - self._last_check[0] >= READY_CACHE_TTL_S:
                problem = await self._check(needs_writes=True)
                self._last_check = time.monotonic(), problem
            return self._last_check[1]

    def _shutdown_problem(self) -> Problem | None:
        return Problem("shutting_down", "The process has received a shutdown signal") if self._state.stopping else None

    async def _check(self, needs_writes: bool) -> Problem | None:
        if self._store is None:
            return None
        try:
            await self._store.get(READY_KEY, timeout=READY_TIMEOUT_S)
            status = await self._store.status(timeout=READY_TIMEOUT_S)
        except kvstore.KvError as error:  # on any store error, traffic should go to other processes
            # For `wrong_cluster`, `kvstore status` would misleadingly show a healthy cluster.
            advice = error.message if error.code == "wrong_cluster" else "check its nodes with `kvstore status`"
            return Problem("store_unavailable", f"The store is not responding to this process ({error.code}); {advice}")
        if "quota" in status.alarms and needs_writes:
            return store_full_problem(
                "The store has reached its quota and rejects new permanent records: delete some and run `kvstore "
                "compact`, or raise the quota"
            )
        if not self._state.migrated.is_set():
            return Problem("store_unavailable", _NOT_MIGRATED_MESSAGE)
        reason = self._readiness_error() or await self._warmup_error()
        return Problem("store_unavailable", reason) if reason else None

    async def _warmup_error(self) -> str:
        """Wait briefly for warm-up, so that a small shop passes its first probe. Return an error if it times out."""
        if self._state.warmed_up is not None:
            try:
                async with asyncio.timeout(READY_TIMEOUT_S):
                    await self._state.warmed_up.wait()
            except TimeoutError:
                return "The process has just started and is still loading data from the store"
        return ""


def _needs_writes(request: web.Request) -> bool:
    return request.query.get("exclude") != "writes"


async def _problem_page(request: web.Request) -> web.Response:
    code = request.match_info["code"]
    kind = PROBLEMS.get(code)
    if kind is None:
        raise Problem("not_found", "Unknown problem code")
    return json_response(msgspec.json.encode(ProblemType(code, kind.title, kind.status, kind.retryable)))
