"""Endpoints for products, images and categories."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Annotated, ClassVar, Final

from aiohttp import web
from msgspec import Meta, field
from msgspec.structs import replace

import kvstore
from services.contracts.catalogue.product_lists import ProductList, SitemapPart
from services.contracts.catalogue.products import (
    IMAGE_BYTES_MAX,
    CategoryBody,
    CategoryRedirect,
    PictureBody,
    ProductBody,
    Sku,
    SkuBody,
    VariantBody,
    quote_segment,
)
from services.contracts.catalogue.unit_prices import NetQuantity
from services.contracts.metadata import Metadata
from services.contracts.prices import STANDARD_CLASS
from services.orders.catalogue.catalogue import Catalogue, product_not_found, translate_write_error
from services.orders.catalogue.categories import Categories
from services.orders.catalogue.images import Images
from services.orders.catalogue.inputs import (
    CustomerLimit,
    Description,
    Handle,
    ImageHash,
    IsCounted,
    KnownCurrency,
    Label,
    Line,
    NeedsShipping,
    ProductInput,
    VariantInput,
    Weight,
    to_input,
)
from services.orders.catalogue.resizing import Size
from services.orders.catalogue.search.search import ProductSearch, ProductsQuery
from services.orders.catalogue.writes import ProductWrite, StoredProduct
from services.orders.records.compliance import manufacturer_from_record, manufacturer_key
from services.orders.records.products import (
    Category,
    Price,
    Product,
    TaxClass,
    available_units,
    build_item,
    on_hand_key,
)
from services.orders.records.stock import alert_if_reserved
from services.shared.api.endpoints import Access, Call, Condition, delete, get, post, put
from services.shared.api.etags import check_match, etag, etag_response
from services.shared.api.paging import Page
from services.shared.api.uploads import Media, Upload
from services.shared.http.bodies import RequestBody
from services.shared.http.responses import json_response
from services.shared.problems import Problem
from services.shared.store.idempotency import Attempt, Response
from services.shared.store.ids import ID_MAX, Id
from services.shared.store.records import body_of, encode

_WEBP_TYPE: Final = "image/webp"
_CACHE_FOREVER: Final = "public, max-age=31536000, immutable"  # one year
_WRITE_PROBLEMS: Final = ("sku_taken", "handle_taken", "product_too_large", "invalid_release", "unusable_value")
_CATEGORY_PROBLEMS: Final = ("category_taken", "too_many_categories")

_ExistingHandle = Annotated[Handle, Meta(examples=["ofelia-dover-cake-stand-z3-77"])]  # the handle of `EXAMPLE_SKU`


class SkuInput(RequestBody, frozen=True):
    """A product without options. `category` is a category name, and is created if necessary. Setting `is_active` to
    false archives the product, so that it cannot be ordered and only staff can see it."""

    bytes_max: ClassVar[int] = ProductInput.bytes_max

    name: Annotated[Label, Meta(examples=["A blue mug"])]
    price: Annotated[Price, Meta(examples=[1250])]
    currency: KnownCurrency
    description: Description = ""
    category: Annotated[Line, Meta(examples=["Kitchen"])] = ""
    is_active: bool = True
    is_counted: IsCounted = True
    customer_limit: CustomerLimit = 0
    tax_class: TaxClass = STANDARD_CLASS
    weight_g: Weight = 0
    needs_shipping: NeedsShipping = True
    net_quantity: NetQuantity | None = None
    metadata: Metadata = field(default_factory=dict)


class CategoryInput(RequestBody, frozen=True):
    """A category. `parent_id` is 0 for a top-level category."""

    name: Annotated[Label, Meta(examples=["Home & Garden"])]
    parent_id: Annotated[int, Meta(ge=0, le=ID_MAX, examples=[0])] = 0


class ProductApi:
    def __init__(self, store: kvstore.Client, catalogue: Catalogue, images: Images) -> None:
        self._store = store
        self._catalogue = catalogue
        self._images = images

    @post("/v1/catalogue/products", {201: ProductBody}, access=Access.STAFF, idempotent=True, problems=_WRITE_PROBLEMS)
    async def create_product(self, call: Call, body: ProductInput) -> Response:
        """Create a product with its variants"""

        async def prepare(_: Sequence[kvstore.RangeResult]) -> Attempt:
            write = await self._catalogue.prepare(body, None, call.staff)
            if write.follow_up:  # a command has only one transaction
                raise Problem("product_too_large", "Too many SKUs have stock to discard: add the variants in two steps")

            def to_problem(error: kvstore.Refused) -> Problem:
                problem = translate_write_error(write, error)
                if not isinstance(problem, Problem):
                    raise problem
                return problem

            content = encode(await self._body(write.product, is_staff=True))
            response = Response(201, content, f"/v1/catalogue/products/{write.product.id}")
            return Attempt(response, write.compare, write.operations, on_refused=to_problem, change=write.change)

        return await call.command.run(self._store, prepare)

    @get("/v1/catalogue/products/{id}", {200: ProductBody}, allows_stale=True)
    async def read_product(self, call: Call, id: Id) -> web.Response:
        """Read a product with its variants

        Only staff can read a product that is not for sale. Use the ETag with `If-Match` when you change the product.
        It does not change with the stock, so `If-None-Match` has no effect.
        """
        return await self._response(call, await self._catalogue.product(id), str(id))

    @get("/v1/catalogue/handles/{handle}", {200: ProductBody}, allows_stale=True)
    async def find_product(self, call: Call, handle: _ExistingHandle) -> web.Response:
        """Read a product by its handle

        Previous handles work too, unless another product has reused them. The response contains the current handle.
        """
        return await self._response(call, await self._catalogue.by_handle(handle), handle)

    @put(
        "/v1/catalogue/products/{id}",
        {200: ProductBody},
        access=Access.STAFF,
        condition=Condition.OPTIONAL,
        problems=_WRITE_PROBLEMS,
    )
    async def replace_product(self, call: Call, id: Id, body: ProductInput) -> web.Response:
        """Replace a product with its variants

        Products cannot be deleted, because orders refer to them. To archive one, set `is_active` to false. An omitted
        variant is no longer sold. Its SKU keeps its stock and orders, and can be reassigned to any product. To
        write the stock off instead, list the SKU in `discard_stock`.
        """

        async def prepare() -> ProductWrite:
            before = await self._catalogue.product(id)
            if before is None:
                raise product_not_found(str(id))
            check_match(call.request, before.revision)
            return await self._catalogue.prepare(body, before, call.staff)

        return await self._response(call, await self._catalogue.change(prepare, call.staff), str(id))

    @post(
        "/v1/catalogue/products/{id}/pictures",
        {200: ProductBody},
        access=Access.STAFF,
        upload=Upload(("image/jpeg", "image/png", _WEBP_TYPE), IMAGE_BYTES_MAX),
        problems=("invalid_picture", "product_too_large"),
    )
    async def add_picture(self, call: Call, id: Id, body: bytes) -> web.Response:
        """Add an image to a product

        The body is a JPEG, PNG or WebP file of at most 25 megapixels, or 50 for most camera JPEGs. It is stored in two
        sizes, without metadata. Transparent areas become white, and animations are reduced to their first frame. The
        image is appended unless the product already has it. To reorder or remove images, replace the product.
        """
        return await self._response(call, await self._images.add(id, body, call.staff), str(id))

    @get("/v1/pictures/{hash}/{size}", {200: Media(_WEBP_TYPE)}, allows_stale=True)
    async def read_picture(self, call: Call, hash: ImageHash, size: Size) -> web.Response:
        """Read an image

        `small` fits within 400 × 400 pixels, and `large` within 1000 × 1000. Images are immutable and cacheable. Anyone
        who knows an image's hash can read it.
        """
        file = await self._images.file(hash, size)
        if file is None:
            raise Problem("not_found", "There is no such image")
        return web.Response(body=file, content_type=_WEBP_TYPE, headers={"Cache-Control": _CACHE_FOREVER})

    async def _response(self, call: Call, stored: StoredProduct | None, name: str) -> web.Response:
        is_staff = is_from_staff(call)
        if stored is None or not (is_staff or _is_for_sale(stored.product)):
            raise product_not_found(name)
        body = await self._body(stored.product, is_staff=is_staff)
        if not is_staff:
            await alert_if_reserved(
                self._store, {variant.sku: 1 for variant in body.variants if variant.available == 0}
            )
        response = json_response(encode(body))
        response.headers["ETag"] = etag(stored.revision)
        return response

    async def _body(self, product: Product, *, is_staff: bool) -> ProductBody:
        visible_variants = [variant for variant in product.variants if variant.is_active or is_staff]
        keys = (manufacturer_key(product.brand), *(on_hand_key(variant.sku) for variant in visible_variants))
        tree, (manufacturer, *levels) = await self._catalogue.categories.tree_and_records(keys)
        variants = tuple(
            body_of(VariantBody, variant, available=available_units(level) if variant.is_counted else None)
            for variant, level in zip(visible_variants, levels, strict=True)
        )
        images = tuple(body_of(PictureBody, picture) for picture in product.pictures)
        related_fields = {
            "categories": tree.bodies(product.category_ids),
            "manufacturer": manufacturer_from_record(manufacturer),
        }
        return body_of(ProductBody, product, pictures=images, variants=variants, **related_fields)


class SearchApi:
    def __init__(self, search: ProductSearch) -> None:
        self._search = search

    @get("/v1/products", {200: ProductList}, problems=("search_not_ready",), allows_stale=True)
    async def list_products(self, call: Call, query: ProductsQuery) -> web.Response:
        """List and search products

        Each product is listed once, regardless of its variants. A request checks the stock of a limited number of
        variants, so a page may be short or empty even when there are more results. Continue until there is no
        `next_cursor`.
        """
        page = await self._search.page(query, is_staff=is_from_staff(call))
        return json_response(encode(page))

    @get("/v1/catalogue/sitemap/{part}", {200: SitemapPart}, problems=("search_not_ready",), allows_stale=True)
    async def read_sitemap(self, call: Call, part: Id) -> web.Response:
        """List the handles of all products for sale, for a sitemap

        Parts are numbered from 1. Each contains up to 1,000 products, oldest first, so new products only affect the
        last parts.
        """
        return json_response(encode(await self._search.sitemap(part)))


class SkuApi:
    def __init__(self, catalogue: Catalogue) -> None:
        self._catalogue = catalogue

    @put(
        "/v1/products/{sku}",
        {200: SkuBody, 201: SkuBody},
        access=Access.STAFF,
        condition=Condition.OPTIONAL,
        problems=("product_has_options", "too_many_categories", *_WRITE_PROBLEMS),
    )
    async def put_product(self, call: Call, sku: Sku, body: SkuInput) -> web.Response:
        """Create or replace a product that has no options

        Omitted fields are reset to their defaults, but the product keeps its images, brand, tags, net quantity and
        metadata. SKUs are case-insensitive: `mug-1` refers to an existing `Mug-1`.
        """
        is_new = False

        async def prepare() -> ProductWrite:
            nonlocal is_new
            canonical_sku, spelling_unchanged = await self._catalogue.canonical_sku_with_check(sku)
            before = await self._catalogue.by_sku(canonical_sku)
            check_match(call.request, before.revision if before else 0)
            is_new = before is None
            product_input = await self._to_product_input(call, canonical_sku, body, before.product if before else None)
            write = await self._catalogue.prepare(product_input, before, call.staff)
            write.compare.append(spelling_unchanged)
            return write

        stored = await self._catalogue.change(prepare, call.staff)
        sku_body = await self._body(stored.product, stored.product.variants[0].sku)
        response = json_response(encode(sku_body), 201 if is_new else 200)
        response.headers["ETag"] = etag(stored.revision)
        if is_new:
            response.headers["Location"] = f"/v1/products/{quote_segment(sku_body.sku)}"
        return response

    @get("/v1/products/{sku}", {200: SkuBody, 304: None}, allows_stale=True)
    async def read_sku(self, call: Call, sku: Sku) -> web.Response:
        """Read a variant by its SKU

        Only staff can read a variant that is not for sale.
        """
        sku = await self._catalogue.canonical_sku(sku)
        stored = await self._catalogue.by_sku(sku)
        body = None if stored is None else await self._body(stored.product, sku)
        if stored is None or body is None or not (body.is_active or is_from_staff(call)):
            raise product_not_found(sku)
        return etag_response(call.request, encode(body), stored.revision)

    async def _to_product_input(self, call: Call, sku: str, body: SkuInput, before: Product | None) -> ProductInput:
        if before is not None and before.options:
            raise Problem("product_has_options", f"Update this product through /v1/catalogue/products/{before.id}")
        categories = await _product_categories(self._catalogue, before) if before else ()
        category_ids = tuple(category.id for category in categories)
        if not body.category.strip():
            category_ids = ()
        elif not categories or categories[0].name != body.category:
            category_ids = (await self._catalogue.categories.ensure([body.category], call.staff),)
        base = to_input(before) if before else ProductInput(body.name, body.currency, (VariantInput(sku, 0),))
        variant_fields = {
            name: getattr(body, name) for name in ("price", "is_counted", "customer_limit", "tax_class", "weight_g")
        }
        variant_fields["net_quantity"] = body.net_quantity
        product_fields = {
            name: getattr(body, name) for name in ("name", "currency", "description", "is_active", "metadata")
        }
        variant = replace(base.variants[0], is_active=True, needs_shipping=body.needs_shipping, **variant_fields)
        return replace(base, variants=(variant,), category_ids=category_ids, **product_fields)

    async def _body(self, product: Product, sku: str) -> SkuBody:
        item = build_item(product, next(variant for variant in product.variants if variant.sku == sku))
        categories = await _product_categories(self._catalogue, product)
        field_names = (
            "sku",
            "product_id",
            "name",
            "price",
            "tax_class",
            "is_active",
            "is_counted",
            "customer_limit",
            "picture",
        )
        fields = {name: getattr(item, name) for name in (*field_names, "weight_g", "needs_shipping", "net_quantity")}
        return body_of(SkuBody, product, category=categories[0].name if categories else "", **fields)


class CategoryApi:
    def __init__(self, categories: Categories) -> None:
        self._categories = categories

    @get("/v1/categories", {200: Page[CategoryBody]}, allows_stale=True)
    async def list_categories(self, call: Call) -> web.Response:
        """List the categories

        The whole tree is returned in one page, sorted by name, with each category before its subcategories.
        """
        tree = await self._categories.tree()
        return json_response(encode(Page(list(tree.bodies(list(tree.descendants()))), False, None)))

    @post("/v1/categories", {201: CategoryBody}, access=Access.STAFF, idempotent=True, problems=_CATEGORY_PROBLEMS)
    async def create_category(self, call: Call, body: CategoryInput) -> Response:
        """Create a category"""
        return await self._categories.create(call.command, body.name, body.parent_id)

    @get("/v1/category-redirects", {200: Page[CategoryRedirect]}, allows_stale=True)
    async def list_category_redirects(self, call: Call) -> web.Response:
        """List the former paths of categories

        Use them to redirect links to categories that were renamed, moved or deleted. All are returned in one page.
        """
        tree = await self._categories.tree()
        return json_response(encode(Page(list(tree.redirects()), False, None)))

    @get("/v1/categories/{id}", {200: CategoryBody}, allows_stale=True)
    async def read_category(self, call: Call, id: Id) -> web.Response:
        """Read a category

        Use the ETag with `If-Match` when you change or delete the category. It does not change with the names of its
        ancestors, so `If-None-Match` has no effect.
        """
        tree, revision = await self._categories.read(id)
        response = json_response(encode(tree.body(tree.by_id[id])))
        response.headers["ETag"] = etag(revision)
        return response

    @put(
        "/v1/categories/{id}",
        {200: CategoryBody},
        access=Access.STAFF,
        condition=Condition.OPTIONAL,
        problems=_CATEGORY_PROBLEMS,
    )
    async def replace_category(self, call: Call, id: Id, body: CategoryInput) -> web.Response:
        """Rename or move a category

        Its products and subcategories move with it.
        """
        category = Category(id, body.name, body.parent_id)
        tree = await self._categories.change(id, category, call.staff, partial(check_match, call.request))
        return json_response(encode(tree.body(category)))

    @delete(
        "/v1/categories/{id}",
        {204: None},
        access=Access.STAFF,
        condition=Condition.OPTIONAL,
        problems=("category_not_empty",),
    )
    async def delete_category(self, call: Call, id: Id) -> web.Response:
        """Delete a category

        Its products move up to its parent, if it has one, and keep their other categories.
        """
        await self._categories.change(id, None, call.staff, partial(check_match, call.request))
        return web.Response(status=204)


async def _product_categories(catalogue: Catalogue, product: Product) -> tuple[CategoryBody, ...]:
    return (await catalogue.categories.tree()).bodies(product.category_ids) if product.category_ids else ()


def _is_for_sale(product: Product) -> bool:
    return product.is_active and any(variant.is_active for variant in product.variants)


def is_from_staff(call: Call) -> bool:
    return call.caller_if_any is not None and call.caller_if_any.is_staff
