"""OpenTelemetry spans for requests and jobs. Only `kvstore.instrument` loads this module.

Errors are recorded by their code or class alone, because their messages may contain keys and values.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext

from opentelemetry import context, trace
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from kvstore.protocol.errors import KvError

_PROPAGATOR = TraceContextTextMapPropagator()
_SUPPRESSED = context.create_key("kvstore-suppressed")


class Spans:
    def __init__(self, provider: trace.TracerProvider | None, version: str) -> None:
        self._tracer = trace.get_tracer("kvstore", version, provider)

    def request(self, request: object) -> AbstractContextManager[object]:
        if context.get_value(_SUPPRESSED):
            return nullcontext()
        name = type(request).__name__
        return self._span(name, trace.SpanKind.CLIENT, {"db.system.name": "kvstore", "db.operation.name": name})

    def suppressed(self) -> AbstractContextManager[None]:
        """Return a context manager in which only jobs are traced, so that a worker's polling creates no spans."""
        return _use_context(context.set_value(_SUPPRESSED, True))

    def traceparent(self) -> str:
        headers: dict[str, str] = {}
        _PROPAGATOR.inject(headers)
        return headers.get("traceparent", "")

    async def process(self, queue: str, traceparent: str, attempt: Callable[[], Awaitable[str]]) -> None:
        """Run `attempt`, which returns its error code if it fails, in the job's trace or else in a new one."""
        attributes = {
            "messaging.system": "kvstore",
            "messaging.operation.name": "process",
            "messaging.operation.type": "process",
            "messaging.destination.name": queue,
        }
        parent = _PROPAGATOR.extract({"traceparent": traceparent}, context.Context())
        with _use_context(parent), self._span(f"process {queue}", trace.SpanKind.CONSUMER, attributes) as span:
            if code := await attempt():
                _mark_failed(span, code)

    @contextmanager
    def _span(self, name: str, kind: trace.SpanKind, attributes: dict[str, str]) -> Iterator[trace.Span]:
        with self._tracer.start_as_current_span(
            name, kind=kind, attributes=attributes, record_exception=False, set_status_on_exception=False
        ) as span:
            try:
                yield span
            except Exception as error:
                if isinstance(error, KvError):
                    span.set_attribute("db.response.status_code", error.code)
                _mark_failed(span, error.code if isinstance(error, KvError) else type(error).__name__)
                raise


def _mark_failed(span: trace.Span, code: str) -> None:
    span.set_attribute("error.type", code)
    span.set_status(trace.StatusCode.ERROR)


@contextmanager
def _use_context(new_context: context.Context) -> Iterator[None]:
    token = context.attach(new_context)
    try:
        yield
    finally:
        context.detach(token)
