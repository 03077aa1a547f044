from __future__ import annotations

from unittest.mock import patch

import aiohttp
import pytest

import kvstore
from services.admin.audit.run import audit
from services.contracts.shop import AlertKind
from services.orders.app import Settings
from services.orders.emails.seller import LegalInfoCache
from services.orders.prices import unsellable
from services.orders.records.alerts import raise_alert
from services.shared.auth.tokens import Role
from services.shared.emails.smtp import SmtpMailer
from services.shared.store.ids import now_ms, timestamp
from services.users.email_jobs import RESET
from tests.services.orders.catalogue.import_export.files import run_import
from tests.services.orders.catalogue.products import RED, encode, solid_image
from tests.services.pages.conftest import Pages
from tests.support.fakes.mail_server import SMTP_OK, EmailServer
from tests.support.shop.shop import Shop, problem

pytestmark = pytest.mark.integration


async def test_admin_can_set_name_logo_and_legal_pages(pages: Pages) -> None:
    admin = await pages.staff(Role.ADMIN)
    guest = await pages.guest(**{"Accept-Language": "zh"})
    assert "Name and logo" in (await admin.open("/staff")).text("#next-steps")
    assert "in test mode" in (await admin.open("/staff/setup")).text("#step-payment")
    form = aiohttp.FormData(admin.fields("name", {"name": "Tea & <Co>", "shows_name": "on", "logo": None}))
    form.add_field("logo", encode(solid_image(RED)), filename="logo.png")
    await admin.request("POST", admin.url, data=form)
    assert admin.text("#step-name .badge") == "Done"
    assert (await guest.open("/privacy")).text(".brand") == "Tea & <Co>"
    async with guest.session.get(f"{guest.url.origin()}{guest.page.select('.brand img')[0]['src']}") as logo:
        assert (await logo.read())[1:4] == b"PNG"
        assert "immutable" in logo.headers["Cache-Control"]
    assert (await audit(pages.store)).is_clean
    assert (await admin.submit("no-logo")).page.select(".logo") == []

    other_admin = await (await pages.staff(Role.ADMIN)).open("/staff/setup/terms/en")
    await (await admin.open("/staff/setup/terms/en")).submit("save", {"text": "Our <terms>"})
    assert (await other_admin.submit("save", {"text": "Mine"}, 412)).text("textarea") == "Mine Our <terms>"
    assert (await guest.open("/terms")).text("article p[lang=en]") == "Our <terms>"
    for text, expected in (("条款", "条款"), ("", "Our <terms>")):
        await (await admin.open("/staff/setup/terms/zh")).submit("save", {"text": text})
        assert (await guest.open("/terms")).text("article p") == expected
    assert admin.text("#step-texts .badge") == "To do"
    response = await pages.paid_shop.shop.orders.put(
        "/v1/shop", json={"name": "Mine"}, headers=pages.paid_shop.staff.headers
    )
    await problem(response, 403, "forbidden")


async def test_admin_can_configure_owner_notifications(pages: Pages) -> None:
    admin = await (await pages.staff(Role.ADMIN)).open("/staff/setup")
    assert admin.text("#step-owner .badge") == "To do"
    await admin.submit("owner", {"email": "owner@example.com", "orders": None})
    assert admin.text("#step-owner .badge") == "Done"
    assert "orders" not in [box["name"] for box in admin.page.select("#step-owner [checked]")]
    assert (await audit(pages.store)).is_clean
    await raise_alert(pages.store, AlertKind.UNPAID_ORDERS)
    assert "Unpaid orders are tying up" in (await admin.open("/staff")).text("#attention")


async def test_email_check_result_is_discarded_when_smtp_settings_change(store: kvstore.Client) -> None:
    async with (
        EmailServer.open() as server,
        Shop(store, orders_settings=Settings(mailer=SmtpMailer(server.url))) as shop,
    ):
        admin = (await shop.admin()).headers

        async def last_test_email(instance: Shop) -> dict[str, str] | None:
            return (await (await instance.orders.get("/v1/shop/setup", headers=admin)).json())["test_mail"]

        await shop.orders.put("/v1/shop", json={"name": "Tea"}, headers=admin)
        await shop.orders.put("/v1/shop/logo", data=encode(solid_image(RED)), headers=admin)
        for response, failure in (("550 no", "the mail server replied: 550 no"), (SMTP_OK, "")):
            server.rcpt_reply = response.__str__
            await shop.orders.post("/v1/shop/test-mail", json={"email": "ada@example.com"}, headers=admin)
            assert (await last_test_email(shop))["failure"] == failure
        ((_, message),) = server.mails
        assert message["Subject"] == "Test email from Tea"
        assert '<img src="http://127.0.0.1:8000/logo?v=' in message.get_body(("html",)).get_content()
        await shop.users.post("/v1/password-resets", json={"email": (await shop.register()).email})
        assert 'alt="Tea"' in (await shop.outbox.next(RESET)).html
        other_settings = Settings(mailer=SmtpMailer(server.url.replace("shop@", "other@")))
        async with Shop(store, orders_settings=other_settings) as restarted:
            assert await last_test_email(restarted) is None


async def test_email_check_quotes_the_reply_without_the_recipient(store: kvstore.Client) -> None:
    sender_rejected = "553 5.7.1 <shop@lamps.example>: Sender address rejected: not owned by user"
    async with (
        EmailServer.open() as server,
        Shop(store, orders_settings=Settings(mailer=SmtpMailer(server.url))) as shop,
    ):
        admin = (await shop.admin()).headers
        for reply, quoted in (
            (sender_rejected, sender_rejected),
            ("550 5.1.1 <Ada@example.com>: User unknown", "550 5.1.1 <…>: User unknown"),
            (b"550-not\xffUTF-8\r\n550 on two lines", "550 not UTF-8 on two lines"),
        ):
            server.rcpt_reply = lambda reply=reply: reply
            response = await shop.orders.post("/v1/shop/test-mail", json={"email": "ada@example.com"}, headers=admin)
            assert (await response.json())["failure"] == f"the mail server replied: {quoted}"


async def test_tax_step_is_incomplete_while_a_country_cannot_order(pages: Pages) -> None:
    orders = pages.paid_shop.shop.orders
    staff = (await pages.paid_shop.shop.admin()).headers
    tables = {
        "home": "DE",
        "tax_rates": [{"countries": ["DE"], "tax_class": "standard", "rate": 19_000}],
        "shipping_rates": [{"countries": ["DE", "CH"], "currency": "EUR", "price": 490}],
    }
    for exports in ([], ["CH"]):
        assert (await orders.put("/v1/price-tables", json={**tables, "export_countries": exports}, headers=staff)).ok
        assert (await (await orders.get("/v1/shop/setup", headers=staff)).json())["has_tax"] is bool(exports)


async def test_setup_explains_why_imported_variants_cannot_be_bought(pages: Pages) -> None:
    await run_import(
        pages.store,
        "Handle,Title,Variant SKU,Variant Price,Variant Taxable,Variant Tax Class,Variant Requires Shipping,"
        "Variant Grams,Currency,Variant Inventory Qty,Variant Inventory Policy\n"
        "bread,Bread,bread,10,false,,,,,1\nbook,Book,book,10,,reduced,,,,1\ncourse,Course,course,10,,,false,,,1\n"
        "later,Later,later,10,,,,,,0,continue\ngone,Gone,gone,10,,,,,,0\n"
        "anvil,Anvil,anvil,10,,,,9000,,1\nflag,Flag,flag,10,,,,,USD,1\n",
    )
    orders = pages.paid_shop.shop.orders
    admin = await pages.staff(Role.ADMIN)
    tables = {
        "home": "DE",
        "tax_rates": [{"countries": ["DE", "AT"], "rate": 25_000}],
        "shipping_rates": [{"countries": ["DE"], "currency": "EUR", "price": 500, "weight_max_g": 5000}],
    }
    assert (await orders.put("/v1/price-tables", json=tables, headers=pages.paid_shop.staff.headers)).ok
    for sku, total, tax in (("bread", 1500, 0), ("book", 1500, 300), ("course", 1000, 200), ("later", 1500, 300)):
        quote = await (await orders.post("/v1/quote", json={"lines": [{"sku": sku, "quantity": 1}]})).json()
        assert (quote["can_be_ordered"], quote["total"], quote["quote"].get("tax", 0)) == (True, total, tax), sku

    survey = (await (await orders.get("/v1/shop/setup", headers=pages.paid_shop.staff.headers)).json())["survey"]
    assert {obstacle["sku"]: obstacle["code"] for obstacle in survey["obstacles"]} == {
        "anvil": "too_heavy", "book": "standard_rate", "flag": "no_shipping_currency", "gone": "sold_out",
        "bread": "untaxed",
    }  # fmt: skip
    assert survey["variants"] - survey["buyable"] == 3
    await admin.open("/staff/setup")
    assert admin.text("#step-tax .badge") == admin.text("#step-shipping .badge") == "To do"
    while buttons := admin.page.select("#survey a.button"):  # each opens a form that only needs a rate or a price
        await admin.open(str(buttons[0]["href"]).partition("#")[0])
        form = str(admin.page.select("details[open]")[0]["id"]).removeprefix("open-")
        await admin.submit(form, {"rate" if form == "add-tax" else "price": "7"})
        await admin.open("/staff/setup")
    assert admin.text("#step-tax .badge") == "Done"
    assert "You deliver to every country that has a shipping rate" in admin.text("#step-shipping")
    assert admin.text("#step-delivery-times .badge") == "To do"
    await admin.open("/staff/prices")
    for row in range(len(admin.page.select("#shipping-rates li"))):
        await admin.submit(await admin.open_rate("shipping", row), {"days_max": 3})
    assert (await admin.open("/staff/setup")).text("#step-delivery-times .badge") == "Done"


async def test_sample_of_large_catalogue_includes_outliers(pages: Pages, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(unsellable, "_PAGE_SIZE", 1)
    await run_import(
        pages.store,
        "Handle,Title,Variant SKU,Variant Price,Variant Tax Class,Variant Grams,Currency\n"
        + "".join(f"a{number},A,a{number},10,,100,\n" for number in range(10, 30))
        + "z1,Anvil,z1,10,,9000,\nz2,Book,z2,10,reduced,,\nz3,Flag,z3,10,,,USD\nz4,Pin,z4,0.01,,,\n",
    )
    orders = pages.paid_shop.shop.orders
    headers = pages.paid_shop.staff.headers
    shipping = {"countries": ["DE"], "currency": "EUR", "price": 500, "weight_max_g": 5000, "goods_min": 2}
    tables = {"home": "DE", "tax_rates": [{"countries": ["DE"], "rate": 25_000}], "shipping_rates": [shipping]}
    assert (await orders.put("/v1/price-tables", json=tables, headers=headers)).ok
    assert (await orders.get("/v1/products")).ok  # blocks until the import is indexed
    survey = (await (await orders.get("/v1/shop/setup", headers=headers)).json())["survey"]
    assert survey["variants"] < 20
    obstacles = [obstacle for obstacle in survey["obstacles"] if obstacle["code"] != "sold_out"]
    assert {obstacle["sku"]: obstacle["code"] for obstacle in obstacles} == {
        "z1": "too_heavy", "z2": "standard_rate", "z3": "no_shipping_currency", "z4": "below_least_price",
    }  # fmt: skip
    assert "based on a sample" in (await (await pages.staff()).open("/staff/setup")).text("#survey")


async def test_survey_is_reused_until_a_product_or_rate_changes(pages: Pages, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(unsellable, "_STOCK_PROBE_SIZE", 1)
    paid_shop, staff = pages.paid_shop, pages.paid_shop.staff

    async def survey(query: str = "") -> tuple[int, dict[str, int]]:
        body = (await paid_shop.get(f"/v1/shop/setup{query}", staff))["survey"]
        return body["buyable"], {obstacle["code"]: obstacle["variants"] for obstacle in body["obstacles"]}

    async def adjust(sku: str, delta: int) -> None:
        await paid_shop.post_ok(staff, f"/v1/products/{sku}/stock", {"delta": delta, "reason": "counted"})

    assert await survey() == (2, {})
    with patch.object(unsellable, "decode_item", side_effect=AssertionError("the items were read again")):
        await adjust("pot", -5)
        assert await survey() == await survey() == (1, {"sold_out": 1})
        assert await survey("?count_sold_out=false") == (2, {})
        await adjust("cup", -10)
        assert await survey("?count_sold_out=false") == (0, {"sold_out": 2})
        await adjust("pot", 1)
        assert await survey("?count_sold_out=false") == (1, {"sold_out": 1})

    await paid_shop.shop.stock(staff, "jug", 1)
    assert await survey() == (2, {"sold_out": 1})
    starts_ms = now_ms() + 3_600_000
    rates = [{"countries": ["DE"], "rate": 19_000, "starts_at": timestamp(starts_ms)}]
    await paid_shop.put_ok(staff, "/v1/price-tables", {"home": "DE", "tax_rates": rates})
    assert await survey() == (0, {"sold_out": 1, "no_tax_rate": 3})
    monkeypatch.setattr(unsellable, "now_ms", lambda: starts_ms)
    assert await survey() == (2, {"sold_out": 1})


async def test_pasted_legal_html_keeps_its_structure_on_the_page_and_in_emails(pages: Pages) -> None:
    admin = await pages.staff(Role.ADMIN)
    text = '<h1>Terms</h1><a href="#main">Scope</a><address>Shop Ltd</address><section id="main">Scope</section>'
    await (await admin.open("/staff/setup/terms/en")).submit("save", {"text": text})
    await (await admin.open("/staff/setup/terms/en")).submit("save")
    guest = await (await pages.guest()).open("/terms")
    (attachment,) = (await LegalInfoCache(pages.store).recent("en")).attachments
    for html in (guest.html, attachment.text):
        assert '<h1>Terms</h1><a href="#user-content-main"' in html
        assert '<div>Shop Ltd</div><div id="user-content-main">Scope</div>' in html


async def test_email_instructions_suggest_the_address_in_use(pages: Pages) -> None:
    admin = await pages.staff(Role.ADMIN)
    assert f"SHOP_URL=&#39;{admin.url.origin()}&#39;" in (await admin.open("/staff/setup")).html


async def test_editors_warn_when_they_remove_an_image(pages: Pages) -> None:
    admin = await pages.staff(Role.ADMIN)
    await (await admin.open("/staff/new-product")).submit("save", {"sku": "tee", "name": "Tee", "price": "15"})
    for path, field in ((admin.url.path, "description"), ("/staff/setup/terms/en", "text")):
        await (await admin.open(path)).submit("save", {field: "<p>Sizes<img src=sizes.png></p>"})
        assert "saved. Images were removed" in admin.text("#notice")
        await (await admin.open(path)).submit("save")
        assert admin.text("#notice") == "Your changes have been saved."
