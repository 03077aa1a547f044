"""Runs migrations and background tasks for the lifetime of an application."""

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
    """Run migrations as a `cleanup_ctx` context. Register it before any `background_task`."""
    async with migrations.running(store, app[STATE].migrated):
        yield


def beside(
    work: Callable[[], Coroutine[Any, Any, None]], *, drains_with: web.Application | None = None, at_once: bool = False
) -> Callable[[web.Application], AsyncIterator[None]]:
    """Return a `cleanup_ctx` context that runs `work`, after migrations unless `start_immediately` is set.

    With `drains_with`, the task is cancelled as soon as that application starts shutting down, so that running jobs
    drain concurrently with the last requests.
    """
    uncancelled: list[asyncio.Task[None]] = []

    async def cancel(_: web.Application) -> None:
        if uncancelled:  # a second cancellation would interrupt the draining jobs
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
    """Log a task's exception, which would otherwise go unnoticed until shutdown."""
    error = None if working.cancelled() else working.exception()
    if error is not None:
        log.error("background task failed and will not run until the process restarts", error=repr(error))
