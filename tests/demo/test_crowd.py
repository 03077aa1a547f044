"""The crowd that precedes a flash sale."""

from __future__ import annotations

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from demo.scenario import crowd
from services.pages.serving.queue_page import STATUS_PATH


async def test_crowd_ends_only_when_its_tickets_are_skipped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(crowd, "_POLL_INTERVAL_S", 0)
    numbers = [0, 5, 9, 9]

    async def serve_status(request: web.Request) -> web.Response:
        return web.json_response({"issued": 9, "serving": numbers.pop(0)})

    app = web.Application()
    app.router.add_get(STATUS_PATH, serve_status)
    async with TestServer(app) as server:
        await crowd.run_crowd(str(server.make_url("")), "mug", duration_s=0)
    assert numbers == [9]
