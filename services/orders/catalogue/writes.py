"""Builds the transaction that writes a product. All product writes must go through `product_write`.

The record is written together with its derived data: the handle, the items of changed variants, the image index and the
event. The transaction commits only if the record is unchanged since it was read, which keeps them consistent.

Products with the same image share its files, which are deleted together with the last reference.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from types import MappingProxyType
from typing import Any, Final

from msgspec import Struct
from msgspec.structs import replace

import kvstore
from services.contracts import events
from services.orders.catalogue.resizing import ResizedImage
from services.orders.records.products import (
    PRODUCTS_CHANGED,
    STOCK_DISCARDED,
    STOCK_MAX,
    Adjustment,
    Item,
    Product,
    adjustment_key,
    build_item,
    discarded_key,
    former_handle_key,
    handle_key,
    image_file_key,
    image_prefix,
    image_user_key,
    image_users_prefix,
    item_key,
    on_hand_key,
    product_key,
    sale_start_key,
    total_key,
)
from services.orders.records.public_events import EVENT_LOG, STOCK_EVENTS_PER_RECORD, product_event, stock_changed
from services.shared.problems import Problem
from services.shared.store.audit_log import Change, diff_fields
from services.shared.store.records import encode

# Fits the longest Chinese description. With its items and audit entry, a product this large fills a transaction.
PRODUCT_BYTES_MAX: Final = 400 * 1024
# Every cluster version accepts 1,024 operations. 250 new variants take 500, and each adjustment takes four.
_INLINE_ADJUSTMENTS_MAX: Final = 125
EMPTY: Final[Mapping[str, int]] = MappingProxyType({})

# Audited fields.
_PRODUCT_FIELDS: Final = (
    "name",
    "handle",
    "currency",
    "description",
    "brand",
    "category_ids",
    "is_active",
    "changed_by",
)
_VARIANT_FIELDS: Final = ("price", "former_price", "tax_class", "weight_g", "customer_limit", "is_counted")
_OPTIONAL_VARIANT_FIELDS: Final = ("net_quantity", "prior_price")


class StoredProduct(Struct, frozen=True):
    product: Product
    revision: int


class ProductWrite(Struct, frozen=True):
    """The transaction that writes `product`. `operations` is empty if nothing changes.

    `revision` is the record's previous revision, or 0, and `change` is the audit entry. If the stock adjustments do not
    fit, `follow_up` builds a second transaction for them. A crash between the two leaves the old stock, which the
    resumed import corrects.
    """

    product: Product
    revision: int
    compare: list[kvstore.Compare]
    operations: list[kvstore.Operation]
    change: Change
    follow_up: Callable[[StoredProduct], ProductWrite] | None = None


def product_write(
    product: Product,
    before: StoredProduct | None,
    *,
    adjustments: Sequence[Adjustment] = (),
    stock_guards: Sequence[kvstore.Compare] = (),
    files: Sequence[ResizedImage] = (),
    reused_revisions: Mapping[str, int] = EMPTY,
    discarded_skus: Sequence[str] = (),
) -> ProductWrite:
    """Build the transaction that creates `product` or replaces `before` with it.

    The transaction fails if the handle or a new SKU is taken, or if a new image is neither stored nor in `files`. To
    reuse the SKU of a removed variant, pass its item's revision in `reused_revisions`. The `adjustments` must write
    off the stock of `discarded_skus`. Raises `Problem` `product_too_large`.
    """
    old, revision = (before.product, before.revision) if before is not None else (None, 0)
    write = ProductWrite(product, revision, [kvstore.unchanged(product_key(product.id), revision)], [], Change())
    if discarded_skus:
        write.operations.extend(kvstore.Put(key, b"") for key in (STOCK_DISCARDED, *map(discarded_key, discarded_skus)))
    if product != old:
        value = encode(product)
        if len(value) > PRODUCT_BYTES_MAX:
            detail = f"The product has more than {PRODUCT_BYTES_MAX // 1024} KB of text"
            raise Problem("product_too_large", f"{detail}: shorten its description or split it into several products")
        write.operations.extend((kvstore.Put(product_key(product.id), value), kvstore.Put(PRODUCTS_CHANGED, b"")))
        _write_handle(write, old)
        _write_release_start(write, old)
        skus = _write_items(write, old, reused_revisions)
        _write_images(write, old, files)
        write.operations.append(EVENT_LOG.append(product_event(product, skus, is_new=old is None)))
        if adjustments and len(adjustments) + len(discarded_skus) > _INLINE_ADJUSTMENTS_MAX:
            follow_up = partial(product_write, product, adjustments=adjustments, stock_guards=stock_guards)
            return replace(write, change=_audit_change(old, product, ()), follow_up=follow_up)
    if adjustments or discarded_skus:
        write.compare.extend(stock_guards)
    if adjustments:
        write.operations.extend(adjustment_operations(*adjustments))
    return replace(write, change=_audit_change(old, product, adjustments))


def _write_handle(write: ProductWrite, old: Product | None) -> None:
    product = write.product
    if old is None or old.handle != product.handle:
        write.compare.append(kvstore.absent(handle_key(product.handle)))
        write.operations.append(kvstore.Put(handle_key(product.handle), b"%d" % product.id))
        if old is not None:
            write.operations.append(kvstore.Delete(handle_key(old.handle)))
            write.operations.append(kvstore.Put(former_handle_key(old.handle), b"%d" % product.id))


def _write_release_start(write: ProductWrite, old: Product | None) -> None:
    product = write.product
    if old is not None and old.starts_at and old.starts_at != product.starts_at:
        write.operations.append(kvstore.Delete(sale_start_key(old.starts_at, old.id)))
    if product.starts_at:
        starts = {sku: item.starts_at for sku, item in _items(product).items() if item.is_active}
        write.operations.append(kvstore.Put(sale_start_key(product.starts_at, product.id), encode(starts)))


def _write_items(write: ProductWrite, old: Product | None, reused_revisions: Mapping[str, int]) -> list[str]:
    """Add writes for the changed items, and return their SKUs."""
    old_items = _items(old)
    items = _items(write.product)
    write.compare.extend(
        kvstore.unchanged(item_key(sku), reused_revisions.get(sku, 0)) for sku in items if sku not in old_items
    )
    changed_items = [item for item in items.values() if item != old_items.get(item.sku)]
    changed_items += [
        replace(item, is_active=False, is_removed=True, picture="")
        for item in old_items.values()
        if item.sku not in items
    ]
    write.operations.extend(kvstore.Put(item_key(item.sku), encode(item)) for item in changed_items)
    return [item.sku for item in changed_items]


def _items(product: Product | None) -> dict[str, Item]:
    return {variant.sku: build_item(product, variant) for variant in product.variants} if product is not None else {}


def _write_images(write: ProductWrite, old: Product | None, files: Sequence[ResizedImage]) -> None:
    product = write.product
    uploads = {image.hash: image for image in files}
    old_hashes = {image.hash for image in old.pictures} if old else set()
    new_hashes = {image.hash for image in product.pictures}
    for image_hash in sorted(new_hashes - old_hashes):
        write.operations.append(kvstore.Put(image_user_key(image_hash, product.id), b""))
        if image_hash in uploads:
            write.operations.extend(file_operations(uploads[image_hash]))
        else:
            key = image_file_key(image_hash, "small")
            write.compare.append(kvstore.Compare(key, kvstore.Target.VERSION, kvstore.Relation.GREATER, 0))
    for image_hash in sorted(old_hashes - new_hashes):
        refs, records = image_users_prefix(image_hash), image_prefix(image_hash)
        is_last = kvstore.Compare(refs, kvstore.Target.COUNT, kvstore.Relation.EQUAL, 1, kvstore.prefix_end(refs))
        delete_all = kvstore.Delete(records, end=kvstore.prefix_end(records))
        write.operations.append(
            kvstore.Txn((is_last,), (delete_all,), (kvstore.Delete(image_user_key(image_hash, product.id)),))
        )


def file_operations(image: ResizedImage) -> list[kvstore.Operation]:
    """Return the writes for an image's files. The same transaction must attach the image to a product."""
    return [kvstore.Put(image_file_key(image.hash, size), file) for size, file in image.files.items()]


def adjustment_operations(*adjustments: Adjustment, allow_negative: bool = False) -> list[kvstore.Operation]:
    """Return the writes for one or more adjustments.

    They fail with `out_of_range` if the stock on hand would exceed `STOCK_MAX` or, unless `allow_negative` is set, drop
    below 0.
    """
    sums: dict[str, int] = {}  # a transaction may write a key only once
    for adjustment in adjustments:
        sums[adjustment.sku] = sums.get(adjustment.sku, 0) + adjustment.delta
    return [
        *(
            kvstore.Add(on_hand_key(sku), delta, min=None if allow_negative or delta >= 0 else 0, max=STOCK_MAX)
            for sku, delta in sums.items()
        ),
        *(kvstore.Add(total_key(sku), delta) for sku, delta in sums.items()),
        *adjustment_records(*adjustments),
    ]


def adjustment_records(*adjustments: Adjustment) -> list[kvstore.Operation]:
    """Return the writes that record and publish adjustments, without those of the counters."""
    changes = [stock_changed(adj.sku, adj.delta, adjustment_id=adj.id) for adj in adjustments]
    starts = range(0, len(changes), STOCK_EVENTS_PER_RECORD)
    return [
        *(EVENT_LOG.append(*changes[start : start + STOCK_EVENTS_PER_RECORD]) for start in starts),
        *(kvstore.Put(adjustment_key(adj.sku, adj.id), encode(adj)) for adj in adjustments),
    ]


def _audit_change(old: Product | None, product: Product, adjustments: Sequence[Adjustment]) -> Change:
    """Build the audit entry. `variants` maps SKUs to their changed fields, or to null for an absent variant."""
    is_ever_limited = product.is_limited_release or (old is not None and old.is_limited_release)
    release_fields = ("is_limited_release", "starts_at") if is_ever_limited else ()
    before, after = diff_fields(old, product, _PRODUCT_FIELDS + release_fields)
    old_variants = {variant.sku: variant for variant in old.variants} if old else {}
    variants_before: dict[str, Any] = {}
    variants_after: dict[str, Any] = {}
    for variant in product.variants:
        previous = old_variants.pop(variant.sku, None)
        optional = [
            name for name in _OPTIONAL_VARIANT_FIELDS if getattr(previous, name, None) or getattr(variant, name)
        ]
        fields = diff_fields(previous, variant, (*_VARIANT_FIELDS, "needs_shipping", "is_active", *optional))
        if fields[1]:
            variants_before[variant.sku], variants_after[variant.sku] = fields[0] or None, fields[1]
    for sku, variant in old_variants.items():
        variants_before[sku] = {"price": variant.price}
        variants_after[sku] = None
    if variants_after:
        after["variants"] = variants_after
        if old is not None:
            before["variants"] = variants_before
    if old is not None and old.pictures != product.pictures:
        before["pictures"], after["pictures"] = (
            [image.hash for image in version.pictures] for version in (old, product)
        )
    if old is not None and old.metadata != product.metadata:
        before["metadata"], after["metadata"] = old.metadata, product.metadata
    if old is not None and old.safety_information != product.safety_information:
        texts = diff_fields(old, product, ("safety_information",))
        before = before | texts[0]
        after = after | texts[1]
    if adjustments:
        after["adjustments"] = {str(adjustment.id): adjustment.delta for adjustment in adjustments}
    return Change(target=events.product(product.id), before=before, after=after)
