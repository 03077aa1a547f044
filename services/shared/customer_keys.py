"""Checks, unlocks and rotates a service's encryption keys, for its processes and commands."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from typing import Any, Final

import structlog
from aiohttp import web

import kvstore
from services.shared.http.in_flight import STATE
from services.shared.store.connecting import connect_command
from services.shared.store.master_keys import add_master_key
from services.shared.store.migrations import Migrations
from services.shared.store.owners import Service
from services.shared.store.personal_data import POLL_EVERY_S, personal_data

_AGAIN_S: Final = 1.0

log = structlog.get_logger("services")


async def keys_checked(store: kvstore.Client, service: Service, _: web.Application) -> AsyncIterator[None]:
    """Check the master key before the service takes requests. If the store cannot be reached now, check it as soon as
    it can, and stop the process if the key is missing or wrong. Raises `kvstore.StartupError`."""
    try:
        await personal_data(store, service).poll()
    except kvstore.StartupError:
        raise
    except kvstore.KvError as error:
        log.warning("cannot check the master key yet", code=error.code)
        checking = asyncio.create_task(_check(store, service))
        yield
        checking.cancel()
    else:
        yield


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


async def _check(store: kvstore.Client, service: Service) -> None:
    while True:
        try:
            await personal_data(store, service).poll()
        except kvstore.StartupError as error:
            log.error("the service stops", error=str(error))
            signal.raise_signal(signal.SIGTERM)
            return
        except kvstore.KvError:
            await asyncio.sleep(_AGAIN_S)
        else:
            return


async def keep_unlocked(
    store: kvstore.Client, service: Service, notice: Callable[[kvstore.Client], Awaitable[object]]
) -> None:
    """Unlock the keys after each restore, until the task is cancelled. That puts them under the current master key.
    This is for a service without keys of customers: it has nothing to erase first. `notice` is called before,
    because the keys may be the only sign of the restore."""
    personal = personal_data(store, service)
    while True:
        try:
            await personal.poll()
            if personal.are_locked:
                await notice(store)
                await personal.unlock()
        except kvstore.KvError as error:
            log.warning("cannot read the service's keys now", code=error.code)
        await asyncio.sleep(POLL_EVERY_S)


async def rotate_master_key(endpoints: str, migrations: Migrations) -> str:
    """Protect a service's keys with a new master key. Returns what to tell the operator."""
    service = migrations.service
    async with connect_command(endpoints, migrations) as store:
        personal = personal_data(store, service)
        await personal.check_unlocked()
        path = add_master_key(service)
        await personal.wrap_again()
    copy = f"{path} has a new key in its first line. Copy the file to all machines with this service.\n" if path else ""
    return (
        f"{copy}Keep the old key as long as you may need a backup from before today. When you delete it, nobody can "
        "read the personal data in these backups any more."
    )
