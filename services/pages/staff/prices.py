"""Tax rates, shipping rates and coupons in the back office."""

from __future__ import annotations

import re
from collections.abc import Callable
from decimal import Decimal
from functools import partial
from typing import Any, Final

from services.contracts.addresses import COUNTRIES
from services.contracts.price_tables import ONE_CODE, Coupon, CouponBody, PriceTables
from services.contracts.prices import PERCENT
from services.pages.presentation.wording import N_
from services.pages.serving.rendering import View
from services.pages.serving.routing import Action, Page, Who
from services.pages.staff.product import usual_currency
from services.pages.visitor.backend import Refusal, wrong_field
from services.pages.visitor.visit import Visit
from services.shared.api import paging

TABLES: Final = "/v1/price-tables"
_COUPONS_SHOWN: Final = 50
Json = dict[str, Any]


async def show_tables(visit: Visit) -> View:
    await visit.known_shop.refresh()  # every edit redirects here, and the owner should see its effect immediately
    reply = await visit.orders.send("GET", TABLES)
    tables = reply.decoded(PriceTables)
    taxed = {country for row in tables.tax_rates for country in row.countries}
    shipped = {country for row in tables.shipping_rates for country in row.countries}
    without_rate = sorted(shipped - taxed - set(tables.export_countries)) if taxed else []
    currency, etag = await usual_currency(visit), reply.headers["ETag"]
    return View("staff/prices.html", tables=tables, without_rate=without_rate, currency=currency, etag=etag)


async def _change(visit: Visit, change: Callable[[Json], None]) -> None:
    """Apply `change` to the tables, unless they were modified after the form was rendered. Raises `Refusal`."""
    reply, etag = await visit.orders.send("GET", TABLES), visit.header_value("etag")
    if reply.headers["ETag"] != etag:
        raise Refusal("precondition_failed", 412)
    tables = reply.decoded(Json)
    change(tables)
    await visit.orders.send(
        "PUT", TABLES, tables, headers={"If-None-Match": "*"} if etag == '"0"' else {"If-Match": etag}
    )
    visit.say(N_("Your changes have been saved."))


async def save_settings(visit: Visit) -> None:
    exports = _countries(visit, "export_countries")
    settings = {"prices": visit.text("prices"), "home": visit.text("home"), "export_countries": exports}
    await _change(visit, lambda tables: tables.update(settings))


async def set_row(table: str, read: Callable[[Visit], Json] | None, visit: Visit) -> str:
    """Replace or append the row at the form's index. If `parse_row` is None, delete the row."""
    place, rows = visit.number("row"), [] if read is None else [read(visit)]

    def change(tables: Json) -> None:
        if not 0 <= place <= len(tables[table]):
            raise Refusal("outdated_form", 409)
        tables[table][place : place + 1] = rows

    await _change(visit, change)
    return "/staff/prices"


def _tax_rate(visit: Visit) -> Json:
    if not re.fullmatch(r"100|[0-9]{1,2}([.,][0-9]{1,3})?", percent := visit.text("rate").removesuffix("%").strip()):
        raise wrong_field("rate", "invalid_percent")
    return {
        "countries": _countries(visit, "countries"),
        "tax_class": visit.text("tax_class").lower(),
        "rate": int(Decimal(percent.replace(",", ".")) * PERCENT),
        "starts_at": _moment(visit, "starts_at"),
    }


def _shipping_rate(visit: Visit) -> Json:
    currency = visit.text("currency").upper()
    return {
        "countries": _countries(visit, "countries"),
        "currency": currency,
        "price": visit.amount("price", currency),
        "weight_max_g": visit.number("weight_max_g", 0) or None,
        "goods_min": _amount_if_any(visit, "goods_min", currency),
        "name": visit.text("name"),
        "days_min": visit.number("days_min", 0),
        "days_max": visit.number("days_max", 0),
        "is_pickup": "is_pickup" in visit.form,
        "details": visit.text("details"),
    }


def _countries(visit: Visit, name: str) -> list[str]:
    codes = [code.upper() for code in visit.chosen(name)]
    if not COUNTRIES.issuperset(codes):
        raise wrong_field(name, "invalid_countries")
    return sorted(set(codes))


def _moment(visit: Visit, name: str) -> str | None:
    moment = visit.reader.parse_moment(visit.text(name))
    if visit.text(name) and moment is None:
        raise wrong_field(name, "invalid_value")
    return moment


def _amount_if_any(visit: Visit, name: str, currency: str) -> int:
    return visit.amount(name, currency) if visit.text(name) else 0


async def show_coupons(visit: Visit) -> View:
    after = visit.parameter("starting_after")
    page = await visit.orders.get("/v1/coupons", paging.Page[CouponBody], limit=_COUPONS_SHOWN, starting_after=after)
    return View("staff/coupons.html", page=page, blank=Coupon(""))


async def show_coupon(visit: Visit) -> View:
    reply = await visit.orders.send("GET", f"/v1/coupons/{visit.part('code')}")
    return View("staff/coupon.html", coupon=reply.decoded(CouponBody), etag=reply.headers["ETag"])


def _coupon(visit: Visit) -> Json:
    currency = visit.text("currency").upper()
    if not currency and (visit.text("amount") or visit.text("goods_min")):
        raise wrong_field("currency", "missing")
    return {
        "percent": visit.number("percent", 0),
        "amount": _amount_if_any(visit, "amount", currency),
        "currency": currency or None,
        "goods_min": _amount_if_any(visit, "goods_min", currency),
        "starts_at": _moment(visit, "starts_at"),
        "ends_at": _moment(visit, "ends_at"),
        "limit": visit.number("limit", 0),
        "customer_limit": visit.number("customer_limit", 0),
        "is_active": bool(visit.text("is_active")),
    }


async def create_coupon(visit: Visit) -> str:
    if not re.fullmatch(ONE_CODE, code := visit.text("code")):
        raise wrong_field("code", "invalid_code")
    try:
        await visit.orders.send("PUT", f"/v1/coupons/{code}", _coupon(visit), headers={"If-None-Match": "*"})
    except Refusal as refusal:
        raise wrong_field("code", "code_taken") if refusal.code == "precondition_failed" else refusal from None
    visit.say(N_("Coupon created."))
    return f"/staff/coupons/{code.upper()}"


async def save_coupon(visit: Visit) -> None:
    headers = {"If-Match": visit.header_value("etag")}
    await visit.orders.send("PUT", f"/v1/coupons/{visit.part('code')}", _coupon(visit), headers=headers)
    visit.say(N_("Your changes have been saved."))


_ACTIONS: Final[dict[str, Action]] = {
    "settings": save_settings,
    "tax": partial(set_row, "tax_rates", _tax_rate),
    "remove-tax": partial(set_row, "tax_rates", None),
    "shipping": partial(set_row, "shipping_rates", _shipping_rate),
    "remove-shipping": partial(set_row, "shipping_rates", None),
}
PAGES: Final = [
    Page("/staff/prices", show_tables, Who.STAFF, _ACTIONS),
    Page("/staff/coupons", show_coupons, Who.STAFF, {"create": create_coupon}),
    Page(f"/staff/coupons/{{code:{ONE_CODE}}}", show_coupon, Who.STAFF, {"save": save_coupon}),
]
