"""Which records the pages may read.

The pages face the internet. So their access key reads only `SHOWN`: records without a name, an address or a secret.

The store does not tell a client its rights. So `readable` tries: first the whole prefix, and then each of `SHOWN`.
If an operator lets the key read everything, the pages show everything. If the key gets one more prefix, people can
browse it by its name, but no list has it.

A store without access keys lets every client read everything. No operator has decided that. So the pages then show only
`SHOWN`. Otherwise an admin of the shop could read the keys that sign tokens.
"""

from __future__ import annotations

import asyncio
from typing import Final

import kvstore
from services.orders.catalogue.indexes import CATEGORIES, SKUS, WORDS
from services.orders.catalogue.records import PRODUCTS, on_hand_key
from services.orders.order.records import STATE_INDEX, order_key


def _kind_of(key: bytes) -> bytes:
    return b"/".join([*key.split(b"/")[:2], b""])


# Payments have tokens. Events, parcels and jobs tell what a customer or staff did. So they are not here.
SHOWN: Final = tuple(
    sorted((PRODUCTS, CATEGORIES, WORDS, SKUS, STATE_INDEX, _kind_of(on_hand_key("")), _kind_of(order_key(0))))
)


async def readable(store: kvstore.Client, prefix: bytes = b"") -> list[bytes]:
    """Return `[prefix]` if the client may read all keys with this prefix. Otherwise return those of `SHOWN` that begin
    with it and that the client may read, in order. Raises `KvError`."""
    if await _may_read(store, prefix):
        return [prefix]
    below = [one for one in SHOWN if one.startswith(prefix) and one != prefix]
    allowed = await asyncio.gather(*(_may_read(store, one) for one in below))
    return [one for one, is_allowed in zip(below, allowed, strict=True) if is_allowed]


async def is_hidden(store: kvstore.Client, key: bytes) -> bool:
    """Return whether the pages must not show a key or a prefix, though the store allows it. Raises `KvError`."""
    try:
        return not key.startswith(SHOWN) and not await store.access_list()
    except kvstore.Refused as refused:
        if refused.code != "access_denied":
            raise
        return False  # the store has access keys, and decides by itself


async def _may_read(store: kvstore.Client, prefix: bytes) -> bool:
    if await is_hidden(store, prefix):
        return False
    try:
        await store.range(prefix=prefix, limit=1, keys_only=True)
    except kvstore.Refused as refused:
        if refused.code != "access_denied":
            raise
        return False
    return True
