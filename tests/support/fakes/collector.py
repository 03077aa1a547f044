"""An OTLP/HTTP collector on the standard port, which prints the name of each span that it receives."""

from aiohttp import web
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest


async def _print_spans(request: web.Request) -> web.Response:
    for resource in ExportTraceServiceRequest.FromString(await request.read()).resource_spans:
        for scope in resource.scope_spans:
            for span in scope.spans:
                print(span.name, flush=True)
    return web.Response()


if __name__ == "__main__":
    app = web.Application()
    app.router.add_post("/v1/traces", _print_spans)
    web.run_app(app, host="127.0.0.1", port=4318, print=None)
