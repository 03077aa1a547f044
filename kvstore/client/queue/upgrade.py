"""Moves the jobs that version 1.0.0 wrote through `Client.queue` to the keys that they have now.

That version kept the queue `mails` below the tuple `("mails",)`, as the collection of this name does. After this
prefix, its keys go on with `begun/`, `job/`, `parked/` or `worker/`. No key of a collection does.

One transaction moves one record, if that is unchanged. So a job exists exactly once, whoever moves it or dies. Nothing
is moved while a worker of 1.0.0 runs, because that worker may have begun the job.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable
from typing import Final

from kvstore.client.queue.dispatch import PAUSE_S
from kvstore.client.queue.store import Store
from kvstore.protocol.errors import KvError
from kvstore.protocol.model import Compare, Delete, Put, Relation, Target, key_after, prefix_end, unchanged

# The kind `job` and a random id. Any other key belongs to a `Queue` that has chosen the same prefix.
_KEY: Final = re.compile(rb"(?:job/[0-9]{2}/[0-9]{16}|parked|(begun))/job/[0-9a-f]{32}")
_PAGE_RECORDS: Final = 256  # their moves share a log entry
_FIRST, _WORKERS = b"begun/", b"worker/"


async def move_old_jobs(store: Store, old: bytes, new: bytes) -> int | None:
    """Move the jobs and dead letters from the prefix `old` to `new`. Return the revision up to which that is done, or
    None if the access key may not read `old`. Raises `KvError`."""
    workers = old + _WORKERS
    no_workers = Compare(workers, Target.COUNT, Relation.EQUAL, 0, prefix_end(workers))
    try:
        running = await store.range(prefix=workers, limit=1)
    except KvError as error:
        if error.code != "access_denied":
            raise
        return None  # a key that was made for this version needs no right there
    start, more = old + _FIRST, not running.records
    while more:
        page = await store.range(start, workers, limit=_PAGE_RECORDS)
        moves = []
        for record in page.records:
            start = key_after(record.key)
            if found := _KEY.fullmatch(record.key, len(old)):
                put = [] if found[1] else [Put(new + found[0], record.value)]
                ours = no_workers, unchanged(record.key, record.mod_revision)
                moves.append(store.txn(ours, [Delete(record.key), *put]))
        for result in await asyncio.gather(*moves, return_exceptions=True):
            if isinstance(result, BaseException):
                raise result
        more = page.more
    return running.revision


async def keep_moving(store: Store, old: bytes, new: bytes, warn: Callable[[KvError], None]) -> None:
    """Move old jobs until cancelled. Programs of 1.0.0 may still put some."""
    while True:
        try:
            revision = await move_old_jobs(store, old, new)
            if revision is None:
                return
            async with store.watch(old + _FIRST, prefix_end(old + _WORKERS), from_revision=revision + 1) as changes:
                await anext(changes)
        except KvError as error:
            warn(error)
        await asyncio.sleep(PAUSE_S)
