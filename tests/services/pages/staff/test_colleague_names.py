"""The back office names the colleagues and API keys that made a change."""

from __future__ import annotations

from urllib.parse import urlencode

import pytest

from services.shared.auth.tokens import Role
from tests.services.orders.staff.api_keys import DELIVERY, new_key
from tests.services.pages.conftest import Pages
from tests.services.pages.purchases import open_paid_order
from tests.services.pages.staff.colleagues import GRACE, sign_in_grace
from tests.services.pages.visitor.faulty_proxy import FaultyProxy, proxy
from tests.support.shop.shop import PASSWORD

__all__ = ["proxy"]
pytestmark = pytest.mark.integration


@pytest.mark.parametrize("service", ["users"])
async def test_colleague_is_named_until_erased(pages: Pages, proxy: FaultyProxy) -> None:
    customer, staff = await open_paid_order(pages)
    order_path = staff.url.path
    grace = await sign_in_grace(pages, order_path)
    await (await grace.submit("note", {"text": "Fragile"})).submit("ship")
    await (await grace.open("/staff/variant?sku=cup")).submit("save", {"delta": 1, "reason": "found"})
    admin = await pages.staff(Role.ADMIN)

    async def read_histories() -> list[str]:
        stock = (await staff.open("/staff/variant?sku=cup")).text()
        return [stock, (await staff.open(order_path)).text("#story"), staff.text("#notes")]

    async def read_audit_log() -> str:
        return (await admin.open("/staff/audit?action=ship_order")).text("#entries")

    assert all(GRACE in text for text in (*await read_histories(), await read_audit_log()))
    assert "Grace" not in (await customer.open()).html
    account_path = str(staff.page.select("#notes a")[0]["href"])

    proxy.set("dead")
    assert all("a colleague" in text for text in await read_histories())
    assert "Account " in await read_audit_log()
    proxy.set("works")

    await (await admin.open(account_path)).submit("role", {"role": "customer", "password": PASSWORD})
    assert all(GRACE in text for text in (*await read_histories(), await read_audit_log()))

    await (await admin.open(account_path)).submit("erase", {"password": PASSWORD})
    assert all("a former colleague" in text for text in await read_histories())
    assert "Erased account" in await read_audit_log()


async def test_api_key_is_named_even_after_its_revocation(pages: Pages) -> None:
    shop = pages.paid_shop
    admin = await shop.shop.admin()
    key = await new_key(shop.shop, admin)
    await shop.post_ok(key, "/v1/products/cup/stock", DELIVERY)
    staff = await pages.staff()
    assert "API key Warehouse" in (await staff.open("/staff/variant?sku=cup")).text()
    await shop.post_ok(admin, f"/v1/api-keys/{key.id}/revoke")
    assert "API key Warehouse" in (await staff.open()).text()


async def test_audit_log_accepts_an_order_number_as_typed(pages: Pages) -> None:
    _, staff = await open_paid_order(pages)
    number = (await staff.submit("ship")).text("h1 .nowrap")
    admin = await pages.staff(Role.ADMIN)
    phrases = (f"Order {number}", f"orders/{number}", f"Order number: {number}.", f"订单{number}")
    for text in (number, f" #{number.lower()}", number.replace("-", " "), *phrases):
        await admin.open(f"/staff/audit?{urlencode({'about': text})}")
        assert f"ship_order · Order {number}" in admin.text("#entries")
