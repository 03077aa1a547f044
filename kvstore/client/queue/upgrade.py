"""Moves jobs and dead letters from the prefixes that earlier releases used for a queue.

- 1.0.0 stored the queue `emails` under the tuple `("emails",)`, which it shared with the collection of that name.
  Only a starting worker and `kvstore queue` look there, because 1.0.0 clients cannot connect to this release.
- Up to 4.0.0, a few tuple names had several spellings (`tuple_spellings`). 4.0.0 clients may still add jobs under
  those, so workers poll them, and every call that reads jobs looks there first.

Each record is moved by one compare-and-set transaction, so concurrent or interrupted migrations neither lose nor
duplicate jobs. A record whose new key is taken stays where it is until that key is free.
"""

from __future__ import annotations

import asyncio
import logging
import re
from typing import Final

from msgspec.structs import replace

from kvstore.client.blocks import Outside
from kvstore.client.queue.dispatch import RETRY_DELAY_S
from kvstore.client.queue.jobs import Queue
from kvstore.client.queue.store import Store
from kvstore.client.queue.worker import Worker
from kvstore.client.transactions.transaction import Transaction
from kvstore.protocol.errors import KvError
from kvstore.protocol.keys import QUEUES_PREFIX
from kvstore.protocol.model import Delete, Operation, Put, Record, Txn, absent, key_after, unchanged

# Matches the kind `job` with a random id. Other keys belong to a low-level `Queue` with the same prefix.
_SHARED_PATTERN: Final = re.compile(rb"(?:job/[0-9]{2}/[0-9]{16}|parked|(begun))/job/[0-9a-f]{32}")
_SPELLING_PATTERN: Final = re.compile(rb"(?:job|parked|(id))/.+", re.DOTALL)  # 4.0.0 workers still need `begun/`
_PAGE_RECORDS: Final = 256  # the moves for one page share a log entry


async def move_old_jobs(store: Store, old_prefixes: list[bytes], queue: Queue) -> None:
    """Move the jobs and dead letters into `queue`, from each of the old prefixes that the access key may read."""
    with Outside(Transaction):  # an enclosing transaction conflicts if it has read the earlier state
        for old_prefix in old_prefixes:
            await _move_prefix(store, old_prefix, queue)


async def _move_prefix(store: Store, old_prefix: bytes, queue: Queue) -> None:
    pattern = _SPELLING_PATTERN if old_prefix.startswith(QUEUES_PREFIX) else _SHARED_PATTERN
    start = old_prefix + b"begun/"
    more = True
    while more:
        try:
            page = await store.range(start, old_prefix + b"worker/", limit=_PAGE_RECORDS)
        except KvError as error:
            if error.code not in ("access_denied", "key_too_large"):
                raise
            return  # a new access key need not cover an old prefix, and one that is too long has no records
        moves = []
        for record in page.records:
            start = key_after(record.key)
            if match := pattern.fullmatch(record.key, len(old_prefix)):
                moved = [] if match[1] else [replace(record, key=queue.prefix + match[0])]
                compare = [unchanged(record.key, record.mod_revision), *(absent(new.key) for new in moved)]
                moves.append(store.txn(compare, [Delete(record.key), *(_store_moved(queue, new) for new in moved)]))
        for result in await asyncio.gather(*moves, return_exceptions=True):
            if isinstance(result, BaseException):
                raise result
        more = page.more


def _store_moved(queue: Queue, record: Record) -> Operation:
    """Return the operation that stores a moved record.

    A job also gets an index entry, without which `cancel` could not find it, unless another job has taken its id.
    """
    job = queue.read(record)
    if job is None:  # a dead letter, or a damaged job that a worker will turn into one
        return Put(record.key, record.value)
    put = queue.write(replace(job, is_indexed=False))
    indexed_puts = queue.write_with_index(replace(job, is_indexed=True))
    return Txn((absent(queue.index_key(job.kind, job.subject)),), tuple(indexed_puts), (put,))


async def keep_moving(store: Store, old_prefixes: list[bytes], queue: Queue, worker: Worker) -> None:
    while old_prefixes:
        try:
            await move_old_jobs(store, old_prefixes, queue)
            old_prefixes = [prefix for prefix in old_prefixes if prefix.startswith(QUEUES_PREFIX)]
        except KvError as error:
            worker.log(logging.WARNING, "cannot migrate jobs from an earlier release; retrying", why=str(error))
        await asyncio.sleep(RETRY_DELAY_S)
