from __future__ import annotations

import asyncio
import io
import json
import re

import pytest
import structlog
from aiohttp import web
from aiohttp.test_utils import TestClient, TestServer

import kvstore
from bench.rig.patience import PATIENCE_S
from kvstore import Again
from kvstore.unstable import JobRun
from services.shared.api.endpoints import Api, Call, get
from services.shared.auth.tokens import Tokens
from services.shared.serving import app as web_app
from services.shared.serving.app import create_api_app
from services.shared.store.idempotency import Idempotency
from services.shared.store.owners import Service
from services.shared.telemetry import logs, tracing
from services.shared.telemetry.logs import AccessLog
from services.shared.work import jobs
from services.shared.work.jobs import queue_of
from services.shared.work.worker import Worker
from services.users.authentication.signing_keys import SigningKeys
from tests.support.shop.shop import problem, stable_headers

TRACEPARENT = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"
GENERATED_PATTERN = re.compile(r"00-[0-9a-f]{32}-[0-9a-f]{16}-00\Z")


@pytest.mark.parametrize(
    ("header", "expected"),
    [
        (TRACEPARENT, TRACEPARENT),
        # For future versions, only the known fields are used.
        (f"cc{TRACEPARENT[2:]}", TRACEPARENT),
        (f"cc{TRACEPARENT[2:]}-what-the-future-brings", TRACEPARENT),
        (f"{TRACEPARENT}-no-field-of-today", None),
        (f"ff{TRACEPARENT[2:]}", None),
        (TRACEPARENT.upper(), None),
        (TRACEPARENT[:-1], None),
        (f"{TRACEPARENT}\n", None),
        (f" {TRACEPARENT}", None),
        (f"00-{'0' * 32}-00f067aa0ba902b7-01", None),
        (f"00-4bf92f3577b34da6a3ce929d0e0e4736-{'0' * 16}-01", None),
        (f"cc{TRACEPARENT[2:]}-{'x' * 1000}", None),
        ("", None),
        (None, None),
    ],
)
def test_valid_traceparent_is_kept_and_invalid_one_is_replaced(header: str | None, expected: str | None) -> None:
    trace = tracing.start_trace(header)
    assert tracing.traceparent() == trace
    if expected is None:
        assert GENERATED_PATTERN.match(trace)
        assert tracing.start_trace(header) != trace
    else:
        assert trace == expected
    tracing.resume("")


class Things:
    def __init__(self, store: kvstore.Client) -> None:
        self._store = store

    @get("/later", {204: None})
    async def later(self, call: Call) -> web.Response:
        """Enqueue a job"""
        await self._store.txn(success=[jobs.put(Service.ORDERS, "later", "1")])
        return web.Response(status=204)

    @get("/broken", {204: None})
    async def broken(self, call: Call) -> web.Response:
        """Fail"""
        raise RuntimeError("as if")


async def test_trace_continues_from_a_request_to_its_jobs(store: kvstore.Client) -> None:
    stream = io.BytesIO()
    access_log = AccessLog("things", stream)
    api = Api("Things", "For tests.", Tokens(SigningKeys(store)), Idempotency(store, Service.ORDERS))
    api.add(Things(store), tag="Things")
    async with TestClient(TestServer(create_api_app(store, api, access_log))) as client:
        response = await client.get("/later", headers={"traceparent": TRACEPARENT})
        assert response.status == 204
        # The next request on this connection runs in the same task, but must not inherit the context.
        other = await client.get("/livez")
        assert "traceparent" not in stable_headers(response)
        assert "traceparent" not in stable_headers(other)
    access_log.flush()
    lines = [json.loads(line) for line in stream.getvalue().splitlines()]
    assert lines[0]["traceparent"] == TRACEPARENT
    assert GENERATED_PATTERN.match(lines[1]["traceparent"])

    seen: list[tuple[str, str]] = []
    done = asyncio.Event()

    async def first_job(run: JobRun) -> None:
        seen.append(("later", tracing.traceparent()))
        if run.job.attempt == 0:
            raise Again("not_yet", after_s=0.0)
        assert await run.finish(success=[jobs.put(Service.ORDERS, "last", "1")])

    async def last_job(run: JobRun) -> None:
        seen.append(("last", tracing.traceparent()))
        assert await run.finish()
        done.set()

    worker_task = asyncio.create_task(
        Worker(store, queue_of(Service.ORDERS), {"later": first_job, "last": last_job}).run()
    )
    try:
        async with asyncio.timeout(PATIENCE_S):
            await done.wait()
    finally:
        worker_task.cancel()
        await asyncio.wait([worker_task])
    assert seen == [("later", TRACEPARENT), ("later", TRACEPARENT), ("last", TRACEPARENT)]


async def test_errors_are_logged_with_their_trace(store: kvstore.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    events: list[dict[str, object]] = []

    def capture(logger: object, method: str, event: structlog.typing.EventDict) -> structlog.typing.EventDict:
        events.append(dict(event))
        raise structlog.DropEvent

    monkeypatch.setattr(web_app, "log", structlog.wrap_logger(None, processors=[logs.add_traceparent, capture]))
    api = Api("Things", "For tests.", Tokens(SigningKeys(store)), Idempotency(store, Service.ORDERS))
    api.add(Things(store), tag="Things")
    async with TestClient(TestServer(create_api_app(store, api))) as client:
        await problem(await client.get("/broken", headers={"traceparent": TRACEPARENT}), 500, "internal")
    assert [(line["event"], line["traceparent"]) for line in events] == [("unexpected error", TRACEPARENT)]
