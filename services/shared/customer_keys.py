"""Checks, unlocks and rotates a service's encryption keys."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Final

import structlog
from aiohttp import web

import kvstore
from services.shared.store.connecting import connect_command
from services.shared.store.master_keys import MASTER_KEY, add_master_key
from services.shared.store.migrations import Migrations
from services.shared.store.owners import Service
from services.shared.store.personal_data import POLL_EVERY_S, personal_data

_RETRY_DELAY_S: Final = 1.0

log = structlog.get_logger("services")


async def check_keys_on_startup(store: kvstore.Client, service: Service, _: web.Application) -> AsyncIterator[None]:
    """Check the master key before serving requests. Raises `kvstore.StartupError`.

    If the store is unreachable, keep trying in the background, and stop the process if the key is missing or wrong.
    """
    try:
        await personal_data(store, service).poll()
    except kvstore.StartupError:
        raise
    except kvstore.KvError as error:
        log.warning("cannot check the master key yet", code=error.code)
        task = asyncio.create_task(_check_when_reachable(store, service))
        yield
        task.cancel()
    else:
        yield


async def _check_when_reachable(store: kvstore.Client, service: Service) -> None:
    while True:
        try:
            await personal_data(store, service).poll()
        except kvstore.StartupError as error:
            log.error("master key check failed; stopping the service", error=str(error))
            signal.raise_signal(signal.SIGTERM)
            return
        except kvstore.KvError:
            await asyncio.sleep(_RETRY_DELAY_S)
        else:
            return


async def keep_unlocked(
    store: kvstore.Client, service: Service, on_restore: Callable[[kvstore.Client], Awaitable[object]]
) -> None:
    """Unlock the keys after every restore, rewrapping them with the current master key. Runs until cancelled.

    Do not use with per-customer keys: erasures must be reapplied before those are unlocked. `on_restore` is called
    before unlocking, because the locked keys may be the only evidence of the restore.
    """
    codec = personal_data(store, service)
    while True:
        try:
            await codec.poll()
            if codec.are_locked:
                await on_restore(store)
                await codec.unlock()
        except kvstore.KvError as error:
            log.warning("cannot read the service's keys", code=error.code)
        await asyncio.sleep(POLL_EVERY_S)


async def rotate_master_key(endpoints: str, migrations: Migrations) -> str:
    """Rewrap a service's keys with a new master key, and return instructions. Raises `kvstore.StartupError`."""
    service = migrations.service
    async with connect_command(endpoints, migrations) as store:
        codec = personal_data(store, service)
        await codec.check_unlocked()
        path = add_master_key(service)
        if await codec.uses_current_master_key():
            raise kvstore.StartupError(
                f"nothing was changed, because the first key in {MASTER_KEY[service]} is already in use. You must keep "
                "that key and the others. If an earlier run has just switched to it, only check that every process has "
                "it (on one server, run `sudo deploy/server.sh install`). To rotate, put the new key first, as in "
                "'NEW OLD', restart the processes, and run this command again",
                code="master_key_unchanged",
            )
        await codec.rewrap()
    copy_hint = (
        f"Added a new key at the top of {path}. Copy the file to every host that runs this service.\n" if path else ""
    )
    return (
        f"{copy_hint}Keep the old key for as long as you may need earlier backups. Once it is deleted, the personal "
        "data in those backups becomes unreadable."
    )
