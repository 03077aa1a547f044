"""Chinese addresses, from the address book to the packing slip."""

from __future__ import annotations

from contextlib import AsyncExitStack
from pathlib import Path

import pytest

import kvstore
from services.contracts import addresses
from services.contracts.addresses import PostalAddress, address_lines
from services.shared.auth.tokens import Role
from tests.services.pages.conftest import Pages
from tests.services.pages.purchases import BEIJING, PHONE
from tests.support.shop.paid_shop import PaidShop
from tests.support.shop.shop import Outbox

pytestmark = pytest.mark.integration


async def test_district_appears_on_every_document_and_is_stored_encrypted(
    store: kvstore.Client, tmp_path: Path
) -> None:
    outbox = Outbox()
    async with PaidShop(store, tmp_path, with_users=True, mailer=outbox) as paid_shop, AsyncExitStack() as stack:
        await paid_shop.shop.stock(paid_shop.staff, "cup", 10, price=8800, currency="CNY")
        pages = Pages(store, paid_shop, stack)
        await pages.serve()
        admin = await (await pages.staff(Role.ADMIN)).open("/staff/invoices?lang=zh")
        await admin.submit("save", {**BEIJING, "tax_number": "91110000"})  # no phone number is required for the seller

        customer = await (await pages.customer()).open("/account/addresses?lang=zh")
        await customer.submit("add", {"country": "CN", "then": "update"})
        assert customer.text("[name=region]").startswith("– 安徽省 澳门 北京市 重庆市")
        assert {field["name"] for field in customer.page.select("#add [required]")} == {*BEIJING, "phone"}
        for phone in ("", "1380013", "21234567"):  # the last is a Hong Kong number without +852
            await customer.submit("add", {**BEIJING, "district": "朝阳区", "phone": phone}, 422)
            assert customer.invalid_fields() == ["phone"]
        printed = "北京市朝阳区 建国路1号 收件人 中国"
        assert (await customer.submit("add", PHONE)).text("address") == f"{printed} +86 138 0013 8000"

        await customer.start_checkout("cup")
        billing = {f"billing_{name}": value for name, value in {**BEIJING, "district": "海淀区"}.items()}
        await customer.submit("order", {**billing, "has_billing": "on"})
        await customer.wait_for_text("¥88.00", "#documents")
        assert printed in customer.text("#ship-to")
        assert printed in " ".join((await outbox.next("order-paid")).text.split())
        await admin.open(f"/staff/packing/slips?order={customer.url.name}")
        assert admin.text("address") == f"{printed} +86 138 0013 8000"
        await customer.follow_link("#documents a")
        assert customer.text("#buyer") == printed.replace("朝阳区", "海淀区")
        assert "LineThree>海淀区<" in (await customer.open(f"{customer.url.path}/xml")).html
        await (await customer.open("/account/data")).submit("export")
        assert customer.html.count('"district": "朝阳区"') == 2  # in the address book, and in the order
        for prefix in (b"orders/", b"users/"):
            assert not [record.key async for record in store.scan(prefix=prefix) if "朝阳区".encode() in record.value]


async def test_checkout_requires_phone_missing_from_saved_address(
    pages: Pages, monkeypatch: pytest.MonkeyPatch
) -> None:
    customer = await (await pages.customer()).open("/account/addresses")
    with monkeypatch.context() as patch:
        patch.setattr(addresses, "PHONE_REQUIRED_COUNTRIES", ())
        patch.setattr(addresses, "_country_rules", addresses._country_rules.__wrapped__)
        await customer.submit("add", {**BEIJING, "region": "北京", "postal_code": "100020"})
    await customer.follow_link("li.card a")
    assert customer.fields("save")["region"] == "北京"
    await customer.start_checkout("cup")
    await customer.submit("order", status=422)
    assert customer.invalid_fields() == ["phone"]
    assert "建国路1号" in (await customer.submit("order", {**PHONE, "region": "北京市"})).text("#ship-to")


@pytest.mark.parametrize(
    ("region", "city", "printed"),
    [
        ("上海市", "上海", "上海市"),
        ("北京", "北京市朝阳区", "北京市朝阳区"),
        ("重庆市", "万州区", "重庆市万州区"),
        ("香港", "香港", "香港"),
        ("吉林省", "吉林市", "吉林省吉林市"),
    ],
)
def test_city_that_is_its_own_province_is_printed_once(region: str, city: str, printed: str) -> None:
    assert address_lines(PostalAddress("", "", "", "", city, region, "CN", ""), "", is_latin=False) == [printed]


@pytest.mark.parametrize(
    ("region", "city", "district", "printed"),
    [("北京市", "北京", "北京市", "北京市"), ("广东省", "东莞市", "东莞市", "广东省东莞市")],
)
def test_district_that_repeats_its_city_is_omitted(region: str, city: str, district: str, printed: str) -> None:
    address = PostalAddress("", "", "", "", city, region, "CN", "", district=district)
    assert address_lines(address, "", is_latin=False) == [printed]
