"""Prints the CPU microseconds of one operation on a ledger, for `python -m bench indexes`.

    python bench/store/ledger.py WORKLOAD DIRECTORY RECORDS

The store is embedded, so the figure covers both the client and the node. `plain` and `recipe` also run on 3.6.0.
"""

from __future__ import annotations

import asyncio
import random
import sys
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import partial

import uvloop

import kvstore

WRITERS = 64
RECORDS_PER_ACCOUNT = 200
PAGE_RECORDS = 50
PAGES = 1000
_START = datetime(2027, 1, 1, tzinfo=UTC)
_SCATTER = 2_654_435_761  # a prime, so that neither index is written in order


@dataclass
class Transfer:
    account: str
    at: datetime
    reference: str
    cents: int


def _transfer(number: int, records: int) -> Transfer:
    account = number % max(1, records // RECORDS_PER_ACCOUNT)
    return Transfer(
        f"account-{account}", _START + timedelta(seconds=number), f"psp-{number * _SCATTER % 2**32}", number
    )


def _indexed(kv: kvstore.Client) -> kvstore.Collection[Transfer]:
    indexes = {"ref": kvstore.Unique("reference"), "statement": kvstore.Index("account", "at")}
    return kv.collection("transfers", Transfer, indexes=indexes)


def _recipe(kv: kvstore.Client) -> Callable[[int, Transfer], Awaitable[object]]:
    """Return an insert that maintains two more collections in a transaction, as a program without indexes must."""
    transfers = kv.collection("transfers", Transfer)
    by_reference = kv.collection("by-reference", int)
    by_account = kv.collection("by-account", int)

    async def insert(number: int, transfer: Transfer, txn: kvstore.Transaction) -> None:
        if await transfers.within(txn).get(number) or await by_reference.within(txn).get(transfer.reference):
            raise ValueError(f"the transfer {number} exists")
        transfers.within(txn).put(number, transfer)
        by_reference.within(txn).put(transfer.reference, number)
        by_account.within(txn).put((transfer.account, int(transfer.at.timestamp()), number), number)

    return lambda number, transfer: kv.run_transaction(partial(insert, number, transfer))


async def _time_inserts(insert: Callable[[int, Transfer], Awaitable[object]], records: int) -> float:
    transfers = enumerate([_transfer(number, records) for number in range(records)])

    async def write() -> None:
        for number, transfer in transfers:
            await insert(number, transfer)

    started_s = time.process_time()
    await asyncio.gather(*[write() for _ in range(WRITERS)])
    return (time.process_time() - started_s) / records


async def _time_pages(transfers: kvstore.Collection[Transfer], records: int) -> float:
    started_s = time.thread_time()  # leaves out RocksDB's threads, which may still be compacting after the load
    for _ in range(PAGES):
        account = _transfer(random.randrange(records), records).account
        page = await transfers.by("statement").page(prefix=account, start=_START, reverse=True, limit=PAGE_RECORDS)
        assert [item.value.account for item in page.records] == [account] * PAGE_RECORDS
    return (time.thread_time() - started_s) / PAGES


async def _measure(workload: str, directory: str, records: int) -> float:
    async with kvstore.open_embedded(directory, timeout_s=60) as kv:
        if workload == "plain":
            return await _time_inserts(kv.collection("transfers", Transfer).put, records)
        if workload == "recipe":
            return await _time_inserts(_recipe(kv), records)
        transfers = _indexed(kv)
        await transfers.build_indexes()
        if workload == "indexes":
            return await _time_inserts(transfers.put, records)
        if workload == "page":
            await _time_pages(transfers, records)  # opens the files, and fills the caches
            return await _time_pages(transfers, records)
        started_s = time.process_time()
        await transfers.put_many((number, _transfer(number, records)) for number in range(records))
        return (time.process_time() - started_s) / records


if __name__ == "__main__":
    print(1e6 * uvloop.run(_measure(sys.argv[1], sys.argv[2], int(sys.argv[3]))))
