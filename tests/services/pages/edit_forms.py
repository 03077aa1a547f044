"""The forms that edit a stored record, by page and action."""

from __future__ import annotations

import io
from typing import NamedTuple

import aiohttp
from PIL import Image

from services.shared.auth.tokens import Role
from tests.services.pages.browsing import ADDRESS, Visitor
from tests.services.pages.conftest import Pages
from tests.support.shop.shop import PASSWORD

SELLER = {**ADDRESS, "country": "DE", "postal_code": "10115", "city": "Berlin", "tax_number": "12/345"}
MAKER = {"name": "Kiln", "electronic_address": "kiln@example.com", "address": "1 Weg, Bonn", "country": "DE"}


class Edit(NamedTuple):
    """A form, the link that leads to it from `url`, and what each of two people types into it."""

    url: str
    link: str
    form: str
    mine: dict[str, str]
    theirs: dict[str, str]


EDITS = {
    ("/staff/products/{id}", "save"): Edit("/staff/variant?sku=cup", "", "save", {"brand": "Mine"}, {"tags": "new"}),
    ("/staff/categories", "save"): Edit(
        "/staff/categories", "#tree a", "save", {"name": "Beakers"}, {"parent_id": "last"}
    ),
    ("/staff/eu-law", "manufacturer"): Edit(
        "/staff/eu-law?brand=", "", "manufacturer", {"name": "Kiln & Co"}, {"address": "2 Weg, Bonn"}
    ),
    ("/staff/prices", "settings"): Edit("/staff/prices", "", "settings", {"prices": "net"}, {"home": "FR"}),
    ("/staff/prices", "tax"): Edit("/staff/prices", "#tax-rates li > a", "", {"tax_class": "books"}, {"rate": "7"}),
    ("/staff/prices", "shipping"): Edit(
        "/staff/prices", "#shipping-rates li > a", "", {"details": "By bike"}, {"price": "6.00"}
    ),
    ("/staff/coupons/{code}", "save"): Edit("/staff/coupons/TEN", "", "save", {"limit": "5"}, {"percent": "20"}),
    ("/staff/home", "save"): Edit("/staff/home", "", "save", {"headline": "Cups"}, {"intro": "And pots"}),
    ("/staff/invoices", "save"): Edit("/staff/invoices", "", "save", {"footer": "Thanks"}, {"keep_years": "8"}),
    ("/staff/setup", "name"): Edit("/staff/setup", "", "name", {"name": "Pottery"}, {"colour": "#112233"}),
    ("/staff/setup", "owner"): Edit("/staff/setup", "", "owner", {"email": "new@example.com"}, {"alarms": ""}),
    ("/staff/setup", "budget"): Edit("/staff/setup", "", "budget", {"stock_percent": "30"}, {"emails_per_hour": "9"}),
    ("/staff/setup/{name}/{language}", "save"): Edit(
        "/staff/setup/about/en", "", "save", {"title": "About us"}, {"text": "Since 1920"}
    ),
    ("/account/addresses/{id}", "save"): Edit(
        "/account/addresses", "main a[href^='/account/addresses/']", "save", {"name": "Zoë"}, {"line2": "Flat 2"}
    ),
}
# Forms with a single field, which the two people cannot share.
SINGLE_FIELD_EDITS = {
    ("/account/settings", "profile"): Edit("/account/settings", "", "profile", {"name": "Mine"}, {"name": "Theirs"}),
    ("/staff/customers/{id}", "role"): Edit(
        "/staff/customers",
        "main tr:-soup-contains('staff-') a",
        "role",
        {"role": "admin", "password": PASSWORD},
        {"role": "customer", "password": PASSWORD},
    ),
}
# Buttons that remove a record, and the form that edits it.
REMOVALS = {
    ("/staff/categories", "remove"): EDITS["/staff/categories", "save"],
    ("/staff/eu-law", "no-manufacturer"): EDITS["/staff/eu-law", "manufacturer"],
    ("/staff/prices", "remove-tax"): EDITS["/staff/prices", "tax"],
    ("/staff/prices", "remove-shipping"): EDITS["/staff/prices", "shipping"],
    ("/staff/setup", "no-logo"): EDITS["/staff/setup", "name"],
}


async def furnished_shop(pages: Pages) -> Visitor:
    """Create a record for each form, and return the admin who did."""
    admin = await pages.staff(Role.ADMIN)
    for url, form, values in (
        ("/staff/categories", "add", {"name": "Cups"}),
        ("/staff/categories", "add", {"name": "Kitchen"}),
        ("/staff/eu-law?brand=", "manufacturer", MAKER),
        ("/staff/prices", "settings", {"home": "DE"}),
        ("/staff/prices", "add-tax", {"rate": "19"}),
        ("/staff/prices", "add-shipping", {"price": "5"}),
        ("/staff/coupons", "create", {"code": "TEN", "percent": 10}),
        ("/staff/invoices", "save", SELLER),
        ("/staff/setup", "name", {"name": "Shop"}),
        ("/staff/setup", "owner", {"email": "owner@example.com"}),
        ("/staff/setup/about/en", "save", {"title": "About", "text": "We sell cups"}),
        ("/account/addresses", "add", ADDRESS),
    ):
        await (await admin.open(url)).submit(form, values)
    logo = io.BytesIO()
    Image.new("RGB", (8, 8)).save(logo, "PNG")
    data = aiohttp.FormData((await admin.open("/staff/setup")).fields("name", {"logo": None}))
    data.add_field("logo", logo.getvalue(), filename="logo.png")
    await admin.request("POST", admin.url, data=data)
    return admin


async def open_form(visitor: Visitor, edit: Edit) -> str:
    await visitor.open(edit.url)
    if edit.link:
        await visitor.follow_link(edit.link)
    return edit.form or visitor.url.query["change"]
