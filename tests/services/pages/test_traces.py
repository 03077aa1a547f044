"""Tracing as seen by an OTLP collector. A sale forms a single trace, and disabled tracing costs nothing."""

from __future__ import annotations

import asyncio
import os
import socket
import subprocess
import sys
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

import kvstore
from bench.rig.patience import PATIENCE_S
from services.orders.records.public_events import EVENT_LOG
from services.shared.events.sending import ALL_NETWORKS, send, webhook_session
from services.shared.events.signatures import new_secret
from services.shared.telemetry import tracing
from tests.services.pages.conftest import Pages
from tests.services.trace_collector import ENDPOINT_VARIABLE, Collector, StartRecording
from tests.support.shop.paid_shop import PaidShop
from tests.support.shop.shop import PASSWORD

pytestmark = pytest.mark.integration


async def test_sale_forms_a_single_trace(collector: Collector, store: kvstore.Client, tmp_path: Path) -> None:
    async with PaidShop(store, tmp_path, with_users=True) as paid_shop, AsyncExitStack() as stack:
        await paid_shop.shop.stock(paid_shop.staff, "cup", 10, price=1250)
        await (pages := Pages(store, paid_shop, stack)).serve()
        customer = await pages.customer("grace@example.com", "Grace Hopper")
        await customer.buy({"cup": 1}, "tok_declined")
        await customer.wait_for_text("The bank declined the card")
        await customer.submit("pay", {"way": "sandbox:tok_ok"})
        await customer.wait_for_text("Paid €12.50", "#sums")
        await customer.open("/grace@example.com?q=Hopper")
        await collector.span("POST /v1/webhooks/{provider}")
        [event, *_] = (await EVENT_LOG.read(store, "", 1, ["order.placed"])).events
        async with webhook_session(ALL_NETWORKS) as session:  # any server will do as a receiver
            await send(session, str(paid_shop.psp.make_url("/v1/tokens?Hopper")), [new_secret()], event, {})
    await collector.flush()

    sale = await collector.span("POST /checkout")
    paths = collector.paths(sale.trace_id)
    order_path = "POST /checkout > POST > POST /v1/orders"
    charge_path = "job payment > provider authorise > POST /v1/charges"
    assert {f"{order_path} > Txn", f"{order_path} > {charge_path}"} <= paths
    assert f"{order_path} > POST /v1/orders/{{id}}/payments > {charge_path}" in paths, (
        "the second payment is missing from the trace"
    )
    assert {f"{order_path} > POST /v1/orders/{{id}}/payments > Txn", f"{order_path} > job payment > Txn"} <= paths
    assert f"{order_path} > webhook order.placed > POST /v1/tokens" in paths
    assert all(path.startswith("POST /checkout") for path in paths), "found an orphaned span"
    assert {span.trace_id for span in collector.spans if span.name == "POST /v1/charges"} == {sale.trace_id}
    assert any(path.endswith("POST /v1/charges > POST > POST /v1/webhooks/{provider}") for path in paths)
    retry = await collector.span("POST /orders/{id}")
    assert sale.trace_id in {
        link.trace_id for span in collector.spans if span.trace_id == retry.trace_id for link in span.links
    }
    registration_paths = collector.paths((await collector.span("POST /register")).trace_id)
    assert "POST /register > POST > POST /v1/users > Txn" in registration_paths
    exported = b"".join(collector.bodies)
    assert [word for word in ("grace", "Hopper", "tok_", "Bearer", "eyJ", PASSWORD) if word.encode() in exported] == []


async def test_spans_per_request_are_bounded(collector: Collector, store: kvstore.Client) -> None:
    tracing.trace_store(store)
    await store.get(b"a poll")
    with tracing.work_span("stream", "SERVER", None, {}):
        with pytest.raises(kvstore.Refused):
            await store.add(b"secret", -1, min=0)
        for _ in range(1000):
            with tracing.client_span("call", {}):
                pass
    with tracing.work_span("request", "SERVER", None, {}):
        late_read = asyncio.create_task(store.get(b"after the request"))
    await late_read
    await collector.flush()
    assert [span.name for span in collector.spans][:-1] == ["Add", *["call"] * 499, "stream", "request"]
    assert b"out_of_range" in collector.bodies[0]
    assert b"db.system.name" in collector.bodies[0]
    assert b"secret" not in collector.bodies[0]


def test_client_cannot_force_sampling(record: StartRecording) -> None:
    def sampled_ids(secret: str, flags: str) -> set[int]:
        record(OTEL_TRACES_SAMPLER="parentbased_traceidratio", OTEL_TRACES_SAMPLER_ARG="0.1", TRACES_SECRET=secret)
        assert tracing._recorder is not None
        tracing._recorder.close(PATIENCE_S)  # only the decisions matter
        spans = {
            n: tracing._recorder.start_span("", "SERVER", f"00-{n:032x}-{1:016x}-{flags}", {}) for n in range(1, 501)
        }
        return {number for number, span in spans.items() if span.traceparent.endswith("-01")}

    baseline = sampled_ids("a" * 16, "01")
    assert 30 < len(baseline) < 70
    assert baseline == sampled_ids("a" * 16, "00") != sampled_ids("b" * 16, "01")


@pytest.mark.parametrize(
    ("variables", "hint"),
    [
        ({ENDPOINT_VARIABLE: "collector:4317"}, "http://127.0.0.1:4318"),
        ({"OTEL_EXPORTER_OTLP_PROTOCOL": "grpc"}, "http/protobuf"),
        ({"OTEL_TRACES_SAMPLER": "jaeger_remote"}, "always_on"),
        ({"OTEL_TRACES_SAMPLER": "traceidratio", "OTEL_TRACES_SAMPLER_ARG": "10"}, "from 0 to 1"),
        ({"OTEL_TRACES_SAMPLER": "traceidratio", "OTEL_TRACES_SAMPLER_ARG": "0.1"}, "TRACES_SECRET"),
        ({"OTEL_BSP_MAX_QUEUE_SIZE": "0"}, "max_queue_size"),
    ],
)
def test_invalid_variable_prevents_startup(record: StartRecording, variables: dict[str, str], hint: str) -> None:
    with pytest.raises(kvstore.StartupError, match=hint):
        record(**variables)


def test_missing_dependency_prevents_startup(record: StartRecording, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(sys.modules, "services.shared.telemetry.otlp", raising=False)
    monkeypatch.setitem(sys.modules, "opentelemetry", None)
    with pytest.raises(kvstore.StartupError, match="-m pip install opentelemetry-sdk"):
        record()


PROGRAM = """
import os, sys, kvstore
import services.orders.app, services.orders.worker, services.pages.app, services.users.app
from services.shared.serving import app
from services.shared.telemetry import logs, tracing

logs.configure_logs("orders")
tracing.trace_store(store := kvstore.connect("127.0.0.1:1"))
public_app = app.create_public_app(store)
assert tracing._server_middleware not in public_app.middlewares
assert (store.around_request, tracing.client_middlewares()) == (None, [])
assert not [name for name in sys.modules if name.startswith(("opentelemetry", "google.protobuf"))]

os.environ.update(OTEL_EXPORTER_OTLP_ENDPOINT=sys.argv[1], OTEL_EXPORTER_OTLP_TIMEOUT="3600")
logs.configure_logs("orders")
for _ in range(5000):
    with tracing.work_span("request", "SERVER", None, {}) as span:
        assert span is not None
"""


@pytest.mark.slow
def test_tracing_loads_only_if_configured_and_never_blocks_on_collector() -> None:
    with socket.create_server(("127.0.0.1", 0)) as hung_collector:
        command = [sys.executable, "-c", PROGRAM, f"http://127.0.0.1:{hung_collector.getsockname()[1]}"]
        environment = {name: value for name, value in os.environ.items() if not name.startswith("OTEL_")}
        result = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=PATIENCE_S)
    assert (result.returncode, result.stderr) == (0, "")
    assert 1 <= len(result.stdout.splitlines()) <= 5, "dropped spans must be logged, but not individually"
