"""The product editor. It is a single form, and every button saves all of it, so no input is lost."""

from __future__ import annotations

import asyncio
import hashlib
from functools import partial
from typing import Final
from urllib.parse import urlencode

from aiohttp import web
from msgspec import Struct
from msgspec.structs import replace

from services.contracts.catalogue.descriptions import as_typed, embedded_images
from services.contracts.catalogue.products import AdjustmentBody, ProductBody, VariantBody
from services.contracts.currencies import ACTIVE_CURRENCIES
from services.contracts.prices import STANDARD_CLASS
from services.pages.presentation.staff_names import load_names
from services.pages.presentation.wording import N_, refusal_text
from services.pages.serving.rendering import View
from services.pages.serving.routing import Access, Page, redirect
from services.pages.shop.cart import read_sku, sku_path
from services.pages.shop.paying import payment_options
from services.pages.shop.product import read_categories
from services.pages.staff.product_form import (
    BLANK_OPTION_COUNT,
    NEW_VARIANT_KEY,
    ProductForm,
    edits_missing_variant,
    variant_key,
)
from services.pages.staff.product_stock import Stock, adjust_existing_stock, adjust_stock, check_removals, read_stock
from services.pages.visitor.backend import Refusal, Reply, invalid_field
from services.pages.visitor.visit import Visit
from services.shared.api import paging

_ADJUSTMENTS_PER_PAGE: Final = 10
_VARIANTS_PER_PAGE: Final = 15  # each adds several KB to the page
_SKU_NUMBER_MAX: Final = 5  # products with the same name get `mug`, `mug-2` … `mug-5`, and then a random suffix


class _ProductCurrency(Struct, frozen=True):
    currency: str


def _empty_product(currency: str) -> ProductBody:
    variant = VariantBody(
        sku="", price=0, options=(), former_price=0, barcode="", weight_g=0, tax_class=STANDARD_CLASS, customer_limit=0,
        is_counted=True, is_active=True, picture="", available=0,
    )  # fmt: skip
    return ProductBody(
        id=0, handle="", name="", currency=currency, description="", brand="", tags=(), categories=(), options=(),
        pictures=(), variants=(variant,), is_active=True, created_at="", updated_at="",
    )  # fmt: skip


def _product_path(product_id: int | str) -> str:
    return f"/v1/catalogue/products/{product_id}"


async def default_currency(visit: Visit, fallback: str = "EUR") -> str:
    """Return the currency of the existing products. New ones default to it, because a cart cannot mix currencies."""
    products = (await visit.orders.get("/v1/products", paging.Page[_ProductCurrency], limit=1)).data
    return products[0].currency if products else fallback


async def show_new_product(visit: Visit) -> View:
    return await _show_editor(visit, _empty_product(await default_currency(visit)), "")


async def show_product(visit: Visit) -> View:
    reply = await visit.orders.send("GET", _product_path(visit.path_param("id")))
    return await _show_editor(visit, reply.decoded(ProductBody), reply.headers["ETag"])


async def _show_editor(visit: Visit, product: ProductBody, etag: str) -> View:
    """Show the page of variants that contains the selected SKU, and that SKU's stock history."""
    variants = product.variants
    index = next((index for index, variant in enumerate(variants) if variant.sku == visit.parameter("sku")), 0)
    groups = [variants[start : start + _VARIANTS_PER_PAGE] for start in range(0, len(variants), _VARIANTS_PER_PAGE)]
    visible_variants = groups[index // _VARIANTS_PER_PAGE]
    categories, (stock, adjustments) = await asyncio.gather(
        read_categories(visit), _read_stock(visit, visible_variants if product.id else (), variants[index].sku)
    )
    return View(
        "staff/product.html",
        product=replace(product, description=as_typed(product.description)),
        etag=etag,
        groups=groups,
        shown=visible_variants,
        chosen=variants[index],
        key_of=partial(variant_key, product),
        new_key=NEW_VARIANT_KEY,
        empty_options=BLANK_OPTION_COUNT,
        image_choices=[("", "–"), *((image.hash, str(number)) for number, image in enumerate(product.pictures, 1))],
        stock=stock,
        adjustments=adjustments,
        categories=categories,
        currencies=[(code, code) for code in sorted({*ACTIVE_CURRENCIES, product.currency})],
        lacks_online_payment=product.is_limited_release and not await _can_pay_online(visit, product),
    )


async def _can_pay_online(visit: Visit, product: ProductBody) -> bool:
    """Return whether the checkout offers an online method for the highest price. Store credit does not count."""
    price = max(variant.price for variant in product.variants)
    options = await payment_options(visit, price, product.currency, as_guest=False, online_only=True, store_credit={})
    return bool(options) or not price


async def _read_stock(
    visit: Visit, variants: tuple[VariantBody, ...], selected_sku: str
) -> tuple[dict[str, Stock], paging.Page[AdjustmentBody] | None]:
    if not variants:
        return {}, None
    levels, adjustments = await asyncio.gather(
        read_stock(visit, [variant.sku for variant in variants]),
        visit.orders.get(
            f"{sku_path(selected_sku)}/stock/adjustments",
            paging.Page[AdjustmentBody],
            limit=_ADJUSTMENTS_PER_PAGE,
            starting_after=visit.parameter("starting_after"),
        ),
    )
    await load_names(visit, (adjustment.user_id for adjustment in adjustments.data))
    return levels, adjustments


async def show_variant(visit: Visit) -> web.Response:
    """Redirect a SKU to its product's editor. Order lines link here."""
    item = await read_sku(visit, visit.parameter("sku"))
    return redirect(f"/staff/products/{item.product_id}?{urlencode({'sku': item.sku})}")


async def save(visit: Visit) -> str:
    """Save the whole form, and return the URL of the section that contains the pressed button.

    The stock of existing variants is adjusted first. If an adjustment or the product is rejected, the form is
    redisplayed without the adjustments that succeeded. `stock_key` is the idempotency key for the adjustments. It
    changes only once their outcome is known, so a lost response cannot add units twice.
    """
    is_new = "id" not in visit.request.match_info
    stored, form = await _read_form(visit)
    adjusted_rows = [row for row in form.rows if row.delta or row.on_shelf is not None]
    new_rows = [row for row in adjusted_rows if form.is_new(row)]
    for row in new_rows:
        if row.delta < 0:
            raise invalid_field(f"delta{row.key}", "invalid_value")
    stock_key = visit.header_value("stock_key")
    await adjust_existing_stock(visit, [row for row in adjusted_rows if row not in new_rows], stock_key)
    try:
        reply = await _write_product(visit, form, stored.id)
    except Refusal as refusal:
        raise form.map_errors(refusal) from None
    product_id = reply.decoded(ProductBody).id
    visit.flash(N_("Product created.") if is_new else N_("Your changes have been saved."))
    if any(not row.variant.is_counted for row in adjusted_rows):
        visit.flash(N_("Saved. The quantity does not limit sales until you turn on “Track quantity”."))
    if embedded_images(visit.text("description")):
        visit.extend_flash(N_("Images were removed from the description. Upload them as product images instead."))
    try:
        for row in new_rows:
            await adjust_stock(visit, row, stock_key)
        await _add_images(visit, product_id)
    except Refusal as refusal:
        if is_new:  # must still redirect to the new product's URL
            reason = visit.reader.text(refusal_text(refusal), **refusal.values)
            visit.flash(N_("Product created, but an image or the stock could not be saved. %(reason)s"), reason=reason)
        else:
            visit.form = {}  # the other fields are already saved
            raise
    return _url_after_save(visit, product_id)


async def _read_form(visit: Visit) -> tuple[ProductBody, ProductForm]:
    """Return the stored product, and the form applied to it. Raises `Refusal`.

    If the product has changed, an invalid form is reported as a conflict, because the change may be what broke it.
    """
    stored = _empty_product("")
    is_outdated = False
    if "id" in visit.request.match_info:
        reply = await visit.orders.send("GET", _product_path(visit.path_param("id")))
        stored = reply.decoded(ProductBody)
        is_outdated = reply.headers["ETag"] != visit.text("etag")
    conflict = Refusal("precondition_failed", 412)
    if is_outdated and edits_missing_variant(visit, stored):
        conflict.text = N_(
            "A variant that you edited was removed or replaced after you opened the page, so your entries for it are "
            "gone. Nothing was saved. Please review the page and try again."
        )
        raise conflict
    try:
        form = ProductForm(visit, stored)
        await check_removals(visit, form)
    except Refusal as refusal:
        if is_outdated and refusal.code == "invalid_body":
            raise conflict from None
        raise
    return stored, form


async def _write_product(visit: Visit, form: ProductForm, product_id: int) -> Reply:
    """Create or replace the product. While another product has a generated SKU, retry with a suffix.

    The attempts depend only on the form, so a duplicate submission replays them instead of creating a second product.
    """

    async def send(suffix: str) -> Reply:
        form.generate_skus(suffix)
        if product_id:
            return await visit.save(visit.orders, "PUT", _product_path(product_id), form.body())
        headers = {"Idempotency-Key": visit.header_value("key") + suffix}
        return await visit.command("/v1/catalogue/products", form.body(), extra_headers=headers)

    for suffix in ("", *(f"-{number}" for number in range(2, _SKU_NUMBER_MAX + 1))):
        try:
            return await send(suffix)
        except Refusal as refusal:
            if refusal.code != "sku_taken" or not form.has_generated_sku(refusal.errors[0].pointer):
                raise
    return await send("-" + hashlib.sha256(visit.text("key").encode()).hexdigest()[:6])


def _url_after_save(visit: Visit, product_id: int) -> str:
    button, _, target = visit.text("then").partition(":")
    sku = target if button in ("variants", "stock") else visit.parameter("sku")
    anchor = "" if not button else f"#{button}" if button in ("variants", "stock") else "#images"
    return f"/staff/products/{product_id}{'?' + urlencode({'sku': sku}) if sku else ''}{anchor}"


async def _add_images(visit: Visit, product_id: int) -> None:
    """Upload all valid images, then raise the `Refusal` for the first invalid one, if any."""
    refusals = []
    for file in visit.uploads:
        try:
            headers = {"Content-Type": "application/octet-stream"}
            await visit.orders.send("POST", f"{_product_path(product_id)}/pictures", file, headers=headers)
        except Refusal as refusal:
            if refusal.code != "invalid_picture":
                raise
            refusals.append(refusal)
    if refusals:
        raise refusals[0]


PAGES: Final = [
    Page("/staff/new-product", show_new_product, Access.STAFF, {"save": save}),
    Page("/staff/products/{id:[0-9]+}", show_product, Access.STAFF, {"save": save}),
    Page("/staff/variant", show_variant, Access.STAFF),
]
