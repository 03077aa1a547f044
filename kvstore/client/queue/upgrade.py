"""Moves the jobs that release 1.0.0 wrote through `Client.queue` to their current keys.

That release kept the queue `emails` below the tuple `("emails",)`, like the collection of this name. After this prefix,
its keys continue with `begun/`, `job/` or `parked/`, which no key of a collection does.

Each record is moved by one compare-and-set transaction, so a job exists exactly once, even if several workers move it
or one dies. One pass is enough, because programs of 1.0.0 cannot connect to this release.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable
from typing import Final

from kvstore.client.queue.dispatch import PAUSE_S
from kvstore.client.queue.store import Store
from kvstore.protocol.errors import KvError
from kvstore.protocol.model import Delete, Put, key_after, unchanged

# The kind `job` and a random id. Any other key belongs to a `Queue` that has chosen the same prefix.
_KEY: Final = re.compile(rb"(?:job/[0-9]{2}/[0-9]{16}|parked|(begun))/job/[0-9a-f]{32}")
_PAGE_RECORDS: Final = 256  # their moves share a log entry
_START, _END = b"begun/", b"worker/"


async def move_old_jobs(store: Store, old: bytes, new: bytes) -> None:
    """Move the jobs and dead letters from the prefix `old` to `new`, if the access key may read `old`.

    Raises `KvError`.
    """
    start, more = old + _START, True
    while more:
        try:
            page = await store.range(start, old + _END, limit=_PAGE_RECORDS)
        except KvError as error:
            if error.code != "access_denied":
                raise
            return  # a key that was made for this release needs no right there
        moves = []
        for record in page.records:
            start = key_after(record.key)
            if found := _KEY.fullmatch(record.key, len(old)):
                put = [] if found[1] else [Put(new + found[0], record.value)]
                moves.append(store.txn([unchanged(record.key, record.mod_revision)], [Delete(record.key), *put]))
        for result in await asyncio.gather(*moves, return_exceptions=True):
            if isinstance(result, BaseException):
                raise result
        more = page.more


async def move_with_retries(store: Store, old: bytes, new: bytes, warn: Callable[[KvError], None]) -> None:
    """Retry `move_old_jobs` until it succeeds."""
    while True:
        try:
            return await move_old_jobs(store, old, new)
        except KvError as error:
            warn(error)
        await asyncio.sleep(PAUSE_S)
