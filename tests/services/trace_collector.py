"""An in-process OTLP collector that keeps the spans it receives."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from aiohttp import web
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest

from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from services.shared.telemetry import tracing

ENDPOINT_VARIABLE = "OTEL_EXPORTER_OTLP_ENDPOINT"
StartRecording = Callable[..., None]


class Collector(NamedTuple):
    """An OTLP/HTTP receiver that stores request bodies and the spans in them."""

    bodies: list[bytes]
    spans: list[Any]

    async def handle_export(self, request: web.Request) -> web.Response:
        self.bodies.append(await request.read())
        for resource in ExportTraceServiceRequest.FromString(self.bodies[-1]).resource_spans:
            self.spans.extend(span for scope in resource.scope_spans for span in scope.spans)
        return web.Response()

    async def span(self, name: str) -> Any:
        async def has_arrived() -> bool:
            return any(span.name == name for span in self.spans)

        await until(has_arrived, PATIENCE_S, f"the span {name}")
        return next(span for span in self.spans if span.name == name)

    async def flush(self) -> None:
        """Wait until all spans that have ended so far have arrived."""
        with tracing.work_span(name := f"mark {len(self.spans)}", "SERVER", None, {}):
            pass
        await self.span(name)

    def paths(self, trace_id: bytes) -> set[str]:
        """Return each span of a trace with its ancestors, as `root > child > span`."""
        by_id = {span.span_id: span for span in self.spans if span.trace_id == trace_id}

        def path(span: Any) -> str:
            parent = by_id.get(span.parent_span_id)
            return f"{path(parent)} > {span.name}" if parent is not None else str(span.name)

        return set(map(path, by_id.values()))
