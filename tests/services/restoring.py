"""Restores a backup, starts a shop on it, and confirms the restore."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from kvstore.cli.main import run
from tests.support.shop.paid_shop import PaidShop, revoke_worker_leases
from tests.support.shop.shop import Outbox, Person
from tests.support.stores import embedded_store


async def restore_backup(file: Path) -> Path:
    directory = file.with_name(f"{file.name}-{time.monotonic_ns()}")
    assert await asyncio.to_thread(run, ["restore", str(file), "--data-dir", str(directory)]) == 0
    return directory


@asynccontextmanager
async def restored_shop(backup: Path, outbox: Outbox | None = None) -> AsyncIterator[PaidShop]:
    """Restore a backup and start a shop on it, reusing the provider's books in the backup's directory."""
    async with embedded_store(await restore_backup(backup)) as store:
        await revoke_worker_leases(store)
        async with PaidShop(store, backup.parent, all_methods=True, mailer=outbox) as paid_shop:
            yield paid_shop


async def confirm_restore(paid_shop: PaidShop, admin: Person) -> None:
    await paid_shop.post_ok(
        admin, "/v1/restore/confirm", {"noticed_at": (await paid_shop.get("/v1/restore", admin))["noticed_at"]}
    )
