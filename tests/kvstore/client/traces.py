"""A tracer provider that keeps its finished spans in memory."""

from __future__ import annotations

from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter


class Traces:
    def __init__(self) -> None:
        exporter = InMemorySpanExporter()
        self.provider = TracerProvider(shutdown_on_exit=False)
        self.provider.add_span_processor(SimpleSpanProcessor(exporter))
        self.span = self.provider.get_tracer("test").start_as_current_span
        self.finished = exporter.get_finished_spans

    def paths(self) -> list[str]:
        """Return each span with its ancestors, as `root > child`, sorted."""
        paths: dict[int, str] = {}
        for span in sorted(self.finished(), key=lambda span: span.start_time or 0):
            paths[span.context.span_id] = f"{paths[span.parent.span_id]} > {span.name}" if span.parent else span.name
        return sorted(paths.values())
