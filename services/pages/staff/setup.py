"""The setup checklist for a new shop, and the forms for its name, logo, legal pages and email settings."""

from __future__ import annotations

import re
from typing import Final, NamedTuple
from urllib.parse import urlencode

from anyascii import anyascii
from msgspec.structs import replace

from services.contracts import credit
from services.contracts.catalogue.compliance import EuDuties
from services.contracts.catalogue.descriptions import as_typed, embedded_images
from services.contracts.catalogue.obstacles import SHIPPING_OBSTACLES
from services.contracts.decisions import Decision
from services.contracts.shop import (
    NAME_CHARS_MAX,
    PAGE_NAME_PATTERN,
    TEXT_CHARS_MAX,
    Budget,
    MailDelivery,
    OwnerMailKind,
    OwnerMailsBody,
    SetupBody,
    ShopBody,
    TestMailBody,
    TextBody,
    TextName,
)
from services.pages.presentation.wording import N_
from services.pages.serving.rendering import View
from services.pages.serving.routing import Access, Page
from services.pages.staff.decisions import DECISION_ACTIONS, read_setup
from services.pages.visitor.backend import MISSING_ETAG, Refusal
from services.pages.visitor.cookie import has_loopback_host
from services.pages.visitor.visit import Visit
from services.shared.emails.rendering import SHOP_COLOUR

_SHOP_PATH: Final = "/v1/shop"
_OWNER_PATH: Final = f"{_SHOP_PATH}/owner-mails"
_BUDGET_PATH: Final = f"{_SHOP_PATH}/unpaid-budget"


class Step(NamedTuple):
    """An item on the setup checklist. `address` is the URL of the page where it is completed."""

    name: str
    title: str
    address: str
    is_done: bool
    is_eu_duty: bool = False
    blocks_sales: bool = False


async def read_steps(visit: Visit, *, count_sold_out: bool = False) -> tuple[SetupBody, dict[str, Step]]:
    setup = await read_setup(visit, count_sold_out=count_sold_out)
    has_email = setup.mail is MailDelivery.SMTP and setup.test_mail is not None and not setup.test_mail.failure
    accepts_payments = bool(set(setup.providers) - {credit.PROVIDER}) and not setup.test_providers
    delivery_step = Step(
        "delivery-times", N_("Delivery times"), "/staff/prices#shipping-rates", setup.has_delivery_times
    )
    limit_step = Step("order-units", N_("Limit per order"), "/staff/setup#step-order-units", is_done=False)
    address_step = Step("address", N_("Public address"), "/staff/setup#step-address", is_done=False, blocks_sales=True)
    is_behind_proxy = not (setup.decisions.is_public or has_loopback_host(visit.request))
    shipping_step, tax_step, invoices_step = _decision_steps(setup)
    steps = (
        Step("name", N_("Name and logo"), "/staff/setup#step-name", setup.has_name),
        Step("products", N_("Products"), "/staff/setup#step-products", bool(setup.survey.buyable)),
        shipping_step,
        *([delivery_step] if visit.shop.is_in_eu else []),
        tax_step,
        invoices_step,
        *([address_step] if is_behind_proxy else []),
        *([limit_step] if setup.decisions.needs_order_units else []),
        Step("payment", N_("Payment"), "/staff/setup#step-payment", accepts_payments),
        Step("email", N_("Email"), "/staff/setup#step-email", has_email),
        Step("owner", N_("Owner notifications"), "/staff/setup#step-owner", setup.has_owner_email),
        Step("texts", N_("Legal pages"), "/staff/setup#step-texts", len(setup.texts) == len(TextName)),
    )
    return setup, {step.name: step for step in (*steps, *(_eu_steps(setup.eu) if setup.eu else ()))}


def _decision_steps(setup: SetupBody) -> list[Step]:
    """Return the steps for shipping, tax and invoices."""
    decisions = setup.decisions
    has_invoices = Decision.INVOICES not in decisions.undecided
    has_shipping = setup.has_shipping and not decisions.weightless_skus
    cannot_ship = Decision.SHIPPING in decisions.undecided and setup.survey.has(SHIPPING_OBSTACLES)
    cannot_tax = not (setup.has_tax or decisions.is_tax_deferred)
    steps = (
        Step("shipping", N_("Shipping costs"), "/staff/setup#step-shipping", has_shipping, blocks_sales=cannot_ship),
        Step("tax", N_("Tax rates"), "/staff/setup#step-tax", setup.has_tax, blocks_sales=cannot_tax),
        Step(
            "invoices", N_("Seller details"), "/staff/setup#step-invoices", has_invoices, blocks_sales=not has_invoices
        ),
    )
    return [step._replace(blocks_sales=step.blocks_sales and decisions.are_enforced) for step in steps]


def _eu_steps(eu: EuDuties) -> list[Step]:
    requirements = (
        ("manufacturers", N_("Manufacturers"), eu.without_manufacturer == 0),
        ("prior-prices", N_("Crossed-out prices"), eu.with_unconfirmed_price == 0),
        ("guarantee", N_("Legal guarantee notice"), eu.has_guarantee_notice),
    )
    steps = [
        Step(name, title, f"/staff/eu-law#{name}", is_done, is_eu_duty=True) for name, title, is_done in requirements
    ]
    if eu.has_net_prices:
        steps.append(Step("gross", N_("Show prices including VAT"), "/staff/prices", is_done=False, is_eu_duty=True))
    return steps


async def show_setup(visit: Visit) -> View:
    reply = await visit.orders.send("GET", _SHOP_PATH)
    shop = reply.decoded(ShopBody)
    visit.known_shop.set(shop)  # the steps depend on the shop's country
    setup, steps = await read_steps(visit, count_sold_out=True)
    owner, owner_etag = await visit.orders.find_with_etag(_OWNER_PATH, OwnerMailsBody) if visit.is_admin else (None, "")
    budget, budget_etag = await visit.orders.find_with_etag(_BUDGET_PATH, Budget)
    return View(
        "staff/setup.html",
        shop=shop,
        owner=owner,
        budget=budget,
        etags={"shop": reply.headers["ETag"], "owner": owner_etag, "budget": budget_etag},
        setup=setup,
        steps=steps,
        name_chars_max=NAME_CHARS_MAX,
    )


async def save_branding(visit: Visit) -> None:
    colour = "" if visit.text("colour") == SHOP_COLOUR else visit.text("colour")  # a colour picker is never empty
    body = {"name": visit.text("name"), "colour": colour, "shows_name": "shows_name" in visit.form}
    await visit.save(visit.orders, "PUT", _SHOP_PATH, body)
    if visit.uploads:
        await visit.orders.send("PUT", f"{_SHOP_PATH}/logo", visit.uploads[0])
    visit.flash(N_("Your changes have been saved."))


async def remove_logo(visit: Visit) -> None:
    await visit.save(visit.orders, "DELETE", f"{_SHOP_PATH}/logo")
    visit.flash(N_("Your changes have been saved."))


async def save_budget(visit: Visit) -> None:
    body = {name: visit.number(name) for name in ("stock_percent", "emails_per_hour")}
    await visit.save(visit.orders, "PUT", _BUDGET_PATH, body)
    visit.flash(N_("Your changes have been saved."))


async def send_test_email(visit: Visit) -> str:
    body = {"email": visit.text("email"), "language": visit.reader.language}
    if (await visit.orders.send("POST", f"{_SHOP_PATH}/test-mail", body)).decoded(TestMailBody).failure:
        return "/staff/setup#step-email"
    visit.flash(N_("Test email sent. Please check your inbox."))
    return "/staff/setup"


async def save_owner_emails(visit: Visit) -> None:
    kinds = [kind for kind in OwnerMailKind if kind in visit.form]
    body = {"email": visit.text("email") or None, "kinds": kinds}
    if visit.reader.language != visit.reader.default_language:  # otherwise, follow the shop's language if it changes
        body["language"] = visit.reader.language
    await visit.save(visit.orders, "PUT", _OWNER_PATH, body)
    visit.flash(N_("Your changes have been saved."))


def _text_path(visit: Visit, language: str = "") -> str:
    if (language := language or visit.path_param("language")) not in visit.site.overlay.languages:
        raise Refusal("not_found", 404)
    return f"{_SHOP_PATH}/texts/{visit.path_param('name')}/{language}"


async def add_page(visit: Visit) -> str:
    """Redirect to the editor for a new page. Its slug defaults to one derived from the title."""
    if len(visit.text("title")) > NAME_CHARS_MAX or "\n" in visit.text("title"):
        raise Refusal("invalid_body", 422)
    words = re.findall("[a-z0-9]+", anyascii(visit.text("name") or visit.text("title")).lower())
    name = "-".join(words)[:NAME_CHARS_MAX] or "page"
    return f"/staff/setup/{name}/{visit.reader.default_language}?{urlencode({'title': visit.text('title')})}"


async def show_text(visit: Visit) -> View:
    body, etag = await visit.orders.find_with_etag(_text_path(visit), TextBody)
    if body is None or etag == MISSING_ETAG:  # it exists at most in another language
        body = TextBody(body.language if body else "", "", visit.parameter("title"))
    if body.is_html:
        body = replace(body, text=as_typed(body.text))
    return View("staff/text.html", found=body, etag=etag, chars_max=TEXT_CHARS_MAX, title_max=NAME_CHARS_MAX)


async def save_text(visit: Visit) -> str:
    text = visit.lines("text")
    method, body = ("PUT", {"text": text, "title": visit.text("title") or None}) if text else ("DELETE", None)
    await visit.save(visit.orders, method, _text_path(visit), body)
    visit.flash(N_("Your changes have been saved."))
    if embedded_images(text):
        visit.extend_flash(N_("Images were removed from the text, because pages cannot contain them."))
    return "/staff/setup"


async def move_text(visit: Visit) -> None:
    """Move a page saved under the wrong language to the one being edited. Copy it first, so that it cannot be lost."""
    reply = await visit.orders.send("GET", source := _text_path(visit, visit.text("source")))
    body = {"text": (stored := reply.decoded(TextBody)).text, "title": stored.title or None}
    await visit.orders.send("PUT", _text_path(visit), body, headers={"If-None-Match": "*"})
    await visit.orders.send("DELETE", source, headers={"If-Match": reply.headers["ETag"]})
    visit.flash(N_("Your changes have been saved."))


_TEXT_EDITOR_PATH: Final = f"/staff/setup/{{name:{PAGE_NAME_PATTERN}}}/{{language:[a-z][a-z]}}"
_ACTIONS: Final = {
    "name": save_branding,
    "no-logo": remove_logo,
    "mail": send_test_email,
    "owner": save_owner_emails,
    "budget": save_budget,
    "new-page": add_page,
    **DECISION_ACTIONS,
}
PAGES: Final = [
    Page("/staff/setup", show_setup, Access.STAFF, _ACTIONS),
    Page(_TEXT_EDITOR_PATH, show_text, Access.STAFF, {"save": save_text, "move": move_text}),
]
