"""Protects what a transaction buffers in the block of a lock that ends before the commit.

    async def handler(txn, job):
        async with kv.lock("report"):
            txn.put("report", await build_report())

The lock is kept until the commit has been sent, and the commit tests it. To rule out deadlocks, it is released earlier
if the body requests another lock, or runs on for more than `HOLD_S`. Another client's lock is not kept, because
that client may close, or run in another thread. The transaction then conflicts unless:

- the lock was still held just before its release;
- no later holder has written the keys that the block put or deleted;
- nobody outside a transaction holds or awaits the lock at the commit. Such a holder may have read the old values, and
  unlike a transaction, would not notice.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

from kvstore.client.blocks import Outside
from kvstore.client.transactions.transaction import Transaction
from kvstore.protocol.errors import AccessDenied, Unavailable
from kvstore.protocol.model import Compare, Delete, Operation, Put, Range, unchanged

# Long enough for a few more reads. Other tasks of the same body may be waiting for the lock, so it must be short.
HOLD_S = 0.1


class InnerLock:
    """A lock that `client` has just acquired inside `txn`. `held` and `no_plain_holder` are its two conditions."""

    def __init__(self, txn: Transaction, held: Compare, no_plain_holder: Compare, client: Any) -> None:
        self._txn = txn
        self._held = held
        self._no_plain_holder = no_plain_holder
        self._client = client
        self._earlier_writes = txn._writes.copy()

    def guard_commit(self) -> bool:
        """Make the commit test the lock, if the transaction has written in its block. Return whether it has."""
        txn = self._txn
        if self._new_writes() and txn._state == "open":
            txn._lock_conditions.append(self._held)
            return True
        return False

    async def release(self, release_lock: Callable[[], Awaitable[None]]) -> None:
        """Call `release_lock` when that is due, in the background if the lock is kept."""
        is_due = asyncio.Event()
        is_kept = self._client is self._txn._client
        keys = [key for key, write in self._new_writes().items() if isinstance(write, (Put, Delete))]

        async def release_when_due() -> None:
            try:
                with suppress(TimeoutError):
                    async with asyncio.timeout(HOLD_S if is_kept else 0):
                        await is_due.wait()
                if self._txn._state == "open":
                    with suppress(Unavailable), Outside():  # `held` stays among the conditions, which fails the commit
                        await self._replace_condition([key for key in keys if not self._txn._snapshot.has_read(key)])
            finally:
                await release_lock()

        if is_kept:
            self._txn._kept_locks[asyncio.create_task(release_when_due())] = is_due
        else:
            await release_when_due()

    def _new_writes(self) -> dict[bytes, Operation]:
        writes = self._txn._writes.copy()
        return {key: write for key, write in writes.items() if write is not self._earlier_writes.get(key)}

    async def _replace_condition(self, keys: list[bytes]) -> None:
        """If the lock is still held, replace `held` with the conditions that can hold after its release."""
        try:
            result = await self._client.txn([self._held], [Range(key, keys_only=True) for key in keys])
        except AccessDenied:  # an access key cannot test records that it may not read
            keys = []
            result = await self._client.txn([self._held], [])
        if result.succeeded:
            conditions = self._txn._lock_conditions
            conditions.remove(self._held)
            conditions.append(self._no_plain_holder)
            for key, page in zip(keys, result.ranges, strict=True):
                conditions.append(unchanged(key, page.records[0].mod_revision if page.records else 0))
