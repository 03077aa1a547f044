"""Brings the index of open returns up to date after an upgrade.

`Draft` writes the index with each change of a return. Older versions did not. So each process of the order service
compares the index with the returns when it starts, in the background. That reads each return once, and no order unless
its entries are wrong.
"""

from __future__ import annotations

import asyncio
from typing import Final

import structlog

import kvstore
from services.orders.draft import Draft
from services.orders.id_indexes import id_at
from services.orders.order_store import OrderStore
from services.orders.records import OPEN_RETURNS, RETURNS, decode_return, open_return_key
from services.work.steps import Again

_AGAIN_S: Final = 5.0  # a cluster without a leader elects one in less time
_PAGE: Final = 200  # returns; requests wait while a page is decoded, so it is small

log = structlog.get_logger("services.orders")


async def index_open_returns(store: kvstore.Client) -> None:
    """Correct the index. If the store is away, or an order keeps changing, try again until it is done."""
    while True:
        try:
            count = await correct_index(store)
        except (kvstore.KvError, Again) as error:
            log.warning("cannot index open returns now", error=str(error))
            await asyncio.sleep(_AGAIN_S)
        else:
            if count:
                log.info("open returns were indexed", orders=count)
            return


async def correct_index(store: kvstore.Client) -> int:
    """Write the entries of those orders again whose entries differ from their returns. Return the number of these
    orders. Raises `KvError` and `Again`."""
    held = {record.key async for record in store.scan(prefix=OPEN_RETURNS, keys_only=True)}
    wanted: set[bytes] = set()
    async for record in store.scan(prefix=RETURNS, page_records=_PAGE):
        one = decode_return(record.value)
        if one.waits_for is not None:
            wanted.add(open_return_key(one.waits_for, one.order_id))
    # A return may have changed since it was read. That does no harm: the draft reads the order's returns again.
    order_ids = {id_at(key.rpartition(b"/")[2]) for key in held ^ wanted}
    orders = OrderStore(store)
    for order_id in sorted(order_ids):
        await orders.apply(order_id, Draft.index_returns)
    return len(order_ids)
