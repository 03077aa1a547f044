"""Response bodies and limits for product imports."""

from __future__ import annotations

from enum import StrEnum
from itertools import takewhile
from typing import Final, Literal

from msgspec import Struct
from msgspec.structs import replace

from services.contracts.catalogue.obstacles import Survey
from services.contracts.catalogue.products import (
    CATEGORIES_MAX,
    DEPTH_MAX,
    IMAGE_BYTES_MAX,
    PRODUCT_CATEGORIES_MAX,
    TEXT_CHARS_MAX,
    VARIANTS_MAX,
)
from services.shared.spreadsheets.questions import NO_ANSWERS, Answers, Question
from services.shared.store.ids import Timestamp

FILE_BYTES_MAX: Final = 64 * 2**20  # per upload: about 100,000 rows of a typical export
VALUE_CHARS_MAX: Final = 200  # enough to identify the cell

RemarkCode = Literal[
    "grouped_product",
    "external_product",
    "subscription",
    "no_parent",
    "no_name",
    "broken_row",
    "invalid_number",
    "invalid_value",
    "unknown_word",
    "damaged_cell",
    "moved_row",
    "totals_row",
    "damaged_record",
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
    "price_unclear",  # only in reports from before 4.0.0
    "sale_dates",
    "free_sale",
    "sale_kept",
    "currency_kept",
    "summary_kept",
    "no_tax_rate",  # only in reports from 1.0.0
    "changed_in_shop",
    "blank_kept",
    "stock_kept",
    "count_used",
    "stock_untracked",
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
    "category_left_out",
    "no_place",
    "description_cleaned",
    "damaged_text",
    "unread_columns",
    "picture_unreachable",
    "picture_internal",
    "picture_missing",
    "picture_invalid",
]
# The storefront translates these messages.
REASONS: Final[dict[RemarkCode, str]] = {
    "grouped_product": "Grouped products are not supported. Their items are imported individually.",
    "external_product": "External products are not supported.",
    "subscription": "Subscriptions are not supported.",
    "no_parent": "The parent product is missing from the file. Export it with its variations.",
    "no_name": "No matching product was found, or an earlier row has the same SKU. A new product requires a name.",
    "broken_row": "The row does not match the header. Check for missing quotes or a truncated file.",
    "invalid_number": "This is not a valid number. Write it like the others in its column, with no unknown unit. "
    "Quantities must be whole numbers.",
    "invalid_value": "This value is invalid. It may be too long or too large.",
    "unknown_word": "This word is not known in this column. Write true or false instead.",
    "damaged_cell": "A spreadsheet has replaced this value with an error or a rounded number. Type it again as text.",
    "moved_row": "This row was exported with another handle. Change handles on the product's page. "
    "A copy needs a new handle and new SKUs, or an empty export record.",
    "totals_row": "This row holds totals, so it is not imported.",
    "damaged_record": "This cell was changed, perhaps by Find and Replace. Download the products again.",
    "unknown_currency": "The currency is unknown or does not match the price. Import with the correct currency.",
    "other_currency": "All variants of a product must use the same currency, shown here.",
    "repeated_variant": "Another row has the same options.",
    "unknown_variant": "No matching variant was found. A new one requires a handle, a price and all options.",
    "too_large": f"The product has more than {VARIANTS_MAX} variants, or 400 KB of text. Split it up.",
    "contended": "The product was being edited during the import. Import the file again.",
    "missing_sku": "The row has no SKU, so one was generated.",
    "repeated_sku": "The SKU is already in use, so a new one was generated.",
    "sku_kept": "This variant already exists with a different SKU, which is kept.",
    "renamed": "A product with this SKU already exists. Its name and details are updated from the file.",
    "same_options": "Another row has the same options. The SKU is added to tell them apart.",
    "no_price": "The row has no price, so it is not for sale.",
    "free": "The price is 0, so the product is free. If that is a mistake, set a price.",
    "price_rounded": "The price has too many decimal places for this currency, so it is rounded.",
    "price_unclear": "The price could contain a decimal or a thousands separator.",
    "sale_dates": "The sale is not applied, because its date is unreadable or still to come. Sales cannot be "
    "scheduled. To start it now, delete its dates.",
    "free_sale": "The sale price is 0, so the regular price is used as a precaution.",
    "sale_kept": "The sale price is blank, so the sale continues. To end it, enter [clear] as the sale price.",
    "currency_kept": "Prices are unchanged because the currency differs. To change it, add a Currency column.",
    "summary_kept": "The description is unchanged. To update the short description, include the long one too.",
    "no_tax_rate": "No rate is set up for this tax class.",
    "changed_in_shop": "This value has also been changed in the shop since the export, so it is not overwritten. "
    "To change it, download the products again.",
    "blank_kept": "A blank cell changes nothing. To remove the value, enter [clear].",
    "count_used": "This quantity is ignored, because the row also has a shelf count.",
    "stock_untracked": "Stock is not tracked for this variant, so this quantity does not limit sales. To track it, "
    "enter shopify under Variant Inventory Tracker.",
    "stock_kept": "The stock has since been changed by orders or staff, so it is not overwritten.",
    "count_too_low": "The counted stock does not cover all open orders. Restock the products or cancel orders.",
    "no_stock": "Stock is tracked, but the file has no stock column. New variants start as sold out.",
    "negative_stock": "Negative stock is set to 0.",
    "shared_stock": "Shared stock is divided among the variations.",
    "shared_stock_kept": "Shared stock is unchanged because some variations are missing from the file.",
    "no_backorders": "The row allows backorders, so its stock is not tracked and it never sells out.",
    "any_value": "The variation matches any value of an option, so one variant is created per value.",
    "any_value_kept": "The variation matches any value of an option. It is not for sale until you add variants.",
    "gift_card": "Gift cards are not supported, so this product is not for sale.",
    "hidden_product": "Hidden products are not supported, so this product is not for sale.",
    "no_downloads": "Downloadable files are not imported. You will need to send them to customers yourself.",
    "value_left_out": "This value is invalid. The row is imported without it.",
    "category_left_out": f"The category is left out. A shop can have {CATEGORIES_MAX:,} categories, "
    f"in {DEPTH_MAX} levels and with names of up to {TEXT_CHARS_MAX} characters. "
    f"A product can be in {PRODUCT_CATEGORIES_MAX}.",
    "no_place": "This value is not supported. The row is imported without it.",
    "description_cleaned": "Scripts, frames, and images that cannot be moved to the gallery are removed.",
    "damaged_text": "Some characters could not be read. Correct them, and import the file again.",
    "unread_columns": "These columns are ignored, because they are not supported.",
    "picture_unreachable": "The image could not be downloaded. Import the file again to retry.",
    "picture_internal": "The image URL points to a private network, so it is not downloaded.",
    "picture_missing": "This is neither an image URL nor a file in the image directory.",
    "picture_invalid": f"The image must be a JPEG, PNG or WebP file of up to {IMAGE_BYTES_MAX // 2**20} MiB and "
    "25 megapixels (50 for most camera JPEGs).",
}


class Remark(Struct, frozen=True):
    """The reason why a row was rejected, or a warning about an imported row.

    `row` is the number that a spreadsheet shows, and `value` is the cell or other value concerned. Where they apply,
    `product` is a name, `column` is a title, and `current` is the value that the shop keeps instead.
    """

    row: int
    code: RemarkCode
    value: str
    is_refusal: bool
    product: str = ""
    column: str = ""
    current: str = ""

    @classmethod
    def of(
        cls, row: int, code: RemarkCode, value: str, *, is_refusal: bool, column: str = "", current: str = ""
    ) -> Remark:
        """Create a remark with truncated, printable values."""
        value, current = _differing_excerpts(value, current)
        return cls(row, code, value, is_refusal, column=_excerpt(column), current=current)

    def about(self, product: str) -> Remark:
        return replace(self, product=_excerpt(product))


class FieldChange(Struct, frozen=True):
    """A field changed by an import. `product` is the previous product name. `sku` is empty for product-level fields."""

    row: int
    product: str
    sku: str
    field: str
    old: str
    new: str

    @classmethod
    def of(cls, row: int, product: str, sku: str, field: str, old: str, new: str) -> FieldChange:
        """Create a change with truncated, printable values."""
        return cls(row, _excerpt(product), sku, field, *_differing_excerpts(old, new))


def _differing_excerpts(first: str, second: str) -> tuple[str, str]:
    """Return an excerpt of each value. Long values start just before their first difference."""
    start = sum(takewhile(bool, map(str.__eq__, first, second))) - VALUE_CHARS_MAX // 4
    if start > 0 and max(len(first), len(second)) > VALUE_CHARS_MAX:
        return _excerpt(f"…{first[start:]}"), _excerpt(f"…{second[start:]}")
    return _excerpt(first), _excerpt(second)


def _excerpt(value: str) -> str:
    printable = "".join(char if char.isprintable() else " " for char in value[:VALUE_CHARS_MAX])
    return printable + "…" * (len(value) > VALUE_CHARS_MAX)


class Counts(Struct):
    """The progress of an import.

    `rows` excludes the header, and `rows_done` includes rejected rows. `created`, `updated` and `unchanged` count
    products.
    """

    rows: int = 0
    rows_done: int = 0
    rows_refused: int = 0
    warnings: int = 0
    created: int = 0
    updated: int = 0
    unchanged: int = 0


class ImportState(StrEnum):
    """The state of an import.

    `stopped` means that staff stopped it, its session ended, or there was a long outage. `failed` means that the file
    could not be read or raises questions, and nothing was changed.
    """

    RUNNING = "running"
    DONE = "done"
    STOPPED = "stopped"
    FAILED = "failed"


class ImportBody(Struct, frozen=True):
    """A product import.

    - `failure`: why the file could not be read.
    - `questions`: what must be answered before the file can be read. `answers`: those given so far.
    - `remarks`: the first remarks of each code. `more_remarks` counts the rest by code.
    - `changes`: the first changes to existing products. `changed_fields` counts all of them.
    - `survey`: how many of the file's variants can be bought.
    """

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
    questions: list[Question] = []
    answers: Answers = NO_ANSWERS
