"""Protects what a transaction buffers in the block of a lock that is released before the commit.

    async def handler(txn, job):
        async with kv.lock("report"):
            txn.put("report", await build_report())

The commit cannot test such a lock. Instead, the lock is tested just before its release, and the commit then checks that
no later holder has written the keys that the block put or deleted. If either check fails, the transaction conflicts.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress

from kvstore.client.transactions.transaction import Transaction
from kvstore.protocol.errors import AccessDenied, Unavailable
from kvstore.protocol.model import Add, Compare, Operation, Range, TxnResult, unchanged

SendTxn = Callable[[Sequence[Compare], Sequence[Operation]], Awaitable[TxnResult]]


class WritesUnderLock:
    """The writes that `txn` buffers from now on."""

    def __init__(self, txn: Transaction) -> None:
        self._txn = txn
        self._earlier_writes = dict(txn._writes)
        self._earlier_append_count = len(txn._appends)

    async def confirm(self, held: Compare, send: SendTxn, *, may_wait: bool) -> None:
        """Let the writes commit only if the lock is still held. Without `may_wait`, assume that it is not."""
        txn = self._txn
        writes = {key: write for key, write in txn._writes.items() if write is not self._earlier_writes.get(key)}
        if txn._state != "open" or (not writes and len(txn._appends) == self._earlier_append_count):
            return
        txn._lock_conditions.append(held)  # false after the release, so the commit fails unless it is removed below
        if not may_wait:
            return
        keys = [key for key, write in writes.items() if not isinstance(write, Add) and not txn._is_cached(key)]
        with suppress(Unavailable):
            try:
                result = await send([held], [Range(key, keys_only=True) for key in keys])
            except AccessDenied:  # an access key cannot test records that it may not read
                keys = []
                result = await send([held], [])
            if result.succeeded:
                txn._lock_conditions.remove(held)
                for key, page in zip(keys, result.ranges, strict=True):
                    txn._lock_conditions.append(unchanged(key, page.records[0].mod_revision if page.records else 0))
