"""The product editor. It is a single form, and every button saves all of it, so no input is lost."""

from __future__ import annotations

import asyncio
import hashlib
from functools import partial
from typing import Final
from urllib.parse import urlencode

from aiohttp import web
from msgspec import Struct

from services.contracts.catalogue.products import IMAGE_BYTES_MAX, AdjustmentBody, ProductBody, VariantBody
from services.contracts.currencies import MINOR_DIGITS
from services.contracts.prices import STANDARD_CLASS
from services.pages.presentation.wording import N_, refusal_text
from services.pages.serving.rendering import View
from services.pages.serving.routing import Page, Who, redirect
from services.pages.shop.cart import read_sku, sku_path
from services.pages.shop.product import read_categories
from services.pages.staff.product_form import EMPTY_OPTIONS, NEW, ProductForm, Row, checksums, key_of, refresh_untouched
from services.pages.visitor.backend import Refusal, wrong_field
from services.pages.visitor.visit import Visit
from services.shared.api import paging

_ADJUSTMENTS_SHOWN: Final = 10
_VARIANTS_SHOWN: Final = 15  # keeps the page under 100 KB
_SKUS_ASKED: Final = 5  # an encoded SKU can reach 1,200 bytes, and the request line is limited to 8 KB
_UPLOAD_BYTES_MAX: Final = 4 * IMAGE_BYTES_MAX  # about ten phone photos
_CURRENCIES: Final = [(code, code) for code in sorted(MINOR_DIGITS)]


class _Stock(Struct, frozen=True):
    sku: str
    on_hand: int
    reserved: int
    allocated: int


class _Priced(Struct, frozen=True):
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


def _path(product_id: int | str) -> str:
    return f"/v1/catalogue/products/{product_id}"


async def usual_currency(visit: Visit) -> str:
    """Return the currency of the existing products. New ones default to it, because a cart cannot mix currencies."""
    others = (await visit.orders.get("/v1/products", paging.Page[_Priced], limit=1)).data
    return others[0].currency if others else "EUR"


async def show_new_product(visit: Visit) -> View:
    return await _editor(visit, _empty_product(await usual_currency(visit)), "")


async def show_product(visit: Visit) -> View:
    reply = await visit.orders.send("GET", _path(visit.part("id")))
    return await _editor(visit, reply.decoded(ProductBody), reply.headers["ETag"])


async def _editor(visit: Visit, product: ProductBody, etag: str) -> View:
    """Show the page of variants that contains the selected SKU, and that SKU's stock history."""
    variants = product.variants
    place = next((place for place, one in enumerate(variants) if one.sku == visit.parameter("sku")), 0)
    groups = [variants[start : start + _VARIANTS_SHOWN] for start in range(0, len(variants), _VARIANTS_SHOWN)]
    shown = groups[place // _VARIANTS_SHOWN]
    categories, (stock, adjustments) = await asyncio.gather(
        read_categories(visit), _read_stock(visit, shown if product.id else (), variants[place].sku)
    )
    if product.id and visit.form:
        refresh_untouched(visit, product)
    return View(
        "staff/product.html",
        checksums=checksums(product, shown, visit.reader),
        product=product,
        etag=etag,
        groups=groups,
        shown=shown,
        chosen=variants[place],
        key_of=partial(key_of, product),
        new_key=NEW,
        empty_options=EMPTY_OPTIONS,
        image_choices=[("", "–"), *((one.hash, str(number)) for number, one in enumerate(product.pictures, 1))],
        stock=stock,
        adjustments=adjustments,
        categories=categories,
        currencies=_CURRENCIES,
    )


async def _read_stock(
    visit: Visit, variants: tuple[VariantBody, ...], chosen: str
) -> tuple[dict[str, _Stock], paging.Page[AdjustmentBody] | None]:
    if not variants:
        return {}, None
    skus = [one.sku.replace("%", "%25").replace(",", "%2C") for one in variants]
    lists = (",".join(skus[start : start + _SKUS_ASKED]) for start in range(0, len(skus), _SKUS_ASKED))
    levels, adjustments = await asyncio.gather(
        asyncio.gather(*(visit.orders.get("/v1/stock", list[_Stock], skus=some) for some in lists)),
        visit.orders.get(
            f"{sku_path(chosen)}/stock/adjustments",
            paging.Page[AdjustmentBody],
            limit=_ADJUSTMENTS_SHOWN,
            starting_after=visit.parameter("starting_after"),
        ),
    )
    return {level.sku: level for some in levels for level in some}, adjustments


async def show_variant(visit: Visit) -> web.Response:
    """Redirect a SKU to its product's editor. Order lines link here."""
    sold = await read_sku(visit, visit.parameter("sku"))
    return redirect(f"/staff/products/{sold.product_id}?{urlencode({'sku': sold.sku})}")


async def save(visit: Visit) -> str:
    """Save the whole form, and return the URL of the section that contains the pressed button.

    Stock is adjusted first. If an adjustment or the product is rejected, the form is redisplayed without the
    adjustments that succeeded. It keeps its `stock_key` until the order service has responded to them, so a lost
    response cannot add units twice, whatever other errors the form has.
    """
    is_new = "id" not in visit.request.match_info
    stored = _empty_product("") if is_new else await visit.orders.get(_path(visit.part("id")), ProductBody)
    form, known = ProductForm(visit, stored), {(key_of(stored, one), one.sku) for one in stored.variants}
    changed = [row for row in form.rows if row.delta or row.on_shelf is not None]
    of_new = [row for row in changed if (row.key, row.variant.sku) not in known]
    for row in of_new:
        if row.delta < 0:
            raise wrong_field(f"delta{row.key}", "invalid_value")
    stock_key = visit.header_value("stock_key")
    next_key = hashlib.sha256(stock_key.encode()).hexdigest()[:32]  # deterministic, so duplicate submissions agree
    try:
        for row in changed:
            if row not in of_new:
                await _adjust_stock(visit, row, stock_key)
                visit.say(N_("Inventory adjustment saved. Do not enter it again."))
    except Refusal as refusal:
        if refusal.code in ("insufficient_stock", "stock_too_large", "idempotency_key_reused"):
            visit.form["stock_key"] = next_key
        raise
    visit.form["stock_key"] = next_key
    try:
        if is_new:
            reply = await visit.command("/v1/catalogue/products", form.body())
        else:
            headers = {"If-Match": visit.header_value("etag")}
            reply = await visit.orders.send("PUT", _path(stored.id), form.body(), headers=headers)
    except Refusal as refusal:
        raise form.marked(refusal) from None
    product_id = reply.decoded(ProductBody).id
    visit.say(N_("Product created.") if is_new else N_("Your changes have been saved."))
    if any(not row.variant.is_counted for row in changed):
        visit.say(N_("Saved. The quantity does not limit sales until you turn on “Track quantity”."))
    try:
        for row in of_new:
            await _adjust_stock(visit, row, stock_key)
        await _add_images(visit, product_id)
    except Refusal as refusal:
        if is_new:  # must still redirect to the new product's URL
            reason = visit.reader.text(refusal_text(refusal))
            visit.say(N_("Product created, but an image or the stock could not be saved. %(reason)s"), reason=reason)
        else:
            visit.form = {}  # the other fields are already saved
            raise
    button, _, subject = visit.text("then").partition(":")
    sku = subject if button in ("variants", "stock") else visit.parameter("sku")
    part = "" if not button else f"#{button}" if button in ("variants", "stock") else "#images"
    return f"/staff/products/{product_id}{'?' + urlencode({'sku': sku}) if sku else ''}{part}"


async def _adjust_stock(visit: Visit, row: Row, stock_key: str) -> None:
    reason = visit.text("reason") or visit.reader.text(N_("Manual adjustment"))
    body: dict[str, object]
    if row.on_shelf is None:
        field, path, body = "delta", f"{sku_path(row.variant.sku)}/stock", {"delta": row.delta}
    else:
        field, path = "on_shelf", "/v1/stock/counts"
        body = {"counts": [{"sku": row.variant.sku, "on_shelf": row.on_shelf}]}
    headers = {"Idempotency-Key": f"{stock_key}-stock{row.key}"}
    try:
        await visit.orders.send("POST", path, body | {"reason": reason}, headers=headers)
    except Refusal as refusal:
        if any(error.pointer in ("/delta", "/counts/0/on_shelf") for error in refusal.errors):
            refusal.errors = wrong_field(field + row.key, "invalid_value").errors
        if refusal.code == "idempotency_key_reused":  # an earlier submission already adjusted this stock
            del visit.form[field + row.key]
        raise
    del visit.form[field + row.key]


async def _add_images(visit: Visit, product_id: int) -> None:
    """Upload all valid images, then raise the `Refusal` for the first invalid one, if any."""
    refusals = []
    for file in visit.uploads:
        try:
            if len(file) > IMAGE_BYTES_MAX:
                raise Refusal("body_too_large", 413)
            headers = {"Content-Type": "application/octet-stream"}
            await visit.orders.send("POST", f"{_path(product_id)}/pictures", file, headers=headers)
        except Refusal as refusal:
            if refusal.code not in ("body_too_large", "invalid_picture"):
                raise
            refusals.append(refusal)
    if refusals:
        raise refusals[0]


PAGES: Final = [
    Page("/staff/new-product", show_new_product, Who.STAFF, {"save": save}, upload_bytes_max=_UPLOAD_BYTES_MAX),
    Page("/staff/products/{id:[0-9]+}", show_product, Who.STAFF, {"save": save}, upload_bytes_max=_UPLOAD_BYTES_MAX),
    Page("/staff/variant", show_variant, Who.STAFF),
]
