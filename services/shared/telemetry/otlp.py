"""Exports spans with the OpenTelemetry SDK. Imported only if an OTLP endpoint is configured.

A background thread sends spans from a bounded queue, so a slow or dead collector loses spans but delays no requests.

**Sampling.** Anyone can send a `traceparent`, so neither its flag nor its raw trace id can be trusted. Sampling uses a
keyed hash of the trace id instead. Processes that share the key sample the same traces without trusting each other, and
an attacker cannot predict which.
"""

from __future__ import annotations

import atexit
import hmac
import math
import threading
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final

from opentelemetry import trace
from opentelemetry.context import Context, attach, detach
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor
from opentelemetry.sdk.trace.sampling import ALWAYS_OFF, ALWAYS_ON, Decision, Sampler, SamplingResult

import kvstore
from services.shared.private_files import read_env

_FLUSH_TIMEOUT_S: Final = 1.0  # at shutdown; the SDK's default is 30 s
_SECRET_CHARS_MIN: Final = 16


class Recorder:
    """Creates a process's spans. Raises `kvstore.StartupError` if the configuration is invalid."""

    def __init__(self, service: str, admit_store_span: Callable[[], bool]) -> None:
        sampler = _KeyedSampler(_sampling_ratio(), read_env("TRACES_SECRET"))
        try:
            processor = BatchSpanProcessor(OTLPSpanExporter())
        except ValueError as error:
            raise kvstore.StartupError(f"invalid OTEL_ variable: {error}") from None
        resource = Resource.create({"service.name": read_env("OTEL_SERVICE_NAME") or service})
        provider = TracerProvider(sampler, resource, shutdown_on_exit=False)
        provider.add_span_processor(processor)
        self.store_provider = TracerProvider(_ConditionalSampler(admit_store_span), resource, shutdown_on_exit=False)
        self.store_provider.add_span_processor(processor)
        self._tracer = provider.get_tracer("services")
        self._closing = threading.Event()

        def shut_down() -> None:
            self._closing.wait()
            provider.shutdown()

        # Start the thread now, because that is not possible during interpreter shutdown.
        self._closer = threading.Thread(target=shut_down, name="traces", daemon=True)
        self._closer.start()
        atexit.register(self.close)

    def close(self, wait_s: float = _FLUSH_TIMEOUT_S) -> None:
        atexit.unregister(self.close)
        self._closing.set()
        self._closer.join(wait_s)

    def start_span(self, name: str, kind: str, parent: str, attributes: Mapping[str, str | int]) -> SpanHandle:
        """Start a span. `kind` names a `SpanKind`. `parent` is a valid `traceparent`, or empty for a new trace."""
        context = Context()
        if parent:
            parent_context = trace.SpanContext(
                int(parent[3:35], 16), int(parent[36:52], 16), is_remote=kind != "CLIENT"
            )
            context = trace.set_span_in_context(trace.NonRecordingSpan(parent_context), context)
        span = self._tracer.start_span(name, context, trace.SpanKind[kind])
        span.set_attributes(attributes)
        return SpanHandle(span)


class SpanHandle:
    """A started span, which records nothing if its trace is not sampled."""

    def __init__(self, span: trace.Span) -> None:
        self._span = span
        self.set_attribute = span.set_attribute
        self.end = span.end
        ids = span.get_span_context()
        self.traceparent = f"00-{ids.trace_id:032x}-{ids.span_id:016x}-0{ids.trace_flags.sampled:d}"

    def activate(self) -> Callable[[], None]:
        """Make this OpenTelemetry's current span, and return a function that restores the previous one."""
        return partial(detach, attach(trace.set_span_in_context(self._span)))

    def fail(self, code: str) -> None:
        self._span.set_attribute("error.type", code)
        self._span.set_status(trace.StatusCode.ERROR)

    def link(self, other: SpanHandle) -> None:
        self._span.add_link(other._span.get_span_context())


class _ConditionalSampler(Sampler):
    def __init__(self, condition: Callable[[], bool]) -> None:
        self._condition = condition

    def should_sample(self, *args: Any, **kwargs: Any) -> SamplingResult:
        return (ALWAYS_ON if self._condition() else ALWAYS_OFF).should_sample(*args, **kwargs)

    def get_description(self) -> str:
        return "Conditional"


class _KeyedSampler(Sampler):
    def __init__(self, ratio: float, secret: str) -> None:
        if 0 < ratio < 1 and len(secret) < _SECRET_CHARS_MIN:
            raise kvstore.StartupError(
                "without a secret, clients could choose which traces are recorded: set TRACES_SECRET to the same "
                f"value of {_SECRET_CHARS_MIN} or more random characters in all processes"
            )
        self._threshold = int(ratio * 2**64)
        self._key = secret.encode()

    def should_sample(self, parent_context: Context | None, trace_id: int, *args: Any, **kwargs: Any) -> SamplingResult:
        hashed = int.from_bytes(hmac.digest(self._key, trace_id.to_bytes(16), "sha256")[:8])
        return SamplingResult(Decision.RECORD_AND_SAMPLE if hashed < self._threshold else Decision.DROP)

    def get_description(self) -> str:
        return "KeyedTraceIdRatio"


def _sampling_ratio() -> float:
    sampler = read_env("OTEL_TRACES_SAMPLER").lower().removeprefix("parentbased_") or "always_on"
    ratios = {"always_on": "1", "always_off": "0", "traceidratio": read_env("OTEL_TRACES_SAMPLER_ARG") or "1"}
    try:
        ratio = float(ratios[sampler])
    except (KeyError, ValueError):
        ratio = math.nan
    if not 0 <= ratio <= 1:
        raise kvstore.StartupError(
            "set OTEL_TRACES_SAMPLER to always_on, always_off or traceidratio, and OTEL_TRACES_SAMPLER_ARG to a number "
            "from 0 to 1"
        )
    return ratio
