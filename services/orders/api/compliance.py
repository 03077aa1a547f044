"""Endpoints for EU consumer law: manufacturer details, prior prices and the legal guarantee notice.

The search index tracks which products are missing information, so no request has to scan the catalogue.
"""

from __future__ import annotations

import asyncio
import heapq
from bisect import bisect_right
from typing import Annotated, Final

from aiohttp import web
from msgspec import Meta, convert, to_builtins
from msgspec.structs import replace

import kvstore
from services.contracts.addresses import COUNTRIES, EU_COUNTRIES
from services.contracts.catalogue.compliance import (
    BrandBody,
    ConfirmedPrices,
    EuDuties,
    Manufacturer,
    UnconfirmedPrice,
    UnconfirmedPrices,
)
from services.contracts.catalogue.products import IMAGE_BYTES_MAX
from services.contracts.prices import PriceMode
from services.orders.catalogue.catalogue import Catalogue
from services.orders.catalogue.inputs import Line
from services.orders.catalogue.prior_prices import has_unconfirmed_price, with_confirmed_prices
from services.orders.catalogue.resizing import resize_upload
from services.orders.catalogue.search.search import ProductSearch
from services.orders.catalogue.writes import product_write
from services.orders.records.compliance import (
    GUARANTEE_NOTICES,
    MANUFACTURERS,
    StoredManufacturer,
    manufacturer_from_record,
    manufacturer_key,
)
from services.orders.records.prices import TABLES_KEY, decode_tables
from services.orders.records.products import PRODUCTS_CHANGED, build_item
from services.orders.records.settings import read_shop
from services.shared.api.endpoints import Access, Call, Condition, Query, delete, get, post, put
from services.shared.api.etags import check_match, etag
from services.shared.api.uploads import Media, Upload
from services.shared.http.bodies import Name, RequestBody, Text
from services.shared.http.responses import json_response
from services.shared.problems import Problem, field_problem
from services.shared.store.audit_log import AuditLog, Change, diff_fields
from services.shared.store.ids import ID_MAX, Id, now_ms
from services.shared.store.owners import Service
from services.shared.store.records import encode, read_values, revision_of

_WEBP_TYPE: Final = "image/webp"
_LISTED_BRANDS_MAX: Final = 200  # not paginated, but brands without a manufacturer sort first
_LISTED_PRODUCTS_MAX: Final = 20  # a product can take up 400 KB and have 250 variants
_CONFIRM_BATCH_SIZE: Final = 50  # one transaction per product, and a request should take only a few seconds

Language = Annotated[str, Meta(pattern=r"\A[a-z]{2}\Z", description="A language code (ISO 639-1).", examples=["de"])]


class BusinessInput(RequestBody, frozen=True):
    """The fields of `Business`."""

    name: Name
    address: Text
    country: Annotated[str, Meta(max_length=2, examples=["DE"], extra_json_schema={"enum": sorted(COUNTRIES)})]
    electronic_address: Name


class ManufacturerInput(BusinessInput, frozen=True):
    """The fields of `Manufacturer`."""

    responsible_person: BusinessInput | None = None


class BrandQuery(Query, frozen=True):
    brand: Annotated[Line, Meta(description="Case-insensitive. Omit it for products without a brand.")] = ""


class PriceConfirmationInput(RequestBody, frozen=True):
    """The products to confirm: either `product_id`, or those with an id greater than `after`. Products modified since
    `revision` are skipped, because you have not seen their current prices."""

    revision: Annotated[int, Meta(ge=0, le=ID_MAX)]
    product_id: Id | None = None
    after: Annotated[int, Meta(ge=0, le=ID_MAX)] = 0


class ComplianceApi:
    def __init__(self, store: kvstore.Client, catalogue: Catalogue, search: ProductSearch) -> None:
        self._store = store
        self._catalogue = catalogue
        self._search = search
        self._audit = AuditLog(store, Service.ORDERS)
        self._resize_lock = asyncio.Lock()  # resizing one image can take several hundred MB

    async def read_status(self) -> EuDuties | None:
        """Return the shop's compliance status, or None if it is outside the EU. Raises `KvError`."""
        shop = await read_shop(self._store)
        if not shop.is_in_eu:
            return None
        brands_with_manufacturer, languages, tables = await asyncio.gather(
            self._key_suffixes(MANUFACTURERS),
            self._key_suffixes(GUARANTEE_NOTICES),
            read_values(self._store, [TABLES_KEY], decode_tables),
        )
        has_net_prices = shop.charges_vat and any(table.prices is PriceMode.NET for table in tables)
        index = await self._search.index_if_fresh()
        if index is None:
            return EuDuties(None, None, bool(languages), has_net_prices)
        incomplete_count = len(index.goods) - len(index.brands.lookup(brands_with_manufacturer))
        return EuDuties(incomplete_count, len(index.unconfirmed_ids), bool(languages), has_net_prices)

    @get("/v1/catalogue/brands", {200: list[BrandBody]}, access=Access.STAFF, problems=("search_not_ready",))
    async def list_brands(self, call: Call) -> web.Response:
        """List the brands of products for sale

        Returns at most 200 brands. Those without a manufacturer come first, in descending order of product count.
        """
        brands_with_manufacturer = set(await self._key_suffixes(MANUFACTURERS))
        index = await self._search.fresh_index()
        sort_keys = ((code in brands_with_manufacturer, -count, code) for code, count in index.brands.counts())
        top_brands = heapq.nsmallest(_LISTED_BRANDS_MAX, sort_keys)
        return json_response(
            encode(
                [
                    BrandBody(index.brand_name(code), -negated_count, is_complete)
                    for is_complete, negated_count, code in top_brands
                ]
            )
        )

    @get("/v1/catalogue/manufacturer", {200: Manufacturer}, reads_token=False, problems=("not_found",))
    async def read_manufacturer(self, call: Call, query: BrandQuery) -> web.Response:
        """Read the manufacturer of a brand"""
        record = await self._store.get(manufacturer_key(query.brand))
        manufacturer = manufacturer_from_record(record)
        if manufacturer is None:
            raise Problem("not_found", "This brand has no manufacturer yet")
        return json_response(encode(manufacturer), headers={"ETag": etag(revision_of(record))})

    @put("/v1/catalogue/manufacturer", {200: Manufacturer}, access=Access.STAFF, condition=Condition.OPTIONAL)
    async def put_manufacturer(self, call: Call, query: BrandQuery, body: ManufacturerInput) -> web.Response:
        """Set the manufacturer of a brand

        It is shown on all of the brand's products. A manufacturer outside the EU needs a responsible person in the EU.
        """
        person = body.responsible_person
        if body.country not in COUNTRIES:
            raise field_problem("/country", "invalid_value", "Use an ISO 3166-1 country code, such as DE")
        if (person or body).country not in EU_COUNTRIES:
            detail = "A responsible person must be based in the EU. Manufacturers outside the EU must name one"
            raise field_problem("/responsible_person/country", "needs_responsible_person", detail)
        await self._change_manufacturer(call, query.brand, convert(to_builtins(body), StoredManufacturer))
        return json_response(encode(body))

    @delete("/v1/catalogue/manufacturer", {204: None}, access=Access.STAFF, condition=Condition.OPTIONAL)
    async def delete_manufacturer(self, call: Call, query: BrandQuery) -> web.Response:
        """Remove the manufacturer of a brand"""
        await self._change_manufacturer(call, query.brand, None)
        return web.Response(status=204)

    @get("/v1/catalogue/prior-prices", {200: UnconfirmedPrices}, access=Access.STAFF, problems=("search_not_ready",))
    async def list_unconfirmed_prices(self, call: Call) -> web.Response:
        """List prior prices awaiting confirmation

        Returns the variants of the first 20 affected products.
        """
        revision = (await self._store.range(PRODUCTS_CHANGED)).revision
        ids = (await self._search.fresh_index()).unconfirmed_ids
        stored_products = await asyncio.gather(*map(self._catalogue.product, ids[:_LISTED_PRODUCTS_MAX]))
        prices = [
            UnconfirmedPrice(
                product.id, build_item(product, variant).name, product.currency, variant.price, variant.price_to_confirm
            )
            for product in (stored.product for stored in stored_products if stored)
            for variant in product.variants
            if variant.is_active and variant.price_to_confirm
        ]
        return json_response(encode(UnconfirmedPrices(prices, len(ids), revision)))

    @post("/v1/catalogue/prior-prices", {200: ConfirmedPrices}, access=Access.STAFF, problems=("search_not_ready",))
    async def confirm_prices(self, call: Call, body: PriceConfirmationInput) -> web.Response:
        """Confirm prior prices

        By confirming, you declare that each was the lowest price in the 30 days before the reduction. A request
        confirms at most 50 products, and is safe to repeat.
        """
        ids = [body.product_id] if body.product_id else (await self._search.fresh_index()).unconfirmed_ids
        start = bisect_right(ids, body.after)
        batch = ids[start : start + _CONFIRM_BATCH_SIZE]
        confirmed_count = 0
        next_after = batch[-1] if len(ids) > start + len(batch) else None
        for product_id in batch:
            before = await self._catalogue.product(product_id)
            if before is not None and before.revision <= body.revision and has_unconfirmed_price(before.product):
                product = replace(with_confirmed_prices(before.product), changed_by=call.staff.user_id)
                await self._catalogue.commit(product_write(replace(product, updated_ms=now_ms()), before), call.staff)
                confirmed_count += 1
        return json_response(encode(ConfirmedPrices(confirmed_count, next_after)))

    @get("/v1/shop/guarantee-notices", {200: list[str]}, reads_token=False, allows_stale=True)
    async def list_guarantee_notices(self, call: Call) -> web.Response:
        """List the languages in which the legal guarantee notice is available"""
        return json_response(encode(await self._key_suffixes(GUARANTEE_NOTICES)))

    @get("/v1/shop/guarantee-notices/{language}", {200: Media(_WEBP_TYPE)}, reads_token=False)
    async def read_guarantee_notice(self, call: Call, language: Language) -> web.Response:
        """Read the legal guarantee notice"""
        record = await self._store.get(GUARANTEE_NOTICES + language.encode())
        if record is None:
            raise Problem("not_found", "The shop has no notice in this language")
        return web.Response(body=record.value, content_type=_WEBP_TYPE)

    @put(
        "/v1/shop/guarantee-notices/{language}",
        {204: None},
        access=Access.ADMIN,
        upload=Upload(("image/jpeg", "image/png", _WEBP_TYPE), IMAGE_BYTES_MAX),
        problems=("invalid_picture",),
    )
    async def put_guarantee_notice(self, call: Call, language: Language, body: bytes) -> web.Response:
        """Set the legal guarantee notice in one language

        The body is the official artwork of Regulation (EU) 2025/1960 in colour, as a JPEG, PNG or WebP file.
        """
        async with self._resize_lock:
            image = await asyncio.to_thread(resize_upload, body)
        return await self._change_notice(call, language, image.files["large"], image.hash)

    @delete("/v1/shop/guarantee-notices/{language}", {204: None}, access=Access.ADMIN)
    async def delete_guarantee_notice(self, call: Call, language: Language) -> web.Response:
        """Remove the legal guarantee notice in one language"""
        return await self._change_notice(call, language, b"", "")

    async def _change_notice(self, call: Call, language: str, file: bytes, image_hash: str) -> web.Response:
        key = GUARANTEE_NOTICES + language.encode()
        change = Change(target=f"shop/guarantee-notices/{language}", after={"picture": image_hash})
        write = kvstore.Put(key, file) if file else kvstore.Delete(key)
        await self._audit.update(call.staff, key, lambda _: (change, [write]))
        return web.Response(status=204)

    async def _change_manufacturer(self, call: Call, brand: str, new: StoredManufacturer | None) -> None:
        key = manufacturer_key(brand)

        def plan(old: kvstore.Record | None) -> tuple[Change, list[kvstore.Operation]]:
            check_match(call.request, revision_of(old))
            before, after = to_builtins(diff_fields(manufacturer_from_record(old), new, Manufacturer.__struct_fields__))
            change = Change(target="shop/manufacturers", before=before, after={"brand": brand, **after})
            return change, [kvstore.Delete(key) if new is None else kvstore.Put(key, encode(new))]

        await self._audit.update(call.staff, key, plan)

    async def _key_suffixes(self, prefix: bytes) -> list[str]:
        return [
            record.key.removeprefix(prefix).decode() async for record in self._store.scan(prefix=prefix, keys_only=True)
        ]
