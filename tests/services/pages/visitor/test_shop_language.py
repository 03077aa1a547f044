from __future__ import annotations

from datetime import UTC, date
from pathlib import Path

import pytest

import kvstore
from bench.rig.environment import ROOT
from services.contracts.shop import PageLink, ShopBody
from services.pages.visitor.localization import Reader
from services.shared.auth.tokens import Role
from services.shared.emails.rendering import Templates
from services.users.service import create_staff
from tests.services.orders.emails.mailing import place_guest_order
from tests.services.orders.ordering import CARD
from tests.services.pages.conftest import Pages
from tests.support.shop.paid_shop import PaidShop
from tests.support.shop.shop import PASSWORD, Outbox


@pytest.fixture(autouse=True)
def german(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SHOP_LANGUAGE", "de")


@pytest.mark.parametrize(
    ("setting", "header", "path", "language", "country"),
    [
        ("de", "", "/", "de", ""),
        ("de", "fr-FR, *", "/", "de", "FR"),
        ("de", "fr, en;q=0.1", "/", "en", ""),
        ("de_CH.UTF-8", "", "/", "de", "CH"),
        ("fr", "", "/", "en", ""),
        ("?", "", "/", "en", ""),
        ("de", "de", "/staff", "en", ""),
        ("de", "de", "/account/second-factor", "en", ""),
        ("zh-CN", "de", "/staff", "zh", ""),
    ],
)
def test_page_language_falls_back_to_shop_language(
    monkeypatch: pytest.MonkeyPatch, setting: str, header: str, path: str, language: str, country: str
) -> None:
    monkeypatch.setenv("SHOP_LANGUAGE", setting)
    reader = Reader(header, "", UTC, path=path)
    assert (reader.language, reader.country) == (language, country)


def test_formatted_values_use_words_from_the_page_language() -> None:
    french = Reader("fr", "", UTC)
    staff = Reader("de", "", UTC, path="/staff")
    day = date(2026, 12, 31)
    assert (french.duration(30), french.day(day)) == ("30 Sekunden", "31.12.2026")
    assert (staff.duration(30), staff.day(day)) == ("30 seconds", "31.12.2026")


def test_emails_fall_back_to_shop_language_if_translated() -> None:
    assert [Templates().language_of(tag) for tag in ("", "fr", "en-GB")] == ["de", "de", "en"]
    assert Templates().language_of("de", "owner-summary") == "en"


async def test_order_without_supported_language_gets_email_in_shop_language(
    store: kvstore.Client, tmp_path: Path
) -> None:
    async with PaidShop(store, tmp_path, mailer=(outbox := Outbox())) as paid_shop:
        await paid_shop.shop.stock(paid_shop.staff, "cup", 2)
        for contact in ({"email": "a@example.com"}, {"email": "b@example.com", "language": "fr"}):
            await place_guest_order(paid_shop, contact=contact, payment=CARD)
            assert '<html lang="de"' in (await outbox.next("order-paid")).html


def test_footer_links_fall_back_to_shop_language() -> None:
    shop = ShopBody(pages=tuple(PageLink("about", language, "") for language in ("da", "de", "en")))
    assert [page.language for requested in ("en", "zh") for page in shop.pages_in(requested)] == ["en", "de"]


def test_compose_passes_shop_language_to_storefront_and_services() -> None:
    assert (ROOT / "deploy/container/compose.yaml").read_text().count("${SHOP_LANGUAGE:-en}") == 3


async def test_shop_language_applies_to_pages_accounts_and_legal_texts(
    pages: Pages, monkeypatch: pytest.MonkeyPatch
) -> None:
    await pages.serve(has_cache=True)
    crawler = await pages.guest()
    admin = await pages.staff(Role.ADMIN)
    for path in ("/", "/missing"):
        for headers, language in (({}, "de"), ({"Accept-Language": "en"}, "en"), ({}, "de")):
            assert f'<html lang="{language}"' in (await crawler.open(path, **headers)).html
    assert (
        await create_staff(pages.store, "a@example.com", PASSWORD, "A", 0, Role.STAFF, replace=False)
    ).language == "de"
    account = {"email": "b@example.com", "password": PASSWORD, "name": "B", "age": 30}
    assert (await (await pages.paid_shop.shop.users.post("/v1/users", json=account)).json())["language"] == "de"

    await (await admin.open("/staff/setup/terms/en")).submit("save", {"text": "Unsere AGB"})  # as 3.0.0 saved it
    assert (await crawler.open("/terms")).text("article p") == "Unsere AGB"
    await admin.follow_link("#step-texts li a")
    assert (await admin.submit("move")).text("textarea[lang=de]") == "Unsere AGB"
    assert (await admin.open("/staff/setup/terms/en")).text("textarea") == ""

    await (await admin.open("/staff/setup/terms/zh")).submit("save", {"text": "条款"})
    monkeypatch.setenv("SHOP_LANGUAGE", "zh")  # unlike German, it does not sort first
    assert (await pages.paid_shop.get("/v1/shop/texts/terms/en", pages.paid_shop.staff))["text"] == "条款"
