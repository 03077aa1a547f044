"""EU compliance settings: manufacturers, prior prices and the legal guarantee notice."""

from __future__ import annotations

import asyncio
import re
from typing import Any, Final

from services.contracts.catalogue.compliance import (
    BrandBody,
    Business,
    ConfirmedPrices,
    Manufacturer,
    UnconfirmedPrices,
)
from services.pages.presentation.wording import N_
from services.pages.serving.rendering import View
from services.pages.serving.routing import Access, Page
from services.pages.shop.legal_guarantee import NOTICES_PATH
from services.pages.visitor.backend import Refusal, invalid_field
from services.pages.visitor.visit import Visit

_PAGE_PATH: Final = "/staff/eu-law"
_MANUFACTURER_PATH: Final = "/v1/catalogue/manufacturer"
_PRIOR_PRICES_PATH: Final = "/v1/catalogue/prior-prices"
_CONFIRM_BUDGET_S: Final = 10.0  # stays below proxy timeouts; the page then lists the remaining products


async def show_compliance(visit: Visit) -> View:
    if "brand" in visit.request.query:
        brand = visit.parameter("brand")
        manufacturer, etag = await visit.orders.find_with_etag(_MANUFACTURER_PATH, Manufacturer, brand=brand)
        return View("staff/eu_law.html", brand=brand, manufacturer=manufacturer, etag=etag)
    brands, prices, notices = await asyncio.gather(
        visit.orders.get("/v1/catalogue/brands", list[BrandBody]),
        visit.orders.get(_PRIOR_PRICES_PATH, UnconfirmedPrices),
        visit.orders.get(NOTICES_PATH, list[str]),
    )
    return View("staff/eu_law.html", brand=None, brands=brands, prices=prices, notices=notices)


def _parse_contact(visit: Visit, prefix: str) -> dict[str, Any]:
    return {name: visit.text(prefix + name) for name in Business.__struct_fields__}


async def save_manufacturer(visit: Visit) -> str:
    person = _parse_contact(visit, "eu_")
    body = _parse_contact(visit, "") | {"responsible_person": person if any(person.values()) else None}
    try:
        await visit.save(visit.orders, "PUT", _MANUFACTURER_PATH, body, parameters={"brand": visit.parameter("brand")})
    except Refusal as refusal:
        for error in refusal.errors:
            if error.pointer.startswith("/responsible_person/"):
                raise invalid_field(f"eu_{error.pointer.rpartition('/')[2]}", error.code) from None
        raise
    visit.flash(N_("Your changes have been saved."))
    return _PAGE_PATH


async def remove_manufacturer(visit: Visit) -> str:
    await visit.save(visit.orders, "DELETE", _MANUFACTURER_PATH, parameters={"brand": visit.parameter("brand")})
    visit.flash(N_("Your changes have been saved."))
    return _PAGE_PATH


async def confirm_prices(visit: Visit) -> None:
    """Confirm the prior prices of one product, or of as many as possible within `_CONFIRM_BUDGET_S`."""
    body = {"revision": visit.number("revision"), "product_id": visit.number("product", 0) or None}
    clock = asyncio.get_running_loop().time
    deadline = clock() + _CONFIRM_BUDGET_S
    batch = ConfirmedPrices(0, 0)
    count = 0
    while batch.next_after is not None and clock() < deadline:
        batch = (await visit.orders.send("POST", _PRIOR_PRICES_PATH, body | {"after": batch.next_after})).decoded(
            ConfirmedPrices
        )
        count += batch.products
    visit.flash(
        N_("Products confirmed: %(count)s. Any that remain are listed below."), count=visit.reader.number(count)
    )


def _notice_path(visit: Visit) -> str:
    if not re.fullmatch("[a-z]{2}", visit.text("language")):
        raise invalid_field("language", "invalid_value")
    return f"{NOTICES_PATH}/{visit.text('language')}"


async def upload_notice(visit: Visit) -> None:
    if not visit.uploads:
        raise Refusal("invalid_picture")
    await visit.orders.send("PUT", _notice_path(visit), visit.uploads[0])
    visit.flash(N_("Your changes have been saved."))


async def remove_notice(visit: Visit) -> None:
    await visit.orders.send("DELETE", _notice_path(visit))
    visit.flash(N_("Your changes have been saved."))


_ACTIONS: Final = {
    "manufacturer": save_manufacturer,
    "no-manufacturer": remove_manufacturer,
    "confirm": confirm_prices,
    "upload": upload_notice,
    "no-notice": remove_notice,
}
PAGES: Final = [Page(_PAGE_PATH, show_compliance, Access.STAFF, _ACTIONS)]
