"""Runs background work for as long as an application runs: its migrations first, and then all other work."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine
from typing import Any

import structlog
from aiohttp import web

import kvstore
from services.shared.http.in_flight import STATE
from services.shared.store.migrations import Migrations

log = structlog.get_logger("services")


async def kept_migrated(store: kvstore.Client, migrations: Migrations, app: web.Application) -> AsyncIterator[None]:
    """Run `Migrations.running` as a context of `cleanup_ctx`. Add it before those of `beside`."""
    async with migrations.running(store, app[STATE].migrated):
        yield


def beside(
    work: Callable[[], Coroutine[Any, Any, None]], *, drains_with: web.Application | None = None, at_once: bool = False
) -> Callable[[web.Application], AsyncIterator[None]]:
    """Return a context for `cleanup_ctx`, in which `work` runs as long as the application. It begins when the records
    are migrated, unless `at_once` is true.

    With `drains_with`, the work is cancelled as soon as that application begins to stop. So the running jobs of a
    worker end during the same time as the last requests.
    """
    uncancelled: list[asyncio.Task[None]] = []

    async def cancel(_: web.Application) -> None:
        if uncancelled:  # a second cancellation would cut the jobs off
            uncancelled.pop().cancel()

    async def when_migrated(app: web.Application) -> None:
        if not at_once and STATE in app:
            await app[STATE].migrated.wait()
        await work()

    async def running(app: web.Application) -> AsyncIterator[None]:
        working = asyncio.create_task(when_migrated(app))
        working.add_done_callback(log_failure)
        uncancelled.append(working)
        yield
        await cancel(app)
        await asyncio.wait((working,))

    if drains_with is not None:
        drains_with.on_shutdown.append(cancel)
    return running


def log_failure(working: asyncio.Task[None]) -> None:
    """Log why the work has failed. Otherwise nobody would know before the process stops."""
    error = None if working.cancelled() else working.exception()
    if error is not None:
        log.error("background work has failed, and begins again when the process starts", error=repr(error))
