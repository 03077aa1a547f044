"""The responses about an import of products, and its limits."""

from __future__ import annotations

from enum import StrEnum
from itertools import takewhile
from typing import Final, Literal

from msgspec import Struct

from services.contracts.catalogue.obstacles import Survey
from services.shared.store.ids import Timestamp

FILE_BYTES_MAX: Final = 64 * 2**20  # of an upload: about 100,000 rows of a usual export
VALUE_CHARS_MAX: Final = 200  # enough to find the cell

RemarkCode = Literal[
    "grouped_product",
    "external_product",
    "subscription",
    "no_parent",
    "no_name",
    "broken_row",
    "invalid_number",
    "invalid_value",
    "unknown_currency",
    "other_currency",
    "repeated_variant",
    "unknown_variant",
    "too_large",
    "contended",
    "missing_sku",
    "repeated_sku",
    "sku_kept",
    "renamed",
    "same_options",
    "no_price",
    "free",
    "price_rounded",
    "price_unclear",
    "sale_dates",
    "free_sale",
    "sale_kept",
    "currency_kept",
    "summary_kept",
    "no_tax_rate",  # only in reports of 1.0.0
    "stock_kept",
    "count_too_low",
    "no_stock",
    "negative_stock",
    "shared_stock",
    "shared_stock_kept",
    "no_backorders",
    "any_value",
    "any_value_kept",
    "gift_card",
    "hidden_product",
    "no_downloads",
    "value_left_out",
    "no_place",
    "description_cleaned",
    "damaged_text",
    "unread_columns",
    "picture_unreachable",
    "picture_internal",
    "picture_missing",
    "picture_invalid",
]
# The pages translate these sentences.
REASONS: Final[dict[RemarkCode, str]] = {
    "grouped_product": "The shop has no grouped products. The products of the group are imported one by one.",
    "external_product": "Another site sells this product. The shop has no such products.",
    "subscription": "The shop sells no subscriptions.",
    "no_parent": "The file lacks the product of this variation. Export them together.",
    "no_name": "The shop does not have this product, and a new one needs a name.",
    "broken_row": "The row does not fit the columns. Check its quotation marks, and whether the file is complete.",
    "invalid_number": "This number cannot be read.",
    "invalid_value": "The shop cannot take this value. It may be too long or too large.",
    "unknown_currency": "This currency does not exist.",
    "other_currency": "The other variants of the product have this currency. All must have the same one.",
    "repeated_variant": "Another row has the same options.",
    "unknown_variant": "The product has no such variant. A new one needs the handle, a price and all options.",
    "too_large": "The product has too many variants, or too much text. Split it.",
    "contended": "Somebody kept changing this product. Import the file again.",
    "missing_sku": "The row has no SKU, and got this one.",
    "repeated_sku": "Another variant has the SKU of this row, so the row got this one.",
    "sku_kept": "The shop has this variant with another SKU, and keeps that one.",
    "renamed": "The shop has this product with the same SKU. It gets the name and the values of the file.",
    "same_options": "Another row has the same options. The SKU is added to tell them apart.",
    "no_price": "The row has no price, so it is not for sale.",
    "free": "The price is 0, so the product is free. If that is a mistake, set a price.",
    "price_rounded": "The price has more decimals than the currency. Check it.",
    "price_unclear": "The mark in this price may stand before decimals or between thousands. Check the price.",
    "sale_dates": "The shop has no dates for sales. It keeps the price of today until you change it.",
    "free_sale": "The sale price is 0. The shop takes the regular price, so that nothing is given away by mistake.",
    "sale_kept": "The row has no sale price, so the sale goes on. To end it, write [clear] as the sale price.",
    "currency_kept": "The product has this currency, so its prices stay. To change it, add the column Currency.",
    "summary_kept": "The description stays. To change the short description, give the long one as well.",
    "no_tax_rate": "The shop has no rate for this tax class.",
    "stock_kept": "Orders or staff have changed the stock meanwhile. It stays at this number.",
    "count_too_low": "Open orders need more units than were counted. Enter this count on the product's page.",
    "no_stock": "The stock is counted, but the file has no column for it. A new variant is sold out at first.",
    "negative_stock": "The stock is below 0, and becomes 0.",
    "shared_stock": "The variations share this stock. It is divided among them.",
    "shared_stock_kept": "The variations share their stock, and the file lacks some of them. So the stock stays.",
    "no_backorders": "The row allows backorders. So the shop does not count its stock, and it is never sold out.",
    "any_value": "The variation takes any value of an option. It becomes one variant for each value.",
    "any_value_kept": "The variation takes any value of an option. It is not for sale until you add variants.",
    "gift_card": "The shop has no gift cards, so this product is not for sale.",
    "hidden_product": "The shop has no hidden products, so this one is not for sale.",
    "no_downloads": "The product is imported without its downloads. You have to send them yourself.",
    "value_left_out": "The shop cannot take this value. The row is imported without it.",
    "no_place": "The shop has no place for this value. The row is imported without it.",
    "description_cleaned": "The description had a script, a frame or an image. These are left out.",
    "damaged_text": "Some characters cannot be read. Save the file as UTF-8, and import it again.",
    "unread_columns": "The shop has no place for these columns.",
    "picture_unreachable": "The image cannot be fetched. A new import tries it again.",
    "picture_internal": "The image has an internal address, so it is not fetched.",
    "picture_missing": "This is neither the address of an image, nor a file in a folder of images.",
    "picture_invalid": "The image is too large, or is not a JPEG, PNG or WebP image.",
}


class Remark(Struct, frozen=True):
    """A refusal of a row, or a warning about a row that was imported. `row` is the number that a spreadsheet shows: the
    header is row 1. `value` is what the remark is about, such as the cell."""

    row: int
    code: RemarkCode
    value: str
    is_refusal: bool

    @classmethod
    def of(cls, row: int, code: RemarkCode, value: str, *, is_refusal: bool) -> Remark:
        """Return a remark whose value is short, and safe to print."""
        return cls(row, code, _shown(value), is_refusal)


class FieldChange(Struct, frozen=True):
    """A field that an import changes. `product` is the name before. `sku` is empty for a field of the product."""

    row: int
    product: str
    sku: str
    field: str
    old: str
    new: str

    @classmethod
    def of(cls, row: int, product: str, sku: str, field: str, old: str, new: str) -> FieldChange:
        """Return a change whose texts are short, and safe to print. Long ones begin just before they differ."""
        same = sum(takewhile(bool, map(str.__eq__, old, new))) - VALUE_CHARS_MAX // 4
        if same > 0 and max(len(old), len(new)) > VALUE_CHARS_MAX:
            old, new = f"…{old[same:]}", f"…{new[same:]}"
        return cls(row, _shown(product), sku, field, _shown(old), _shown(new))


def _shown(value: str) -> str:
    shown = "".join(one if one.isprintable() else " " for one in value[:VALUE_CHARS_MAX])
    return shown + "…" * (len(value) > VALUE_CHARS_MAX)


class Counts(Struct):
    """The progress of an import. The file has `rows` below its header, and `rows_done` of them are imported or refused.
    `created`, `updated` and `unchanged` count products."""

    rows: int = 0
    rows_done: int = 0
    rows_refused: int = 0
    warnings: int = 0
    created: int = 0
    updated: int = 0
    unchanged: int = 0


class ImportState(StrEnum):
    """An import is `stopped` by staff, by the end of the session that started it, or by a long outage. It has `failed`
    if the file cannot be read. Then it has changed nothing."""

    RUNNING = "running"
    DONE = "done"
    STOPPED = "stopped"
    FAILED = "failed"


class ImportBody(Struct, frozen=True):
    """An import of products. `failure` says why the file cannot be read. `remarks` has the first remarks of each
    code. `more_remarks` counts the others, by code. `changes` has the first fields that change in products that the
    shop had already, and `changed_fields` counts all of them. `survey` is about the variants of the file."""

    id: int
    state: ImportState
    is_dry_run: bool
    currency: str
    counts: Counts
    remarks: list[Remark]
    more_remarks: dict[str, int]
    failure: str
    user_id: int
    created_at: Timestamp
    changes: list[FieldChange]
    changed_fields: dict[str, int]
    survey: Survey
