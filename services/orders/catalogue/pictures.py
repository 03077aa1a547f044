"""The pictures of products in the store. `resizing.py` makes them from uploads.

| key, after `orders/` | holds |
|---|---|
| `picture/product/{sku}` | the hash of the product's picture |
| `picture/{hash}/small`, `picture/{hash}/large` | a WebP file |
| `picture/{hash}/of/{sku}` | nothing: the products that show this picture |

Products with the same picture share its files. The transaction that takes a picture from its last product also deletes
the files.

The hash is not a field of the product's record. But each change of a picture writes the product's record again, with
the same bytes. So the product gets a new ETag, and a comparison of its revision also covers its picture.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

from msgspec import Struct

import kvstore
from services.orders.catalogue.catalogue import PUT_ATTEMPTS, Catalogue, no_other_key, no_product, target_of
from services.orders.catalogue.records import PICTURES, Product, decode_product, hash_in, picture_hash_key, product_key
from services.orders.catalogue.resizing import Picture, Size, picture_of_upload
from services.orders.order.public_events import EVENT_LOG, of_product
from services.shared.problems import Problem
from services.shared.store.audit_log import AuditLog, Change, StaffRequest
from services.shared.store.owners import Service
from services.shared.store.records import read_keys, record_of


class ShownPicture(Struct, frozen=True):
    """The picture that a product had at the revision `read_at` of the store. It was set at `revision`. `is_active` says
    whether the product is for sale."""

    hash: str
    revision: int
    read_at: int
    is_active: bool


class Pictures:
    """One per process."""

    def __init__(self, store: kvstore.Client, catalogue: Catalogue) -> None:
        self._store = store
        self._catalogue = catalogue
        self._audit = AuditLog(store, Service.ORDERS)
        self._resizing = asyncio.Lock()  # one image at a time: it may need a core, and some hundred MB

    async def put(self, sku: str, upload: bytes, by: StaffRequest) -> tuple[Product, str]:
        """Give a product the picture in an uploaded file. Return the product, and the hash of the picture. Raises
        `Problem`: `not_found`, `invalid_picture`, `contended`, `invalid_token`."""
        stored = await self._catalogue.read(sku)
        if stored is None:
            raise no_product(sku)
        async with self._resizing:
            picture = await asyncio.to_thread(picture_of_upload, upload)
        return await self._change(stored.product.sku, picture, by), picture.hash

    async def delete(self, sku: str, by: StaffRequest) -> Product:
        """Remove the picture of a product, if it has one. Return the product. Raises `Problem`: `not_found`,
        `contended`, `invalid_token`."""
        return await self._change(await self._catalogue.canonical_sku(sku), None, by)

    async def hashes(self, skus: Iterable[str]) -> list[str]:
        """Return the hash of each product's picture. It is empty if the product has none."""
        return [hash_in(record) for record in await read_keys(self._store, map(picture_hash_key, skus))]

    async def shown(self, sku: str) -> ShownPicture | None:
        """Return the picture of a product, or None if there is no such product or it has no picture."""
        sku = await self._catalogue.canonical_sku(sku)
        result = await self._store.txn(success=[kvstore.Range(product_key(sku)), kvstore.Range(picture_hash_key(sku))])
        product, named = map(record_of, result.ranges)
        if product is None or named is None:
            return None
        is_active = decode_product(product.value).is_active
        return ShownPicture(hash_in(named), named.mod_revision, result.revision, is_active)

    async def file(self, shown: ShownPicture, size: Size) -> bytes:
        """Return the WebP file of a picture, even if the picture was replaced a moment ago."""
        found = await self._store.range(_file_key(shown.hash, size), revision=shown.read_at)
        return found.records[0].value

    async def _change(self, sku: str, picture: Picture | None, by: StaffRequest) -> Product:
        for _ in range(PUT_ATTEMPTS):
            product, named = await read_keys(self._store, (product_key(sku), picture_hash_key(sku)))
            if product is None:
                raise no_product(sku)
            before, after = hash_in(named), picture.hash if picture is not None else ""
            change = Change(target=target_of(sku), before={"picture": before}, after={"picture": after})
            operations = [
                *(file_operations(picture) if picture is not None else ()),
                *showing_operations(sku, product, before, after),
                *await self._audit.puts_by(by, change),
            ]
            compare = [*by.signed_in, kvstore.unchanged(product.key, product.mod_revision)]
            result = await self._store.txn(compare, operations, by.marks)
            if result.succeeded:
                return decode_product(product.value)
            by.check(result.ranges)
        raise Problem("contended", "Somebody else kept changing the product: try again")


def file_operations(picture: Picture) -> list[kvstore.Operation]:
    """Return the writes of a picture's files. The same transaction has to give the picture to a product."""
    return [kvstore.Put(_file_key(picture.hash, size), file) for size, file in picture.files.items()]


def showing_operations(sku: str, product: kvstore.Record, before: str, after: str) -> list[kvstore.Operation]:
    """Return the writes that replace a product's picture. `before` and `after` are hashes, or empty for no picture. The
    transaction has to compare the revision of `product`, and to write the files of the new picture."""
    if before == after:
        return []
    operations: list[kvstore.Operation] = [kvstore.Put(product.key, product.value), EVENT_LOG.append(of_product(sku))]
    if after:
        operations.append(kvstore.Put(picture_hash_key(sku), after.encode()))
        operations.append(kvstore.Put(_products_of(after) + sku.encode(), b""))
    else:
        operations.append(kvstore.Delete(picture_hash_key(sku)))
    if before:
        is_last = tuple(no_other_key(_products_of(before), sku))
        delete_all = kvstore.Delete(_keys_of(before), kvstore.prefix_end(_keys_of(before)))
        operations.append(kvstore.Txn(is_last, (delete_all,), (kvstore.Delete(_products_of(before) + sku.encode()),)))
    return operations


def _keys_of(picture_hash: str) -> bytes:
    return b"%b%b/" % (PICTURES, picture_hash.encode())


def _file_key(picture_hash: str, size: Size) -> bytes:
    return _keys_of(picture_hash) + size.encode()


def _products_of(picture_hash: str) -> bytes:
    return _keys_of(picture_hash) + b"of/"
