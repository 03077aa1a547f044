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


async def migration_context(store: kvstore.Client, migrations: Migrations, app: web.Application) -> AsyncIterator[None]:
    """Run migrations as a `cleanup_ctx` context. Register it before any `background_task`."""
    async with migrations.running(store, app[STATE].migrated):
        yield


def background_task(
    work: Callable[[], Coroutine[Any, Any, None]],
    *,
    drains_with: web.Application | None = None,
    start_immediately: bool = False,
) -> Callable[[web.Application], AsyncIterator[None]]:
    """Return a `cleanup_ctx` context that runs `work`, after migrations unless `start_immediately` is set.

    With `drains_with`, the task is cancelled as soon as that application starts shutting down, so that running jobs
    drain concurrently with the last requests.
    """
    tasks_to_cancel: list[asyncio.Task[None]] = []

    async def cancel(_: web.Application) -> None:
        if tasks_to_cancel:  # a second cancellation would interrupt the draining jobs
            tasks_to_cancel.pop().cancel()

    async def run_after_migrations(app: web.Application) -> None:
        if not start_immediately and STATE in app:
            await app[STATE].migrated.wait()
        await work()

    async def context(app: web.Application) -> AsyncIterator[None]:
        task = asyncio.create_task(run_after_migrations(app))
        task.add_done_callback(log_failure)
        tasks_to_cancel.append(task)
        yield
        await cancel(app)
        await asyncio.wait((task,))

    if drains_with is not None:
        drains_with.on_shutdown.append(cancel)
    return context


def log_failure(task: asyncio.Task[None]) -> None:
    """Log a task's exception, which would otherwise go unnoticed until shutdown."""
    error = None if task.cancelled() else task.exception()
    if error is not None:
        log.error("background task failed and will not run until the process restarts", error=repr(error))
