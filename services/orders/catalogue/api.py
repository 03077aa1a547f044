"""Endpoints of products, and of their pictures, categories and stock."""

from __future__ import annotations

from functools import partial
from typing import Annotated, Final

import msgspec
from aiohttp import web
from msgspec import Meta, Struct

from services.contracts.catalogue import (
    ONE_SKU,
    PICTURE_BYTES_MAX,
    QUANTITY_MAX,
    AdjustmentBody,
    AvailabilityBody,
    CategoryBody,
    ProductBody,
)
from services.contracts.currencies import MINOR_DIGITS
from services.contracts.prices import STANDARD_CLASS
from services.orders.catalogue.catalogue import Catalogue, StockLevel, StoredProduct, no_product
from services.orders.catalogue.categories import Categories
from services.orders.catalogue.pictures import Pictures
from services.orders.catalogue.records import Product, Sku, TaxClass
from services.orders.catalogue.resizing import Size
from services.orders.catalogue.search import Currency, Price, ProductSearch, ProductsQuery
from services.shared.problems import Problem, field_problem
from services.shared.store.idempotency import Answer
from services.shared.store.ids import now_ms, timestamp
from services.shared.store.records import body_of, encode
from services.shared.web.answers import json_response
from services.shared.web.bodies import Name, RequestBody, Text
from services.shared.web.endpoints import Access, Call, Condition, Query, delete, get, post, put
from services.shared.web.etags import check_match, client_has, etag, tagged_response
from services.shared.web.paging import Page, PageQuery
from services.shared.web.uploads import Media, Upload

DELTA_MAX: Final = 1_000_000_000
SKUS_MAX: Final = 100  # the largest page of products. The longest SKUs then still fit into a request line of 8 KB

_WEBP: Final = "image/webp"
_FOR_EVER: Final = "public, max-age=31536000, immutable"  # a year: caches need not keep anything longer

# A page or two of text in lines; it may be empty. (Before you raise the limit, see `search.py`: a list reads many
# products at a time.)
Description = Annotated[
    str, Meta(max_length=2000, pattern=r"\A[^\x00-\x09\x0b-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069]*\Z")
]
CategoryOrNone = Annotated[
    str,
    Meta(
        max_length=64,
        pattern=r"\A([a-z0-9]+(-[a-z0-9]+)*)?\Z",
        examples=["kitchen"],
        description="Empty if the product is in no category.",
    ),
]


_CUSTOMER_LIMIT: Final = (
    "How many pieces of the product a customer may have in one order, and in all unpaid orders together. With 0 the "
    "general limits of the shop apply."
)


class ProductInput(RequestBody, frozen=True):
    """A product. With `is_active` false it is archived: it cannot be ordered any more, and only staff see it."""

    name: Annotated[Name, Meta(examples=["A blue mug"])]
    price: Annotated[Price, Meta(examples=[1250])]
    currency: Annotated[Currency, Meta(extra_json_schema={"enum": sorted(MINOR_DIGITS)})]
    description: Description = ""
    category: CategoryOrNone = ""
    is_active: bool = True
    customer_limit: Annotated[int, Meta(ge=0, le=QUANTITY_MAX, description=_CUSTOMER_LIMIT)] = 0
    tax_class: TaxClass = STANDARD_CLASS
    weight_g: Annotated[int, Meta(ge=0, le=10**9, description="The weight of one piece, in grams.")] = 0


class AdjustmentInput(RequestBody, frozen=True):
    """A change of the stock on hand: a positive `delta` adds pieces, a negative one removes them."""

    delta: Annotated[int, Meta(ge=-DELTA_MAX, le=DELTA_MAX, extra_json_schema={"not": {"const": 0}}, examples=[10])]
    reason: Annotated[Text, Meta(examples=["delivery"])]


class PictureQuery(Query, frozen=True):
    v: Annotated[
        str, Meta(max_length=64, description="The `picture` of the product. With it, caches keep the file.")
    ] = ""


class StockQuery(Query, frozen=True):
    skus: Annotated[
        str,
        Meta(
            pattern=rf"\A({ONE_SKU}(,{ONE_SKU}){{0,{SKUS_MAX - 1}}})?\Z",
            description=f"At most {SKUS_MAX} SKUs with commas between them, with the capitals of the list of products.",
            examples=["mug-blue,tray"],
        ),
    ]


class StockBody(Struct, frozen=True):
    """The stock of a product, for staff. `on_hand`: pieces that can be sold. `reserved`: pieces of orders that are not
    paid yet. `allocated`: pieces of paid orders that are not shipped yet."""

    sku: str
    on_hand: int
    reserved: int
    allocated: int


class ProductApi:
    def __init__(self, catalogue: Catalogue, search: ProductSearch, pictures: Pictures) -> None:
        self._catalogue = catalogue
        self._search = search
        self._pictures = pictures

    @get("/v1/products", {200: Page[ProductBody]})
    async def list_products(self, call: Call, query: ProductsQuery) -> web.Response:
        """List and search products

        Ordered by SKU, or with `q` by the words that were found. A page may have fewer products than `limit`, or none,
        though more follow: the search reads a limited number of products for each page. Continue while there is a
        `next_cursor`.
        """
        page = await self._search.page(query, is_staff=_is_staff(call))
        pictures = await self._pictures.hashes(product.sku for product in page.data)
        return json_response(encode(page.showing(map(product_body, page.data, pictures))))

    @put("/v1/products/{sku}", {200: ProductBody, 201: ProductBody}, access=Access.STAFF, condition=Condition.OFFERED)
    async def put_product(self, call: Call, sku: Sku, body: ProductInput) -> web.Response:
        """Create or replace a product

        Fields that are left out get their default values. A product cannot be deleted, because orders refer to it. To
        archive it, set `is_active` to false. A SKU is the same in capitals and small letters: `Mug-1` and `mug-1` are
        one product. It is shown as it was typed first. The product keeps its picture.
        """
        check = partial(check_match, call.request)
        written = await self._catalogue.put(product_of(sku, body, now_ms()), check, call.staff)
        stored = written.stored
        response = json_response(encode(product_body(stored.product, written.picture)), 201 if written.is_new else 200)
        response.headers["ETag"] = etag(stored.revision)
        if written.is_new:
            response.headers["Location"] = f"/v1/products/{stored.product.sku}"
        return response

    @get("/v1/products/{sku}", {200: ProductBody, 304: None})
    async def read_product(self, call: Call, sku: Sku) -> web.Response:
        """Read a product

        Only staff can read an archived product.
        """
        stored = await _visible(self._catalogue, call, sku)
        # The picture is read second. Otherwise a client could keep an old picture under the newest ETag.
        (picture,) = await self._pictures.hashes([stored.product.sku])
        return tagged_response(call.request, encode(product_body(stored.product, picture)), stored.revision)


class PictureApi:
    def __init__(self, pictures: Pictures) -> None:
        self._pictures = pictures

    @put(
        "/v1/products/{sku}/picture",
        {200: ProductBody},
        access=Access.STAFF,
        upload=Upload(("image/jpeg", "image/png", _WEBP), PICTURE_BYTES_MAX),
        problems=("invalid_picture",),
    )
    async def put_picture(self, call: Call, sku: Sku, body: bytes) -> web.Response:
        """Set the picture of a product

        The body is a JPEG, PNG or WebP file with at most 25 million pixels. The shop keeps only its pixels, in two
        sizes. Transparent parts become white. Of an animation, the first frame is kept. The product gets a new ETag.
        """
        product, picture = await self._pictures.put(sku, body, call.staff)
        return json_response(encode(product_body(product, picture)))

    @delete("/v1/products/{sku}/picture", {200: ProductBody}, access=Access.STAFF)
    async def delete_picture(self, call: Call, sku: Sku) -> web.Response:
        """Remove the picture of a product"""
        return json_response(encode(product_body(await self._pictures.delete(sku, call.staff), "")))

    @get("/v1/products/{sku}/picture/{size}", {200: Media(_WEBP), 304: None})
    async def read_picture(self, call: Call, sku: Sku, size: Size, query: PictureQuery) -> web.Response:
        """Read the picture of a product

        `small` fits into 400 × 400 pixels, and `large` into 1000 × 1000. The answer is always the present picture. If
        `v` is its hash, caches may keep the answer for a year. Only staff can read the picture of an archived product.
        """
        shown = await self._pictures.shown(sku)
        if shown is None or not (shown.is_active or _is_staff(call)):
            raise Problem("not_found", f"There is no picture of a product {sku!r}")
        caching = "private, no-cache" if not shown.is_active else _FOR_EVER if query.v == shown.hash else "no-cache"
        headers = {"ETag": etag(shown.revision), "Cache-Control": caching}
        if client_has(call.request, headers["ETag"]):
            return web.Response(status=304, headers=headers)
        return web.Response(body=await self._pictures.file(shown, size), content_type=_WEBP, headers=headers)


class CategoryApi:
    def __init__(self, categories: Categories) -> None:
        self._categories = categories

    @get("/v1/categories", {200: Page[CategoryBody]})
    async def list_categories(self, call: Call, query: PageQuery) -> web.Response:
        """List the categories

        Each page is sorted by name. Customers see the categories that have an active product. A change may take 5
        seconds to show. If thousands of products are archived, a page may have fewer categories than `limit`, though
        more follow. Continue while there is a `next_cursor`.
        """
        page = await self._categories.page(query, is_staff=_is_staff(call))
        return json_response(encode(page.showing(map(CategoryBody, page.data))))


class StockApi:
    def __init__(self, catalogue: Catalogue) -> None:
        self._catalogue = catalogue

    @post(
        "/v1/products/{sku}/stock",
        {201: AdjustmentBody},
        access=Access.STAFF,
        idempotent=True,
        problems=("insufficient_stock", "stock_too_large"),
    )
    async def adjust_stock(self, call: Call, sku: Sku, body: AdjustmentInput) -> Answer:
        """Adjust the stock of a product"""
        if body.delta == 0:
            raise field_problem("/delta", "invalid_value", "An adjustment by 0 changes nothing")
        sku = await self._catalogue.canonical_sku(sku)
        return await self._catalogue.adjust(call.command, sku, body.delta, body.reason, call.caller.user_id)

    @get("/v1/products/{sku}/stock", {200: (StockBody, AvailabilityBody), 304: None})
    async def read_stock(self, call: Call, sku: Sku) -> web.Response:
        """Read the stock of a product

        Customers see how many pieces can be sold. Staff also see how many pieces orders hold, and get another ETag.
        """
        is_staff = _is_staff(call)
        sku = await self._catalogue.canonical_sku(sku)
        level = await self._catalogue.stock(sku)
        if level is None or not (level.is_active or is_staff):
            raise no_product(sku)
        revisions = level.revisions if is_staff else level.revisions[:1]
        return tagged_response(call.request, encode(_stock_body(sku, level, is_staff)), *revisions)

    @get("/v1/stock", {200: (list[StockBody], list[AvailabilityBody])})
    async def list_stock(self, call: Call, query: StockQuery) -> web.Response:
        """Read the stock of several products

        The list has the order of `skus`, and each product once. It leaves out unknown SKUs. For customers, it also
        leaves out archived products.
        """
        is_staff = _is_staff(call)
        levels = await self._catalogue.stocks(query.skus.split(",") if query.skus else ())
        shown = [_stock_body(sku, level, is_staff) for sku, level in levels.items() if level.is_active or is_staff]
        return json_response(encode(shown))

    @get("/v1/products/{sku}/stock/adjustments", {200: Page[AdjustmentBody]}, access=Access.STAFF)
    async def list_adjustments(self, call: Call, sku: Sku, query: PageQuery) -> web.Response:
        """List the stock adjustments of a product

        Newest first. The list does not have the pieces that orders take and give back.
        """
        page = await self._catalogue.adjustments(await self._catalogue.canonical_sku(sku), query)
        if page is None:
            raise no_product(sku)
        return json_response(encode(page))


def product_of(sku: str, given: ProductInput, at_ms: int) -> Product:
    """Return the record of a product that is created at this moment, in milliseconds since 1970."""
    return Product(updated_ms=at_ms, created_ms=at_ms, sku=sku, **msgspec.structs.asdict(given))


def product_body(product: Product, picture: str) -> ProductBody:
    return body_of(ProductBody, product, created_at=timestamp(product.created_ms), picture=picture)


def _stock_body(sku: str, level: StockLevel, is_staff: bool) -> StockBody | AvailabilityBody:
    if is_staff:
        return StockBody(sku, level.on_hand, level.reserved, level.allocated)
    return AvailabilityBody(sku, level.on_hand)


async def _visible(catalogue: Catalogue, call: Call, sku: str) -> StoredProduct:
    """Return the product, if the caller may see it. Raises `Problem` `not_found`."""
    stored = await catalogue.read(sku)
    if stored is None or not (stored.product.is_active or _is_staff(call)):
        raise no_product(sku)
    return stored


def _is_staff(call: Call) -> bool:
    return call.caller_if_any is not None and call.caller_if_any.is_staff
