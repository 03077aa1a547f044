"""Imports the products of a parsed file into the catalogue.

**Atomicity.** One transaction writes a product, all its variants and usually their stock (`ProductWrite`). Images are
then added one at a time. An import can be killed at any point, and the next run adds whatever is missing.

**Matching existing products.** A row of our own export names its product. Others are matched by handle (URL slug), with
these fallbacks:

- by SKU, if the file contains no handles;
- by SKU and name, if staff have changed the handle;
- by the id in the source shop, for a renamed product without SKUs. Ids collide across shops, so the description or
  images must match too;
- by name, for a WooCommerce row without a price, which may be a variable product listed without its variations.
"""

from __future__ import annotations

import asyncio
import re
from collections import Counter, defaultdict
from collections.abc import AsyncGenerator, Iterator
from typing import BinaryIO, Final

from msgspec import Struct, field
from msgspec.structs import astuple, replace

import kvstore
from services.contracts.catalogue.descriptions import clean_html, embedded_images
from services.contracts.catalogue.imports import VALUE_CHARS_MAX, Counts, FieldChange, Remark, RemarkCode
from services.contracts.catalogue.obstacles import Survey
from services.contracts.catalogue.products import SKU_CHARS_MAX
from services.contracts.catalogue.slugs import guess_slugs
from services.orders.catalogue.catalogue import Catalogue
from services.orders.catalogue.images import Images
from services.orders.catalogue.import_export.category_paths import CategoryPaths
from services.orders.catalogue.import_export.changes import field_changes
from services.orders.catalogue.import_export.edits import Edits
from services.orders.catalogue.import_export.entries import Entry, Refused
from services.orders.catalogue.import_export.image_sources import ImageSources
from services.orders.catalogue.import_export.merging import (
    MergedProduct,
    image_rows,
    known_images,
    merge_entry,
    stored_source,
    with_images,
)
from services.orders.catalogue.import_export.product_file import ProductFile, generate_sku
from services.orders.catalogue.import_export.stock_changes import ADJUSTMENT_REASON, plan_stock_changes
from services.orders.catalogue.inputs import slugify, to_input
from services.orders.catalogue.stock_counts import COUNT_REASON, COUNTS_MAX, CountInput, StockCounts
from services.orders.catalogue.writes import ProductWrite, StoredProduct
from services.orders.prices.pricing import Pricing
from services.orders.prices.unsellable import Surveyor
from services.orders.records.products import (
    ITEMS,
    Item,
    Product,
    build_item,
    decode_item,
    former_handle_key,
    handle_key,
    item_key,
)
from services.shared.problems import Problem
from services.shared.spreadsheets.questions import NO_ANSWERS, Answers
from services.shared.store.audit_log import UPDATE_ATTEMPTS_MAX, StaffRequest
from services.shared.store.ids import timestamp

# A batch ends at either limit. Its products are written concurrently, so this bounds how long orders are delayed.
_BATCH_PRODUCTS_MAX: Final = 32
_BATCH_ROWS_MAX: Final = 500
_SKUS_READ_MAX: Final = 1000  # per product, to fit in one request
_RENAME_CANDIDATES_MAX: Final = 8  # SKUs examined to find a renamed product; they usually all belong to one
_REMARKS_SHOWN_MAX: Final = 10  # per remark code in a `Report`
_CHANGES_SHOWN_MAX: Final = 100  # a `Report` is rewritten after each batch, so it must stay small
_STRIPPED_TAGS: Final = re.compile(r"<(script|iframe|object|embed|video)\b", re.IGNORECASE)
_CONFLICT_CODES: Final = frozenset({"contended", "sku_taken", "handle_taken", "insufficient_stock", "stock_changed"})
_REJECTIONS: Final[dict[str, RemarkCode]] = {
    "product_too_large": "too_large",
    "invalid_body": "invalid_value",
    "stock_too_large": "invalid_value",
    "invalid_release": "invalid_value",
}


class Batch(Struct, frozen=True):
    """The result of one batch. `place` is the file position of its last product, and `survey` is cumulative."""

    place: int
    counts: Counts
    remarks: list[Remark]
    changes: list[FieldChange]
    survey: Survey


class _ProductResult(Struct, frozen=True):
    """The result of importing one product. `stock` pairs each imported item with its new quantity on hand."""

    entry: Entry
    merged: MergedProduct
    write: ProductWrite
    changes: list[FieldChange]
    stock: list[tuple[Item, int]]
    shelf_counts: list[CountInput]


class Report(Struct, frozen=True):
    """An import's results so far. All changes and remarks are counted, but only the first few are kept."""

    counts: Counts = field(default_factory=Counts)
    remarks: list[Remark] = []
    more_remarks: dict[str, int] = {}
    changes: list[FieldChange] = []
    changed_fields: dict[str, int] = {}
    survey: Survey = field(default_factory=Survey)

    def with_batch(self, batch: Batch) -> Report:
        counts = Counts(*map(sum, zip(astuple(self.counts), astuple(batch.counts), strict=True)))
        remarks = list(self.remarks)
        omitted = Counter(self.more_remarks)
        seen = Counter(remark.code for remark in self.remarks)
        for remark in batch.remarks:
            seen[remark.code] += 1
            if seen[remark.code] <= _REMARKS_SHOWN_MAX:
                remarks.append(remark)
            else:
                omitted[remark.code] += 1
        changes = [*self.changes, *batch.changes][:_CHANGES_SHOWN_MAX]
        fields = dict(Counter(self.changed_fields) + Counter(change.field for change in batch.changes))
        return Report(replace(counts, rows=batch.counts.rows), remarks, dict(omitted), changes, fields, batch.survey)


async def open_file(content: BinaryIO, currency: str, at_ms: int, answers: Answers = NO_ANSWERS) -> ProductFile:
    """Parse a file in a thread. The caller must close the result. Raises `Ambiguous`, or `Problem` `invalid_file`."""
    return await asyncio.to_thread(ProductFile, content, currency, timestamp(at_ms)[:10], answers)


class Importer:
    """Runs one import. A dry run writes nothing and fetches no images.

    `staff` is None for an operator command. Products created after `started_ms` are attributed to an earlier attempt at
    the same import.
    """

    def __init__(
        self,
        store: kvstore.Client,
        sources: ImageSources,
        staff: StaffRequest | None,
        started_ms: int,
        *,
        is_dry_run: bool = False,
    ) -> None:
        self._store = store
        self._catalogue = Catalogue(store)
        self._images = Images(store, self._catalogue)
        self._stock_counts = StockCounts(store)
        self._sources = sources
        self._staff = staff
        self._started_ms = started_ms
        self._is_dry_run = is_dry_run
        self._categories = CategoryPaths(self._catalogue.categories, staff, is_dry_run=is_dry_run)

    async def batches(
        self, file: ProductFile, after: int = 0, survey: Survey | None = None, *, is_public: bool = False
    ) -> AsyncGenerator[Batch, None]:
        """Import the products that follow position `after`, yielding each batch once it is written.

        `survey` covers the products already imported. Raises `KvError`, or `Problem` `invalid_token` if the staff
        session has ended.
        """
        tables = (await Pricing(self._store, is_public=is_public).read()).tables
        survey = survey or Survey()
        if not after:
            ignored_columns = _wrap_names(file.unread_columns)
            row = file.header.row
            remarks = [Remark.of(row, "unread_columns", columns, is_refusal=False) for columns in ignored_columns]
            yield Batch(1, Counts(rows=file.rows, warnings=len(remarks)), remarks, [], survey)
        entries = file.entries(after)
        while batch := _next_batch(entries):
            counts = Counts(rows=file.rows)
            remarks = []
            await self._categories.refresh()
            locks: defaultdict[int, asyncio.Lock] = defaultdict(asyncio.Lock)
            tasks = [asyncio.create_task(self._import(file, entry, counts, locks)) for _, entry in batch]
            try:
                outcomes = await asyncio.gather(*tasks)
            finally:
                for task in tasks:
                    task.cancel()
                await asyncio.gather(*tasks, return_exceptions=True)
            results = [result for result in outcomes if result is not None]
            for (_, entry), outcome in zip(batch, outcomes, strict=True):
                name = outcome.write.product.name if outcome else _name_in_file(entry)
                rejected_rows = {remark.row for remark in entry.remarks if remark.is_refusal}
                entry_remarks = [
                    remark.about(name)
                    for remark in dict.fromkeys(entry.remarks)
                    if remark.is_refusal or remark.row not in rejected_rows
                ]
                remarks += sorted(entry_remarks, key=lambda remark: remark.row)
                counts.rows_done += len(entry.rows)
                counts.rows_refused += len(rejected_rows)
                counts.warnings += sum(not remark.is_refusal for remark in entry_remarks)
            surveyor = Surveyor(tables, survey)
            for item, on_hand in (pair for result in results for pair in result.stock):
                surveyor.add(item, on_hand)
            survey = surveyor.survey
            yield Batch(
                batch[-1][0], counts, remarks, [change for result in results for change in result.changes], survey
            )

    async def _import(
        self, file: ProductFile, parsed: Entry, counts: Counts, locks: dict[int, asyncio.Lock]
    ) -> _ProductResult | None:
        """Import one product and update `counts`. Entries that match the same product share a lock in `locks`."""
        result = await self._write(file, parsed, locks) if parsed.variants else None
        if result is None:
            return None
        write = result.write
        has_new_images = await self._add_images(result.entry, result.merged, write.product.id)
        parsed.remarks = result.entry.remarks
        if not write.revision or (not write.operations and write.product.created_ms > self._started_ms):
            counts.created += 1
        elif write.operations or result.shelf_counts or has_new_images:
            counts.updated += 1
        else:
            counts.unchanged += 1
        return result

    async def _write(self, file: ProductFile, parsed: Entry, locks: dict[int, asyncio.Lock]) -> _ProductResult | None:
        """Write a product without its new images. If it is rejected, return None and add the reasons to `parsed`."""
        for _ in range(UPDATE_ATTEMPTS_MAX):
            entry = replace(parsed, fields=dict(parsed.fields), remarks=list(parsed.remarks))
            try:
                product_id, taken_skus = await self._match_product(file, entry)
                async with locks[product_id] if product_id else asyncio.Lock():
                    before = await self._catalogue.product(product_id) if product_id else None
                    if before is not None or taken_skus:
                        await self._check_records(entry, before.product if before else None)
                    if before is not None and any(row.record for row in entry.source):
                        entry = await self._edits(file, entry, before.product)
                    _sanitise_description(entry)
                    result = await self._prepare(entry, before, taken_skus)
                    if not self._is_dry_run:
                        await self._catalogue.commit(result.write, self._staff)
                        await self._apply_shelf_counts(result)
                    return result
            except Refused as error:
                rejection = error
                break
            except Problem as problem:
                if problem.code in _REJECTIONS:
                    rejection = Refused(_REJECTIONS[problem.code], problem.detail)
                    break
                if problem.code not in _CONFLICT_CODES:
                    raise
        else:
            rejection = Refused("contended")
        parsed.remarks = entry.remarks
        parsed.reject_all(rejection)
        return None

    async def _check_records(self, entry: Entry, match: Product | None) -> None:
        """Raise `Refused` if a row was exported from this shop under another handle, and is not a new product.

        It would otherwise overwrite another product whole, or duplicate its own product and that product's stock.
        """
        for row in entry.source:
            record = row.record
            if record is None or not row["handle"] or record.matches("handle", row["handle"]):
                continue
            is_earlier_copy = match is not None and match.created_ms > record.exported_ms
            if not is_earlier_copy and await self._catalogue.product(record.product_id):
                raise Refused("moved_row", row["handle"], "handle")

    async def _edits(self, file: ProductFile, entry: Entry, product: Product) -> Entry:
        """Return an entry with only those cells of an export that were edited and may be applied."""
        conflicts = Entry(entry.rows, source=entry.source)
        edits = Edits(product, await self._catalogue.categories.tree(), conflicts)
        edited = file.parse([edits.reduce(row) for row in entry.source])
        edited.remarks += conflicts.remarks
        return edited

    async def _apply_shelf_counts(self, result: _ProductResult) -> None:
        user_id = self._staff.user_id if self._staff else 0
        for start in range(0, len(result.shelf_counts), COUNTS_MAX):
            shelf_counts = result.shelf_counts[start : start + COUNTS_MAX]
            write = await self._stock_counts.prepare(shelf_counts, COUNT_REASON, user_id)
            await self._catalogue.commit(
                ProductWrite(
                    result.write.product, result.write.revision, write.compare, write.operations, write.change
                ),
                self._staff,
            )

    async def _prepare(self, entry: Entry, before: StoredProduct | None, taken_skus: set[str]) -> _ProductResult:
        name = entry.fields.get("name")
        is_single = not entry.options and not entry.handle
        name_differs = name != before.product.name if before is not None and (name or entry.foreign_id) else False
        if is_single and name_differs and before is not None and before.product.options:
            # The row describes a single variant, such as "Tee - S", and must not overwrite product-level fields.
            if entry.fields or entry.pictures or entry.categories is not None:
                entry.warn(entry.rows[0], "no_place", name or ", ".join(map(str, entry.fields.values())), "name")
            entry.fields = {}
            entry.pictures = {}
            entry.categories = None
            entry.description_images = {}
        product = merge_entry(entry, before.product if before else None, taken_skus)
        if (category_ids := await self._categories.ids(entry)) is not None:
            product.data = replace(product.data, category_ids=tuple(category_ids))
        data = with_images(entry, product, known_images(entry, product.data))
        if before is None:
            data = replace(data, handle=entry.handle)
        elif not entry.handle and data.name != before.product.name:
            entry.warn(entry.rows[0], "renamed", before.product.name)
        stock = await plan_stock_changes(self._store, entry, product)
        variants = (
            replace(variant, is_counted=True) if variant.sku in stock.newly_tracked else variant
            for variant in data.variants
        )
        new_skus = tuple(variant.sku for variant in data.variants if variant.sku not in product.old_skus)
        data = replace(data, variants=tuple(variants), discard_stock=new_skus)
        write = await self._catalogue.prepare(
            data,
            before,
            self._staff,
            stock=stock.deltas,
            reason=ADJUSTMENT_REASON,
            stock_guards=stock.guards,
            is_imported=True,
        )
        items = [
            (build_item(write.product, variant), stock.levels[variant.sku][1])
            for variant in write.product.variants
            if variant.sku in stock.levels
        ]
        if before is None:
            if not entry.handle:
                write.operations.extend(_former_handles(write))
            return _ProductResult(entry, product, write, [], items, stock.shelf_counts)
        paths = [body.path for body in self._categories.tree.bodies(before.product.category_ids)]
        changes = field_changes(entry, product, (before.product, write.product), paths, stock.levels)
        return _ProductResult(entry, product, write, changes, items, stock.shelf_counts)

    async def _match_product(self, file: ProductFile, entry: Entry) -> tuple[int, set[str]]:
        """Return the matching product's id (0 if there is none), and the entry's SKUs that belong to other products."""
        skus = [row.sku if row.sku and not row.is_duplicate else generate_sku(entry, row) for row in entry.variants]
        keys = [item_key(sku) for sku in skus[:_SKUS_READ_MAX] if len(sku) <= SKU_CHARS_MAX]
        by_handle, *records = await self._store.get_many([handle_key(entry.handle), *keys])
        items = [
            item
            for item in (decode_item(record.value) for record in records if record is not None)
            if not item.is_removed
        ]
        product_id = int(by_handle.value) if by_handle is not None else 0
        if entry.exported_id not in (0, product_id) and await self._catalogue.product(entry.exported_id):
            product_id = entry.exported_id  # staff have changed its handle
        if not product_id and items:
            owner = await self._catalogue.product(items[0].product_id) if entry.handle else None
            if owner is None or (
                entry.fields.get("name") in (None, "", owner.product.name) and not file.has_handle(owner.product.handle)
            ):
                product_id = items[0].product_id
        elif not product_id and entry.sku_prefix and not all(variant.sku for variant in entry.variants):
            product_id = await self._find_renamed(entry)
        if not product_id and entry.foreign_id and not entry.options and "price" not in entry.variants[0].fields:
            product_id = await self._find_variable_product(entry.fields.get("name", ""))
        return product_id, {item.sku for item in items if item.product_id != product_id}

    async def _find_variable_product(self, name: str) -> int:
        record = await self._store.get(handle_key(slugify(name)))
        owner = await self._catalogue.product(int(record.value)) if record is not None else None
        return owner.product.id if owner is not None and owner.product.options and owner.product.name == name else 0

    async def _find_renamed(self, entry: Entry) -> int:
        """Return the id of the product whose SKUs were generated for this entry under an earlier name, or 0."""
        page = await self._store.range(prefix=ITEMS + entry.sku_prefix.encode(), limit=_RENAME_CANDIDATES_MAX)
        for product_id in dict.fromkeys(decode_item(record.value).product_id for record in page.records):
            owner = await self._catalogue.product(product_id)
            if owner is not None and _content_matches(entry, owner.product):
                return product_id
        return 0

    async def _add_images(self, entry: Entry, product: MergedProduct, product_id: int) -> bool:
        """Add the images that the product is missing, and return whether any were added."""
        hashes = known_images(entry, product.data)
        has_added = False

        async def prepare_reorder() -> ProductWrite:
            before = await self._catalogue.product(product_id)
            assert before is not None, "the product should exist, because products are never deleted"
            data = to_input(before.product)
            stored_hashes = {picture.hash for picture in data.pictures or ()}
            attached = {source: image_hash for source, image_hash in hashes.items() if image_hash in stored_hashes}
            data = with_images(entry, replace(product, data=data), attached)
            return await self._catalogue.prepare(data, before, self._staff)

        gallery_sources = {*entry.pictures, *(variant.picture for variant in entry.variants)}
        for source, row in image_rows(entry).items():
            try:
                if source not in hashes and self._is_dry_run:
                    self._sources.check(source)
                    has_added = True
                elif source not in hashes:
                    image = await self._sources.get(source, is_embedded=source not in gallery_sources)
                    await self._images.add(product_id, image, self._staff, source=stored_source(source))
                    hashes[source] = image.hash
                    has_added = True
            except Refused as error:
                entry.warn_about_image(row, error.code, source)
            except Problem as problem:
                _warn_image_skipped(problem, entry, row, source)
        if has_added and not self._is_dry_run:
            try:
                has_added = (
                    await self._catalogue.change(prepare_reorder, self._staff)
                ).product.updated_ms > self._started_ms
            except Problem as problem:
                _warn_image_skipped(problem, entry, entry.rows[0], "")
        return has_added


def _sanitise_description(entry: Entry) -> None:
    """Sanitise the description before its length is validated, and move its images to the gallery."""
    text = entry.fields.get("description")
    if not text:
        return
    row = entry.rows[0]
    try:
        entry.fields["description"] = clean_html(text)
    except Problem:
        entry.warn(row, "value_left_out", entry.fields.pop("description"), "description")
        return
    if match := _STRIPPED_TAGS.search(text):
        entry.warn(row, "description_cleaned", f"{match[0]}>")
    sources = embedded_images(text)
    entry.description_images = {source: row for source in sources if source}
    if set(sources).difference(image_rows(entry)):
        entry.warn(row, "description_cleaned", "<img>")


def _warn_image_skipped(problem: Problem, entry: Entry, row: int, source: str) -> None:
    if problem.code not in ("contended", "product_too_large"):
        raise problem
    entry.warn_about_image(row, "contended" if problem.code == "contended" else "value_left_out", source)


def _name_in_file(entry: Entry) -> str:
    return entry.fields.get("name") or entry.handle or entry.source[0]["name"] or entry.source[0]["sku"]


def _wrap_names(names: list[str]) -> list[str]:
    """Join names with commas into lines that fit in a remark, without splitting any name."""
    lines: list[str] = []
    for name in filter(None, names):
        if lines and len(extended_line := f"{lines[-1]}, {name}") <= VALUE_CHARS_MAX:
            lines[-1] = extended_line
        else:
            lines.append(name)
    return lines


def _content_matches(entry: Entry, product: Product) -> bool:
    """Return whether the descriptions and images match, where both sides have them. At least one must be comparable."""
    description = entry.fields.get("description")
    sources = {image.source for image in product.pictures}
    checks = [clean_html(description) == product.description] if description and product.description else []
    if sources and entry.pictures:
        checks.append(not sources.isdisjoint(map(stored_source, entry.pictures)))
    return bool(checks) and all(checks)


def _next_batch(entries: Iterator[tuple[int, Entry]]) -> list[tuple[int, Entry]]:
    batch = []
    rows = 0
    for position, entry in entries:
        batch.append((position, entry))
        rows += len(entry.rows)
        if len(batch) >= _BATCH_PRODUCTS_MAX or rows >= _BATCH_ROWS_MAX:
            break
    return batch


def _former_handles(write: ProductWrite) -> list[kvstore.Operation]:
    """Return writes that register a new product's WooCommerce slugs as former handles, unless already registered."""
    product = write.product
    suffix = product.handle.removeprefix(slugify(product.name))  # both systems call a second "Mug" `mug-2`
    keys = map(former_handle_key, sorted({slug + suffix for slug in guess_slugs(product.name)} - {product.handle}))
    return [kvstore.Txn((kvstore.absent(key),), (kvstore.Put(key, b"%d" % product.id),), ()) for key in keys]
