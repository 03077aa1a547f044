"""Manufacturer details and the legal guarantee notice.

| key, after `orders/shop/` | holds |
|---|---|
| `manufacturer/{brand in lower case}` | `StoredManufacturer`, as JSON |
| `guarantee-notice/{language}` | a WebP file |
"""

from __future__ import annotations

from typing import Final

import msgspec

import kvstore
from services.contracts.catalogue.compliance import Manufacturer
from services.shared.store.records import body_of

MANUFACTURERS: Final = b"orders/shop/manufacturer/"
GUARANTEE_NOTICES: Final = b"orders/shop/guarantee-notice/"


class StoredManufacturer(Manufacturer, frozen=True, tag_field="v", tag=1):
    pass


decode_manufacturer = msgspec.json.Decoder(StoredManufacturer).decode


def brand_code(brand: str) -> str:
    return " ".join(brand.lower().split())


def manufacturer_key(brand: str) -> bytes:
    return MANUFACTURERS + brand_code(brand).encode()


def manufacturer_from_record(record: kvstore.Record | None) -> Manufacturer | None:
    return None if record is None else body_of(Manufacturer, decode_manufacturer(record.value))
