"""Runs a service like `python -m services`, with a test card and an anonymous endpoint that burns 100 ms."""

from __future__ import annotations

import asyncio
import runpy
import time
from typing import Any

from aiohttp import web

from services.pages.visitor import cookie
from services.shared.http.in_flight import read_body
from services.shared.http.streams import is_disconnected
from services.shared.serving import app

_create_public_app = app.create_public_app


async def _burn(request: web.Request) -> None:
    deadline_s = time.thread_time() + 0.1
    while time.thread_time() < deadline_s and not is_disconnected(request):  # spares the next test
        pass


async def _handle(request: web.Request) -> web.Response:
    moment = request.match_info["moment"]
    if moment == "after-await":
        await asyncio.sleep(0.01)
    elif moment == "after-body":
        await read_body(request)
    await (asyncio.create_task(_burn(request)) if moment == "in-child" else _burn(request))
    return web.Response(text="burnt")


def _create_costly_app(*arguments: Any, **options: Any) -> web.Application:
    application = _create_public_app(*arguments, **options)
    application.router.add_post("/burn/{moment}", _handle)
    return application


if __name__ == "__main__":
    app.create_public_app = _create_costly_app
    vars(cookie)["_PROXY_HEADERS"] = ()  # otherwise cookies would need https
    runpy.run_module("bench.crowd.pages", run_name="__main__")
