"""Runs migrations and background tasks for the lifetime of an application."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from typing import Any, Final

import structlog
from aiohttp import web

import kvstore
from services.shared.http.in_flight import STATE
from services.shared.problems import Problem
from services.shared.store.migrations import Migrations

_PAUSE_AFTER_ERROR_S: Final = 60.0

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


async def keep_index_current(update: Callable[[], Awaitable[bool]], interval_s: float) -> None:
    """Run `update` periodically, repeating it immediately while it returns False."""
    while True:
        await asyncio.sleep(interval_s)
        try:
            while not await update():
                pass
        except (kvstore.KvError, Problem) as error:
            log.warning("store unavailable, cannot update the search index", code=error.code)
        except Exception as error:  # a damaged record must not stop the service
            log.error("failed to update the search index", exc_info=error)
            await asyncio.sleep(_PAUSE_AFTER_ERROR_S)


def log_failure(task: asyncio.Task[None]) -> None:
    """Log a task's exception, which would otherwise go unnoticed until shutdown."""
    error = None if task.cancelled() else task.exception()
    if error is not None:
        log.error("background task failed and will not run until the process restarts", error=repr(error))
