"""Migrates jobs that release 1.0.0 wrote through `Client.queue` to the current key layout.

That release stored the queue `emails` under the tuple `("emails",)`, sharing a prefix with the collection of the same
name. Queue keys continue with `begun/`, `job/` or `parked/`, which collection keys never do.

A worker looks there when it starts, which costs one read if there is nothing to move. So does `kvstore queue`, for
queues without a worker, or whose workers may not read the old prefix. No other call sees a job until it has moved.

Each record is moved by one compare-and-set transaction, so concurrent or interrupted migrations neither lose nor
duplicate jobs. One pass is enough, because 1.0.0 clients cannot connect to this release.
"""

from __future__ import annotations

import asyncio
import logging
import re
from typing import Final

from msgspec.structs import replace

from kvstore.client.queue.dispatch import RETRY_DELAY_S
from kvstore.client.queue.jobs import Queue
from kvstore.client.queue.store import Store
from kvstore.client.queue.worker import Worker
from kvstore.protocol.errors import KvError
from kvstore.protocol.keys import Key, key_bytes
from kvstore.protocol.model import Delete, Operation, Put, Record, Txn, absent, key_after, unchanged

# Matches the kind `job` with a random id. Other keys belong to a low-level `Queue` with the same prefix.
_OLD_KEY_PATTERN: Final = re.compile(rb"(?:job/[0-9]{2}/[0-9]{16}|parked|(begun))/job/[0-9a-f]{32}")
_PAGE_RECORDS: Final = 256  # the moves for one page share a log entry
_START = b"begun/"
_END = b"worker/"


async def move_old_jobs(store: Store, name: Key, queue: Queue) -> None:
    """Move the jobs and dead letters of the queue `name` into `queue`, if the access key may read their old prefix."""
    if isinstance(name, bytes):  # such a name has always been the prefix itself
        return
    old_prefix = key_bytes((name,) if isinstance(name, str) else name)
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
                writes = [] if match[1] else [_store_moved(queue, replace(record, key=queue.prefix + match[0]))]
                moves.append(store.txn([unchanged(record.key, record.mod_revision)], [Delete(record.key), *writes]))
        for result in await asyncio.gather(*moves, return_exceptions=True):
            if isinstance(result, BaseException):
                raise result
        more = page.more


def _store_moved(queue: Queue, record: Record) -> Operation:
    """Return the operation that stores a moved record.

    A job also gets an index entry, without which `cancel` could not find it, unless a newer job has taken its id.
    """
    put = Put(record.key, record.value)
    job = queue.read(record)
    if job is None:  # a dead letter, or a damaged job that a worker will turn into one
        return put
    indexed_puts = queue.write_with_index(replace(job, is_indexed=True))
    return Txn((absent(queue.index_key(job.kind, job.subject)),), tuple(indexed_puts), (put,))


async def move_with_retries(store: Store, name: Key, queue: Queue, worker: Worker) -> None:
    while True:
        try:
            return await move_old_jobs(store, name, queue)
        except KvError as error:
            worker.log(logging.WARNING, "cannot migrate jobs from version 1.0.0; retrying", why=str(error))
        await asyncio.sleep(RETRY_DELAY_S)
