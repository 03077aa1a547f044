"""Runs one instance of the service. All state is in the store, so an instance can be killed at any time."""

import asyncio
import os

from aiohttp import web
from opentelemetry import trace
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor

import kvstore

from .app import Loyalty
from .shop import follow


async def main() -> None:
    users_url = os.environ.get("USERS_URL", "http://127.0.0.1:8001")
    orders_url = os.environ.get("ORDERS_URL", "http://127.0.0.1:8002")
    users_token = os.environ["USERS_TOKEN"]
    orders_token = os.environ["ORDERS_TOKEN"]
    async with kvstore.connect() as kv:  # reads KVSTORE_URL
        if os.environ.get("OTEL_EXPORTER_OTLP_ENDPOINT"):
            provider = TracerProvider(resource=Resource.create({"service.name": "loyalty"}))
            provider.add_span_processor(BatchSpanProcessor(OTLPSpanExporter()))
            trace.set_tracer_provider(provider)
            kvstore.instrument(kv)
        loyalty = Loyalty(kv, users_url)
        await loyalty.rewards.build_indexes()
        runner = web.AppRunner(loyalty.app)
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", int(os.environ.get("PORT", "8010"))).start()
        on_event = loyalty.on_event
        on_caught_up = loyalty.sessions.on_caught_up
        async with asyncio.TaskGroup() as tasks:  # if a follower fails, the process exits
            tasks.create_task(follow(kv, ("loyalty", "users-cursor"), users_url, users_token, on_event, on_caught_up))
            tasks.create_task(follow(kv, ("loyalty", "orders-cursor"), orders_url, orders_token, on_event))


if __name__ == "__main__":
    asyncio.run(main())
