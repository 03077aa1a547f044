"""The aiohttp applications of a service: one for its clients, and one for its operators.

Clients get the endpoints, their API document, and health checks that say yes or no. Operators get the reasons as well,
and the metrics. They have a port of their own, which must not be public.

For each request, the middleware (`_frame`)
- gives it an id, which is in the response, in the log and in problems. A valid `X-Request-Id` of the client is kept
- finds the trace that it belongs to (`tracing.py`)
- refuses it if too many requests are in flight (`in_flight.py`). Health probes and CORS preflights are exempt
- turns every error into a problem body. An unexpected error is logged with its traceback, which the client does not see
- turns errors of the store into 503: `outcome_unknown` if something may have changed, otherwise `store_unavailable`,
  `store_full` or `contended`
- writes a line of the access log, and measures the request

This is one middleware and not six, because each would cost another coroutine.

Endpoints are declared (`endpoints.py`). Their API document is at `/openapi.json`, and a page to read it and to try the
API is at `/docs`.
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
    NOTES,
    REQUEST_ID_HEADER,
    Notes,
    add_headers,
    json_response,
    new_request_id,
    problem_response,
)
from services.shared.problems import PROBLEMS, Problem, ProblemType
from services.shared.serving.monitor import Monitor
from services.shared.store.refusals import full_store, problem_of
from services.shared.telemetry import tracing
from services.shared.telemetry.logs import AccessLog
from services.shared.telemetry.metrics import CONTENT_TYPE as METRICS_TYPE
from services.shared.telemetry.metrics import Metrics

READY_TIMEOUT_S: Final = 1.0  # if the store needs longer than this, the service is not ready
READY_KEY: Final = b"ready"  # no such record exists, but reading it proves that the store has a quorum
# Anybody may ask whether a service is ready, as often as they like. So the store is asked at most once in this time.
READY_AGE_S: Final = 0.5
# An election affects all processes at once, so load balancers are told only of longer outages. A change of leader takes
# up to 5 s, the last check before it is up to 1 s older, and the client needs a moment to find the new leader.
OUTAGE_TOLERATED_S: Final = 8.0

_NOT_MIGRATED: Final = "The service waits for its store, or is migrating its records. Nothing has changed; try again"
_SANE_REQUEST_ID: Final = re.compile(r"\A[A-Za-z0-9._:-]{8,128}\Z")

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]
log = structlog.get_logger("services")

# Problem codes for aiohttp's own errors, by status.
_HTTP_PROBLEMS: Final = {404: "not_found", 405: "method_not_allowed", 413: "body_too_large"}

METRICS: Final = web.AppKey("metrics", Metrics)
HEALTH: Final[web.AppKey[Health]] = web.AppKey("health")
NEEDED_STORE: Final[web.AppKey[kvstore.Client | None]] = web.AppKey("needed_store")

# The defaults of aiohttp: 128 headers of 8 KiB. If an application allows larger ones, it gets fewer.
_HEADER_BYTES_MAX: Final = 8190
_ALL_HEADERS_BYTES_MAX: Final = 128 * _HEADER_BYTES_MAX


def plain_app(
    store: kvstore.Client | None, access_log: AccessLog | None = None, header_bytes_max: int = _HEADER_BYTES_MAX
) -> web.Application:
    """Make an application for clients that has only the health checks. `store` is the one without which it is not
    ready, or None. `header_bytes_max` is the size of one header. The caller closes the store and the log."""
    app = _framed_app(State(), Metrics(), access_log, header_bytes_max)
    app[PROXIES], app[NEEDED_STORE] = Proxies(), store
    health = app[HEALTH] = Health(store, app[STATE])
    app.add_routes([web.get("/readyz", health.respond_to_stranger)])
    app.on_shutdown.append(health.stop)
    return app


def new_app(store: kvstore.Client, api: Api, access_log: AccessLog | None = None) -> web.Application:
    """Make the application for the clients of a service. The caller closes the store and the log."""
    tracing.trace_store(store)
    app = plain_app(store, access_log)
    openapi = encoded_document(api)

    async def read_openapi(request: web.Request) -> web.Response:
        return json_response(openapi)

    app.add_routes([web.get("/openapi.json", read_openapi), *docs_page.routes(api.title)])
    add_admitted_routes(app, api.routes(), api.admit)
    return app


def add_admitted_routes(
    app: web.Application, routes: list[web.RouteDef], admit_other: Callable[[web.Request], Awaitable[None]]
) -> None:
    """Add the routes of declared pages or endpoints, which are admitted by their stage. Every other request except a
    probe passes `admit_other`, including one that matches no route."""
    handlers = {route.handler for route in app.add_routes(routes)}

    @web.middleware
    async def admit(request: web.Request, handler: Handler) -> web.StreamResponse:
        if request.match_info.handler not in handlers and request.path not in tracing.PROBES:
            await admit_other(request)
        return await handler(request)

    app.middlewares.append(admit)


def operators_app(
    store: kvstore.Client | None,
    state: State | None = None,
    metrics: Metrics | None = None,
    why_not_ready: Callable[[], str] = lambda: "",
) -> web.Application:
    """Make the application for the operators of a process. Strangers must not reach it.

    `state` and `metrics` are those of the process's other application, if it has one. `why_not_ready` returns a reason
    if the process cannot work, otherwise an empty text."""
    app = _framed_app(state or State(), metrics or Metrics(), None)

    async def read_metrics(request: web.Request) -> web.Response:
        return web.Response(body=app[METRICS].text(), headers={"Content-Type": METRICS_TYPE})

    health = Health(store, app[STATE], why_not_ready)
    app.add_routes([web.get("/metrics", read_metrics), web.get("/readyz", health.respond_to_operator)])
    return app


def _framed_app(
    state: State, metrics: Metrics, access_log: AccessLog | None, header_bytes_max: int = _HEADER_BYTES_MAX
) -> web.Application:
    middlewares = [*tracing.server_middlewares(), _frame(state, metrics, access_log)]
    headers = {"max_field_size": header_bytes_max, "max_headers": _ALL_HEADERS_BYTES_MAX // header_bytes_max}
    app = web.Application(middlewares=middlewares, client_max_size=BODY_BYTES_MAX, handler_args=headers)
    app[STATE], app[METRICS] = state, metrics
    app.add_routes([web.get("/livez", _is_alive), web.get("/problems/{code}", _problem_page)])
    return app


# --- the middleware ---------------------------------------------------------------------------------------------------


def _frame(state: State, metrics: Metrics, access_log: AccessLog | None) -> Middleware:
    has_span = tracing.is_recording()  # then the trace has begun already

    @web.middleware
    async def frame(request: web.Request, handler: Handler) -> web.StreamResponse:
        started = time.perf_counter()
        request_id = request.headers.get(REQUEST_ID_HEADER)
        if request_id is None or not _SANE_REQUEST_ID.match(request_id):
            request_id = new_request_id()
        notes = request[NOTES] = Notes(request_id)
        trace = tracing.traceparent() if has_span else tracing.begin(request.headers.get(tracing.HEADER))
        state.in_flight += 1
        metrics.began()
        response: web.StreamResponse
        try:
            if request.method == "OPTIONS" and cors.is_preflight(request):
                handler = cors.respond_to_preflight  # also under overload: a failed preflight would hide the 503
            elif request.path not in tracing.PROBES:  # a busy process is not a dead one
                state.check_room()
                if not state.migrated.is_set() and request.path.startswith("/v1/"):
                    raise Problem("store_unavailable", _NOT_MIGRATED)
            response = await handler(request)
        except Problem as problem:
            response = problem_response(problem, request.path, request_id)
        except Exception as error:
            response = problem_response(_problem_for(error, request, request_id), request.path, request_id)
        finally:
            release_slot(request)
            if notes.is_stream:
                state.streams -= 1
            else:
                state.in_flight -= 1
        add_headers(response, request)
        resource = request.match_info.route.resource
        metrics.ended(request.method, None if resource is None else resource.canonical, response.status, started)
        if access_log is not None and request.raw_path != "/livez?quiet":  # Caddy asks twice a second
            access_log.add(request.method, request.path, response.status, started, request_id, notes.caller_id, trace)
        return response

    return frame


def _problem_for(error: Exception, request: web.Request, request_id: str) -> Problem:
    if isinstance(error, kvstore.OutcomeUnknown):
        safe = request.method in ("GET", "HEAD", "PUT") or "Idempotency-Key" in request.headers
        how = (
            "send the same request again, with the same Idempotency-Key if it had one"
            if safe
            else "read before you send it again"
        )
        return Problem("outcome_unknown", f"The store did not respond in time; {how}", retryable=safe)
    if isinstance(error, kvstore.Unavailable):
        return Problem("store_unavailable", "The store cannot be reached now. Nothing has changed; try again")
    if isinstance(error, kvstore.Refused) and (transient := problem_of(error)) is not None:
        return transient
    if isinstance(error, web.HTTPException):
        code = _HTTP_PROBLEMS.get(error.status, "malformed_request")
        headers = {"Allow": error.headers["Allow"]} if "Allow" in error.headers else None
        if error.status == 404:
            return Problem(code, "There is no such path. If a name contains a slash, write it as %2F")
        return Problem(code, error.text or PROBLEMS[code].title, headers=headers)
    # This includes an unexpected refusal by the store: the mistake is ours, not the client's.
    log.error("unexpected error", method=request.method, path=request.path, request_id=request_id, exc_info=error)
    return Problem("internal", "The error is in the log under this request's id")


# --- health and problem pages -----------------------------------------------------------------------------------------


async def _is_alive(request: web.Request) -> web.Response:
    """Respond with 200 while the process runs."""
    return json_response(b'{"status":"ok"}')


class Health:
    """Whether a process can do its work, for which it needs its store, if it has one.

    A full store concerns all processes at once, and most requests still succeed. If a load balancer then had no process
    left, nobody could even read. So it should ask for `/readyz?exclude=writes`, which is 200 while the process can
    read, and during an election.

    The pages set `orders`, because they cannot sell without the order service. `?exclude=orders` skips that check."""

    def __init__(
        self, store: kvstore.Client | None, state: State, why_not_working: Callable[[], str] = lambda: ""
    ) -> None:
        self._store = store
        self._state = state
        self._why_not_working = why_not_working
        self._asking = asyncio.Lock()
        self._known: tuple[float, Problem | None] = float("-inf"), None  # when the store last responded, and how
        self._reads = Monitor(partial(self._problem, needs_writes=False), OUTAGE_TOLERATED_S)
        self.orders: Monitor | None = None

    async def stop(self, app: web.Application) -> None:
        for monitor in filter(None, (self._reads, self.orders)):
            await monitor.stop(app)

    async def respond_to_operator(self, request: web.Request) -> web.Response:
        """Respond with 200, or 503 with the reason."""
        problem = self._stopping() or await self._problem(_needs_writes(request))
        if problem is not None:
            raise problem
        return json_response(b'{"status":"ok"}')

    async def respond_to_stranger(self, request: web.Request) -> web.Response:
        """Respond with 200, or 503 without a reason."""
        problem = self._stopping() or await self._shared_problem(request) or self._stopping()
        if problem is not None:
            raise Problem(problem.code, "Send requests to another process", headers=problem.headers)
        return json_response(b'{"status":"ok"}')

    async def _shared_problem(self, request: web.Request) -> Problem | None:
        """Return the result of a recent check, so that more requests cause no more work."""
        if self.orders is not None and request.query.get("exclude") != "orders":
            return await self.orders.problem()
        if not _needs_writes(request):
            return await self._reads.problem()
        async with self._asking:
            if time.monotonic() - self._known[0] >= READY_AGE_S:
                problem = await self._problem(needs_writes=True)
                self._known = time.monotonic(), problem
            return self._known[1]

    def _stopping(self) -> Problem | None:
        return Problem("shutting_down", "The process has got a signal to stop") if self._state.stopping else None

    async def _problem(self, needs_writes: bool) -> Problem | None:
        if self._store is None:
            return None
        try:
            await self._store.get(READY_KEY, timeout=READY_TIMEOUT_S)
            status = await self._store.status(timeout=READY_TIMEOUT_S)
        except kvstore.KvError as error:  # any error of the store: requests should go to other processes
            # `kvstore status` would show a healthy cluster: only this process knows that it is the wrong one.
            advice = error.message if error.code == "wrong_cluster" else "`kvstore status` shows its nodes"
            return Problem(
                "store_unavailable", f"The store does not respond to this process now ({error.code}); {advice}"
            )
        if "quota" in status.alarms and needs_writes:
            return full_store(
                "The store has reached its quota, and takes no new records that last: delete some, then `kvstore "
                "compact`, or raise the quota"
            )
        if not self._state.migrated.is_set():
            return Problem("store_unavailable", _NOT_MIGRATED)
        why_not = self._why_not_working() or await self._why_not_warm()
        return Problem("store_unavailable", why_not) if why_not else None

    async def _why_not_warm(self) -> str:
        """It waits a moment, so that a small shop is ready when it is first asked."""
        if self._state.warmed_up is not None:
            try:
                async with asyncio.timeout(READY_TIMEOUT_S):
                    await self._state.warmed_up.wait()
            except TimeoutError:
                return "The process has just started, and is still reading from the store"
        return ""


def _needs_writes(request: web.Request) -> bool:
    return request.query.get("exclude") != "writes"


async def _problem_page(request: web.Request) -> web.Response:
    code = request.match_info["code"]
    kind = PROBLEMS.get(code)
    if kind is None:
        raise Problem("not_found", "There is no problem with this code")
    return json_response(msgspec.json.encode(ProblemType(code, kind.title, kind.status, kind.retryable)))
