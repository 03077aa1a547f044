"""Validates product input from staff, imports or test data, and converts it to a record."""

from __future__ import annotations

import unicodedata
from collections.abc import Hashable, Iterable
from typing import Annotated, ClassVar, Final

import msgspec
from msgspec import UNSET, Meta, UnsetType
from msgspec.structs import asdict

from services.contracts.catalogue.descriptions import clean_html
from services.contracts.catalogue.products import (
    DESCRIPTION_CHARS_MAX,
    IMAGES_MAX,
    LINE_PATTERN,
    OPTIONS_MAX,
    PRODUCT_CATEGORIES_MAX,
    QUANTITY_MAX,
    SAFETY_CHARS_MAX,
    SKU_BYTES_MAX,
    TAGS_MAX,
    TEXT_CHARS_MAX,
    VARIANTS_MAX,
    Sku,
)
from services.contracts.catalogue.unit_prices import NetQuantity
from services.contracts.currencies import ACTIVE_CURRENCIES
from services.contracts.limited_releases import PLACE_UNITS_MAX
from services.contracts.metadata import Metadata, merge_metadata
from services.contracts.prices import STANDARD_CLASS
from services.orders.catalogue.prior_prices import with_history
from services.orders.records.products import Currency, Price, Product, ProductImage, TaxClass, Variant
from services.shared.http.bodies import MULTILINE, PRINTABLE, RequestBody
from services.shared.problems import Problem, field_problem, unusable_value
from services.shared.store.ids import Id, TimestampInput, validate_timestamp
from services.shared.store.records import body_of

_HASH_PATTERN: Final = "[0-9a-f]{16}"
_GENERATED_HANDLE_CHARS_MAX: Final = 80  # enough to recognise the product in a URL

Label = Annotated[str, Meta(min_length=1, max_length=TEXT_CHARS_MAX, pattern=PRINTABLE)]
Line = Annotated[str, Meta(max_length=TEXT_CHARS_MAX, pattern=LINE_PATTERN)]
Handle = Annotated[
    str,
    Meta(
        max_length=TEXT_CHARS_MAX,
        pattern=r"\A(?!\.\.?\Z)[^\x00-\x20\x7f-\xa0\u2028-\u202e\u2066-\u2069/\\?#]*\Z",
        description="The product's URL slug, in any script. It must not contain spaces or any of `/ \\ ? #`.",
        examples=["blue-mug"],
    ),
]
ImageHash = Annotated[str, Meta(pattern=rf"\A{_HASH_PATTERN}\Z", description="16 hexadecimal digits.")]
Description = Annotated[
    str,
    Meta(
        max_length=DESCRIPTION_CHARS_MAX,
        description="Text or HTML. Paragraphs, headings, lists, tables, links and emphasis are preserved. "
        "A `<` that does not start a tag is escaped.",
    ),
]
KnownCurrency = Annotated[Currency, Meta(extra_json_schema={"enum": ACTIVE_CURRENCIES})]
CustomerLimit = Annotated[
    int,
    Meta(
        ge=0,
        le=QUANTITY_MAX,
        description="The maximum units per customer, both in one order and across all unpaid orders. If 0, the "
        "shop's general limits apply.",
    ),
]
Weight = Annotated[int, Meta(ge=0, le=10**9, description="The weight of one unit, in grams.")]
IsCounted = Annotated[bool, Meta(description="If false, stock is not tracked and the variant never sells out.")]
NeedsShipping = Annotated[bool, Meta(description="False for services and downloads, which incur no shipping cost.")]


class VariantInput(RequestBody, frozen=True):
    """A product variant.

    `options` contains one value per product option, which is empty if the option does not apply. A non-zero
    `former_price` is shown crossed out. `picture` is the hash of one of the product's images, or empty. `picture` and
    `net_quantity` are unchanged if omitted.
    """

    sku: Annotated[Sku, Meta(examples=["mug-red"])]
    price: Annotated[Price, Meta(examples=[1250])]
    options: Annotated[tuple[Line, ...], Meta(max_length=OPTIONS_MAX)] = ()
    former_price: Price = 0
    barcode: Line = ""
    weight_g: Weight = 0
    tax_class: TaxClass = STANDARD_CLASS
    customer_limit: CustomerLimit = 0
    is_counted: IsCounted = True
    is_active: bool = True
    picture: Annotated[str, Meta(pattern=rf"\A({_HASH_PATTERN})?\Z")] | None = None
    needs_shipping: NeedsShipping = True
    net_quantity: NetQuantity | None = None


class PictureInput(RequestBody, frozen=True):
    """A previously uploaded image. `source` is where it was imported from, and is unchanged if omitted."""

    hash: ImageHash
    alt: Annotated[str, Meta(max_length=512, pattern=LINE_PATTERN)] = ""  # as in Shopify
    source: Annotated[str, Meta(max_length=2048, pattern=LINE_PATTERN)] = ""


class ProductInput(RequestBody, frozen=True):
    """A product and all its variants. A product without `options` has exactly one variant.

    If `is_active` is false, the product is a draft or archived: it cannot be ordered and is visible only to staff.
    `handle`, `pictures`, `safety_information` and `is_limited_release` are unchanged if omitted. A new product's handle
    defaults to a slug of its name.

    In a limited release, all variants for sale must track their stock and have the same `customer_limit`, from 1 to 10.
    That limit then covers all of a customer's orders of the product, including paid ones. It cannot be bought before
    `starts_at`, which is unchanged if omitted, and cleared by null or by turning `is_limited_release` off.

    `discard_stock` lists SKUs of this product, usually ones that the request removes or reuses, whose stock is written
    off. Units that their existing orders later cancel or return are written off too.
    """

    bytes_max: ClassVar[int] = 1024 * 1024  # fits the largest record, allowing for \uXXXX escapes

    name: Annotated[Label, Meta(examples=["A blue mug"])]
    currency: KnownCurrency
    variants: Annotated[tuple[VariantInput, ...], Meta(min_length=1, max_length=VARIANTS_MAX)]
    handle: Handle = ""
    description: Description = ""
    brand: Line = ""
    tags: Annotated[tuple[Label, ...], Meta(max_length=TAGS_MAX)] = ()
    category_ids: Annotated[tuple[Id, ...], Meta(max_length=PRODUCT_CATEGORIES_MAX)] = ()
    options: Annotated[tuple[Label, ...], Meta(max_length=OPTIONS_MAX)] = ()
    pictures: Annotated[tuple[PictureInput, ...], Meta(max_length=IMAGES_MAX)] | None = None
    is_active: bool = True
    metadata: Metadata = msgspec.field(default_factory=dict)
    safety_information: Annotated[str, Meta(max_length=SAFETY_CHARS_MAX, pattern=MULTILINE)] | None = None
    is_limited_release: bool | None = None
    starts_at: TimestampInput | UnsetType | None = UNSET
    discard_stock: Annotated[tuple[Sku, ...], Meta(max_length=2 * VARIANTS_MAX)] = ()


def to_input(product: Product) -> ProductInput:
    """Return the input that would leave `product` unchanged."""
    fields = {name: getattr(product, name) for name in ProductInput.__struct_fields__ if name != "discard_stock"}
    fields["variants"] = tuple(body_of(VariantInput, variant, picture=variant.picture) for variant in product.variants)
    fields["pictures"] = tuple(PictureInput(**asdict(image)) for image in product.pictures)
    return ProductInput(**fields)


def slugify(name: str) -> str:
    """Return a handle for a name: "Men's T-Shirt" gives `mens-t-shirt`, and "茶具 2" gives `茶具-2`."""
    normalised = unicodedata.normalize("NFKC", name).lower().replace("'", "").replace("\u2019", "")
    words = "".join(char if unicodedata.category(char)[0] in "LMN" else " " for char in normalised).split()
    return "-".join(words)[:_GENERATED_HANDLE_CHARS_MAX].rstrip("-") or "product"


def build_product(
    data: ProductInput, before: Product | None, new_id: int, at_ms: int, user_id: int, *, is_imported: bool = False
) -> Product:
    """Build a product record, or return `before` itself if `data` changes nothing.

    `new_id` is used only if `before` is None. Raises `Problem`: `invalid_body`, `invalid_release`, `unusable_value`.
    """
    if data.currency not in ACTIVE_CURRENCIES and (before is None or before.currency != data.currency):
        raise field_problem("/currency", "invalid_value", f"{data.currency} is not a current ISO 4217 currency")
    _check_options(data)
    images = _build_images(data, before)
    is_clean = before is not None and data.description == before.description
    old_safety_text = before.safety_information if before else ""
    was_limited = before is not None and before.is_limited_release
    is_limited = was_limited if data.is_limited_release is None else data.is_limited_release
    product = Product(
        id=before.id if before else new_id,
        handle=data.handle or (before.handle if before else slugify(data.name)),
        name=data.name,
        currency=data.currency,
        variants=_build_variants(data, before, {image.hash for image in images}),
        created_ms=before.created_ms if before else at_ms,
        updated_ms=before.updated_ms if before else at_ms,
        description=data.description if is_clean else clean_html(data.description),
        brand=data.brand,
        tags=tuple(dict.fromkeys(data.tags)),
        category_ids=tuple(dict.fromkeys(data.category_ids)),
        options=data.options,
        pictures=images,
        is_active=data.is_active,
        changed_by=before.changed_by if before else user_id,
        metadata=merge_metadata(before.metadata if before else {}, data.metadata),
        safety_information=old_safety_text if data.safety_information is None else data.safety_information,
        is_limited_release=is_limited,
        starts_at=_start_time(data, before, is_limited=is_limited),
    )
    if product.is_limited_release:
        _check_limited_release(product)
    product = with_history(product, before, at_ms, is_imported=is_imported)
    if before is not None and product == before:
        return before
    return msgspec.structs.replace(product, updated_ms=at_ms, changed_by=user_id)


def _start_time(data: ProductInput, before: Product | None, *, is_limited: bool) -> str | None:
    stored = before.starts_at if before else None
    starts_at = stored if data.starts_at is UNSET else validate_timestamp(data.starts_at, "/starts_at")
    if not is_limited and starts_at not in (None, stored):  # ignoring it would start the sale immediately
        detail = "Only a limited release can have a start time: turn on is_limited_release"
        raise unusable_value("/starts_at", "start_needs_release", detail)
    return starts_at if is_limited else None


def _check_limited_release(product: Product) -> None:
    limits = {variant.customer_limit if variant.is_counted else 0 for variant in product.variants if variant.is_active}
    if len(limits) > 1 or not all(1 <= limit <= PLACE_UNITS_MAX for limit in limits):
        detail = f"Track the stock of all variants, and give them the same customer_limit from 1 to {PLACE_UNITS_MAX}"
        raise Problem("invalid_release", f"{detail}, or turn off is_limited_release")


def _check_options(data: ProductInput) -> None:
    _reject_duplicates(data.options, "/options/{}", "Two options have the same name")
    _reject_duplicates((variant.sku for variant in data.variants), "/variants/{}/sku", "Two variants have the same SKU")
    if not data.options and len(data.variants) > 1:
        raise field_problem("/options", "not_combinable", "Add an option, such as size, to distinguish the variants")
    for index, variant in enumerate(data.variants):
        if len(variant.options) != len(data.options):
            detail = f"The variant {variant.sku} needs {len(data.options)} values, one for each option"
            raise field_problem(f"/variants/{index}/options", "not_combinable", detail)
    values = (variant.options for variant in data.variants)
    _reject_duplicates(values, "/variants/{}/options", "Two variants have the same option values")


def _reject_duplicates(values: Iterable[Hashable], pointer: str, detail: str) -> None:
    seen = set()
    for index, value in enumerate(values):
        if value in seen:
            raise field_problem(pointer.format(index), "duplicate", detail)
        seen.add(value)


def _build_images(data: ProductInput, before: Product | None) -> tuple[ProductImage, ...]:
    existing = before.pictures if before else ()
    if data.pictures is None:
        return existing
    _reject_duplicates((image.hash for image in data.pictures), "/pictures/{}/hash", "The image is listed twice")
    sources = {image.hash: image.source for image in existing}
    return tuple(
        ProductImage(image.hash, image.alt, image.source or sources.get(image.hash, "")) for image in data.pictures
    )


def _build_variants(data: ProductInput, before: Product | None, hashes: set[str]) -> tuple[Variant, ...]:
    """Build the variant records, clearing references to images that were removed from the product."""
    existing = {variant.sku: variant for variant in before.variants} if before else {}
    known_hashes = {"", *hashes, *(picture.hash for picture in (before.pictures if before else ()))}
    variants = []
    for index, variant in enumerate(data.variants):
        if len(variant.sku.encode()) > SKU_BYTES_MAX:
            detail = f"A SKU must be at most {SKU_BYTES_MAX} bytes long in UTF-8"
            raise field_problem(f"/variants/{index}/sku", "too_many_bytes", detail)
        old = existing.get(variant.sku) or Variant(variant.sku, variant.price)
        image = old.picture if variant.picture is None else variant.picture
        if image not in known_hashes:
            raise field_problem(f"/variants/{index}/picture", "not_combinable", "Choose one of the product's images")
        quantity = old.net_quantity if variant.net_quantity is None else variant.net_quantity
        fields = asdict(variant)
        fields.update(picture=image if image in hashes else "", net_quantity=quantity)
        variants.append(Variant(**fields))
    return tuple(variants)
