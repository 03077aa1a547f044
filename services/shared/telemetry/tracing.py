"""W3C Trace Context propagation (https://www.w3.org/TR/trace-context/) and spans.

Each request continues the trace in its `traceparent` header or starts a new one. The value is added to log lines,
stored with durable jobs, and forwarded to payment providers.

Without an OTLP endpoint, traces are only propagated: OpenTelemetry is not imported and no middleware is installed. With
one, spans are recorded too (`otlp.py`):

- `work_span` covers a unit of work: a request, a job attempt or a webhook delivery.
- `client_span` covers an outgoing call within it, and `kvstore.instrument` does the same for store requests. Calls
  outside a unit of work, such as polls, are not recorded.
- `join` moves the remaining work into an earlier trace, so that an order's whole history appears in one trace.

Spans may contain only names, codes and numbers that we control. Never add paths, store keys, headers, bodies or error
messages, which may contain secrets or personal data. Traces are not exposed in responses.
"""

from __future__ import annotations

import re
import shlex
import sys
from collections.abc import Mapping
from contextlib import AbstractContextManager, nullcontext
from contextvars import ContextVar
from typing import TYPE_CHECKING, Final

import aiohttp
from aiohttp import web
from aiohttp.typedefs import Handler, Middleware

import kvstore
from services.shared.private_files import read_env
from services.shared.store.ids import random_bits

if TYPE_CHECKING:
    from services.shared.telemetry.otlp import Recorder, SpanHandle

HEADER: Final = "traceparent"
PROBE_PATHS: Final = ("/livez", "/readyz", "/uptime", "/metrics")  # polled every few seconds
# Per unit of work. A stream that stays open for hours would otherwise produce a trace too large to display.
_SPANS_MAX: Final = 500
_NO_SPAN: Final = nullcontext()

Attributes = Mapping[str, str | int]

# Version, trace, parent, flags. A later version may append fields, which are ignored. "ff" is not a valid version.
_TRACEPARENT: Final = re.compile(
    r"\A(?!ff)([0-9a-f]{2})-(?!0{32})([0-9a-f]{32})-(?!0{16})([0-9a-f]{16})-([0-9a-f]{2})(-.*)?\Z"
)
_HEADER_CHARS_MAX: Final = 256  # version 00 uses 55

_current: ContextVar[str] = ContextVar("traceparent", default="")
_work: ContextVar[_WorkSpan | None] = ContextVar("work", default=None)
_recorder: Recorder | None = None


def traceparent() -> str:
    return _current.get()


def start_trace(header: str | None) -> str:
    """Continue the trace in `header`, or start a new one if it is missing or invalid. Return the `traceparent`."""
    value = _parse_traceparent(header) if header is not None else None
    if value is None:
        ids = random_bits(192).to_bytes(24).hex()
        # Flags of 00 mean "not sampled".
        value = f"00-{ids[:32]}-{ids[32:]}-00"
    _current.set(value)
    return value


def resume(stored: str) -> None:
    """Continue a stored trace, or clear the current one if `stored` is empty."""
    _current.set(stored)


def _parse_traceparent(header: str) -> str | None:
    match = _TRACEPARENT.match(header) if len(header) <= _HEADER_CHARS_MAX else None
    if match is None or (match[1] == "00" and match[5]):
        return None
    # Downgrade later versions to 00.
    return header if match[1] == "00" else f"00-{match[2]}-{match[3]}-{match[4]}"


# --- spans ------------------------------------------------------------------------------------------------------------


def start_recording(service: str) -> None:
    """Record spans if an OTLP endpoint is set. Call before creating an application. Raises `kvstore.StartupError`."""
    global _recorder
    address = read_env("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT") or read_env("OTEL_EXPORTER_OTLP_ENDPOINT")
    if not address or read_env("OTEL_SDK_DISABLED").lower() == "true" or read_env("OTEL_TRACES_EXPORTER") == "none":
        return
    protocol = read_env("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL") or read_env("OTEL_EXPORTER_OTLP_PROTOCOL")
    if protocol not in ("", "http/protobuf") or not address.startswith(("http://", "https://")):
        raise kvstore.StartupError(
            "only http/protobuf is supported for traces: set OTEL_EXPORTER_OTLP_ENDPOINT to a URL such as "
            "http://127.0.0.1:4318, and unset OTEL_EXPORTER_OTLP_PROTOCOL"
        )
    try:
        from services.shared.telemetry.otlp import Recorder
    except ModuleNotFoundError as error:
        raise kvstore.StartupError(
            f"an OTLP endpoint is set, but {error.name} is not installed. Unset OTEL_EXPORTER_OTLP_ENDPOINT, or run: "
            f"{shlex.quote(sys.executable)} -m pip install opentelemetry-sdk opentelemetry-exporter-otlp-proto-http"
        ) from None
    _recorder = Recorder(service, _admit_store_span)


def is_recording() -> bool:
    return _recorder is not None


def sampled_traceparent() -> str:
    """Return the current `traceparent` if it is being recorded, or an empty string. Store it to `join` later."""
    return _current.get() if _recorder is not None and _current.get().endswith("1") else ""


class Span:
    """A context manager that makes a span current, and marks it as failed on an exception."""

    def __init__(self, handle: SpanHandle) -> None:
        self.handle = handle

    def __enter__(self) -> SpanHandle:
        self._trace_token = _current.set(self.handle.traceparent)
        self._deactivate = self.handle.activate()
        return self.handle

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self._deactivate()
        _current.reset(self._trace_token)
        if isinstance(error, Exception):
            self.handle.fail(error.code if isinstance(error, kvstore.KvError) else type(error).__name__)
        self.handle.end()


class _WorkSpan(Span):
    def __init__(self, name: str, handle: SpanHandle) -> None:
        super().__init__(handle)
        self.name = name
        self.spans_left = _SPANS_MAX
        self.joined: SpanHandle | None = None
        self.has_ended = False

    def __enter__(self) -> SpanHandle:
        self._work_token = _work.set(self)
        return super().__enter__()

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self.leave()
        self.has_ended = True
        _work.reset(self._work_token)
        super().__exit__(kind, error, trace)

    def reserve_span(self) -> bool:
        """Count a child span against the limit. Return False if it must not be recorded."""
        if self.spans_left <= 0 or not sampled_traceparent():
            return False
        self.spans_left -= 1
        return True

    def leave(self) -> None:
        """Leave any joined trace and return to the original one."""
        if self.joined is not None:
            self.joined.end()
            self.joined = None
            _current.set(self.handle.traceparent)
            self.handle.activate()


def work_span(
    name: str, kind: str, parent: str | None, attributes: Attributes
) -> AbstractContextManager[SpanHandle | None]:
    """Return a span for a unit of work, starting a new trace unless `parent` is a valid `traceparent`.

    `kind` is SERVER, CONSUMER or CLIENT.
    """
    if _recorder is None:
        return _NO_SPAN
    return _WorkSpan(name, _recorder.start_span(name, kind, _parse_traceparent(parent or "") or "", attributes))


def client_span(name: str, attributes: Attributes) -> AbstractContextManager[SpanHandle | None]:
    """Return a span for an outgoing request in the current unit of work."""
    current_work = _work.get()
    if _recorder is None or current_work is None or not current_work.reserve_span():
        return _NO_SPAN
    return Span(_recorder.start_span(name, "CLIENT", _current.get(), attributes))


def set_attribute(name: str, value: str | int, *, is_failure: bool = False) -> None:
    """Set an attribute on the current work span. `is_failure` also records the value as its error code."""
    current_work = _work.get()
    if current_work is not None and not current_work.has_ended:
        span = current_work.joined or current_work.handle
        span.set_attribute(name, value)
        if is_failure:
            span.fail(str(value))


def join(earlier_trace: str) -> None:
    """Continue the current work in an earlier trace from `sampled_traceparent`, or in its own if that is empty.

    The work gets a second span in the earlier trace, and the two spans link to each other.
    """
    current_work = _work.get()
    if _recorder is None or current_work is None or current_work.has_ended or earlier_trace[:35] == _current.get()[:35]:
        return
    current_work.leave()
    if earlier_trace and earlier_trace[:35] != current_work.handle.traceparent[:35] and current_work.spans_left > 0:
        current_work.spans_left -= 1
        joined = current_work.joined = _recorder.start_span(current_work.name, "INTERNAL", earlier_trace, {})
        joined.link(current_work.handle)
        current_work.handle.link(joined)
        _current.set(joined.traceparent)
        joined.activate()  # until the enclosing span ends


# --- HTTP and store instrumentation -----------------------------------------------------------------------------------


def server_middlewares() -> list[Middleware]:
    """Return the middlewares that trace incoming requests. They must precede the one that logs requests."""
    return [_server_middleware] if is_recording() else []


def client_middlewares() -> list[aiohttp.ClientMiddlewareType]:
    return [_client_middleware] if is_recording() else []


def trace_store(store: kvstore.Client) -> None:
    """Record a span for each of this client's requests."""
    if _recorder is not None:
        kvstore.instrument(store, _recorder.store_provider)


@web.middleware
async def _server_middleware(request: web.Request, handler: Handler) -> web.StreamResponse:
    if request.path in (*PROBE_PATHS, "/v1/events"):  # subscribers poll every second
        start_trace(request.headers.get(HEADER))
        return await handler(request)
    method = request.method if request.method in aiohttp.hdrs.METH_ALL else "_OTHER"
    resource = request.match_info.route.resource
    route = "" if resource is None else resource.canonical
    attributes = {"http.request.method": method, "http.route": route}
    with work_span(f"{method} {route}".strip(), "SERVER", request.headers.get(HEADER), attributes) as span:
        try:
            response = await handler(request)
        except web.HTTPException as error:
            _record_status(span, error.status, 500)
            http_exception = error
        else:
            _record_status(span, response.status, 500)
            return response
    raise http_exception


async def _client_middleware(request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType) -> aiohttp.ClientResponse:
    with client_span(
        request.method, {"http.request.method": request.method, "server.address": request.url.host or ""}
    ) as span:
        if traceparent():
            request.headers[HEADER] = traceparent()
        response = await send(request)
        _record_status(span, response.status, 400)
        return response


def _record_status(span: SpanHandle | None, status: int, error_threshold: int) -> None:
    if span is not None:
        span.set_attribute("http.response.status_code", status)
        if status >= error_threshold:
            span.fail(str(status))


def _admit_store_span() -> bool:
    current_work = _work.get()
    # A task started by a request may keep polling after the request has ended.
    return current_work is not None and not current_work.has_ended and current_work.reserve_span()
