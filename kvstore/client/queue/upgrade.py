"""Migrates jobs that release 1.0.0 wrote through `Client.queue` to the current key layout.

That release stored the queue `emails` under the tuple `("emails",)`, sharing a prefix with the collection of the same
name. Queue keys continue with `begun/`, `job/` or `parked/`, which collection keys never do.

Each record is moved by one compare-and-set transaction, so concurrent or interrupted migrations neither lose nor
duplicate jobs. One pass is enough, because 1.0.0 clients cannot connect to this release.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable
from typing import Final

from kvstore.client.queue.dispatch import RETRY_DELAY_S
from kvstore.client.queue.store import Store
from kvstore.protocol.errors import KvError
from kvstore.protocol.model import Delete, Put, key_after, unchanged

# Matches the kind `job` with a random id. Other keys belong to a low-level `Queue` with the same prefix.
_OLD_KEY_PATTERN: Final = re.compile(rb"(?:job/[0-9]{2}/[0-9]{16}|parked|(begun))/job/[0-9a-f]{32}")
_PAGE_RECORDS: Final = 256  # the moves for one page share a log entry
_START = b"begun/"
_END = b"worker/"


async def move_old_jobs(store: Store, old_prefix: bytes, new_prefix: bytes) -> None:
    """Move the jobs and dead letters to `new_prefix`, if the access key may read `old_prefix`."""
    start = old_prefix + _START
    more = True
    while more:
        try:
            page = await store.range(start, old_prefix + _END, limit=_PAGE_RECORDS)
        except KvError as error:
            if error.code != "access_denied":
                raise
            return  # access keys created for this release need not cover the old prefix
        moves = []
        for record in page.records:
            start = key_after(record.key)
            if match := _OLD_KEY_PATTERN.fullmatch(record.key, len(old_prefix)):
                put = [] if match[1] else [Put(new_prefix + match[0], record.value)]
                moves.append(store.txn([unchanged(record.key, record.mod_revision)], [Delete(record.key), *put]))
        for result in await asyncio.gather(*moves, return_exceptions=True):
            if isinstance(result, BaseException):
                raise result
        more = page.more


async def move_with_retries(
    store: Store, old_prefix: bytes, new_prefix: bytes, warn: Callable[[KvError], None]
) -> None:
    while True:
        try:
            return await move_old_jobs(store, old_prefix, new_prefix)
        except KvError as error:
            warn(error)
        await asyncio.sleep(RETRY_DELAY_S)
