"""Product images. `resizing.py` converts uploads, and `writes.py` stores the resulting files."""

from __future__ import annotations

import asyncio
from collections.abc import Collection

from msgspec.structs import replace

import kvstore
from kvstore.unstable import max_staleness
from services.contracts.catalogue.products import IMAGES_MAX
from services.orders.catalogue.catalogue import Catalogue, product_not_found
from services.orders.catalogue.inputs import PictureInput, to_input
from services.orders.catalogue.resizing import ResizedImage, Size, resize_upload
from services.orders.catalogue.writes import ProductWrite, StoredProduct
from services.orders.records.products import image_file_key
from services.shared.problems import Problem
from services.shared.store.audit_log import StaffRequest


class Images:
    """Adds and reads product images. One instance per process."""

    def __init__(self, store: kvstore.Client, catalogue: Catalogue) -> None:
        self._store = store
        self._catalogue = catalogue
        self._resize_lock = asyncio.Lock()  # one resize can take a full core and several hundred MB

    async def resize(self, upload: bytes) -> ResizedImage:
        async with self._resize_lock:
            return await asyncio.to_thread(resize_upload, upload)

    async def add(
        self,
        product_id: int,
        upload: bytes | ResizedImage,
        staff: StaffRequest | None,
        *,
        alt: str = "",
        source: str = "",
        skus: Collection[str] = (),
    ) -> StoredProduct:
        """Append an image to a product, assign it to the variants in `skus`, and return the product.

        An image that is already attached keeps its position. Raises `Problem`: `not_found`, `invalid_picture`,
        `product_too_large`, `contended`, `invalid_token`.
        """
        image = upload if isinstance(upload, ResizedImage) else await self.resize(upload)

        async def prepare() -> ProductWrite:
            before = await self._catalogue.product(product_id)
            if before is None:
                raise product_not_found(str(product_id))
            data = to_input(before.product)
            images = {picture.hash: picture for picture in data.pictures or ()}
            existing = images.get(image.hash, PictureInput(image.hash))
            images[image.hash] = PictureInput(image.hash, alt or existing.alt, existing.source or source)
            if len(images) > IMAGES_MAX:
                raise Problem("product_too_large", f"A product may have at most {IMAGES_MAX} images: remove one")
            variants = tuple(
                replace(variant, picture=image.hash) if variant.sku in skus else variant for variant in data.variants
            )
            data = replace(data, pictures=tuple(images.values()), variants=variants)
            return await self._catalogue.prepare(data, before, staff, files=[image])

        return await self._catalogue.change(prepare, staff)

    async def file(self, image_hash: str, size: Size) -> bytes | None:
        """Return an image's WebP file, or None if no product uses the image."""
        key = image_file_key(image_hash, size)
        record = await self._store.get(key)
        if record is None:
            with max_staleness(0):  # even staff load images anonymously, and a stale read may miss their upload
                record = await self._store.get(key)
        return None if record is None else record.value
