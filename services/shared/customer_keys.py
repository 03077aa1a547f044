"""Checks, unlocks and rotates a service's encryption keys, for its processes and commands."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Final

import structlog
from aiohttp import web

import kvstore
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
