from __future__ import annotations

from services.shared.auth.tokens import RECENT_SIGN_IN_S, Role
from tests.services.orders.staff.api_keys import DELIVERY
from tests.services.pages.conftest import Pages
from tests.support.shop.shop import PASSWORD, Person


async def test_api_key_is_shown_once_and_named_in_audit_log(pages: Pages) -> None:
    admin = await (await pages.staff(Role.ADMIN)).open("/staff/api-keys")
    assert "at least one" in (await admin.submit("create", {"name": "<b>Depot"}, 422)).text()
    form = admin.fields("create", {"stock:write": "on"})
    secret = (await admin.request("POST", admin.url, data=form)).text("#secret")
    assert "Set-Cookie" not in admin.headers
    assert "no-store" in admin.headers["Cache-Control"]
    assert "submitted twice" in (await admin.request("POST", admin.url, data=form)).text()

    key = Person(int(secret.split("_")[1]), "", secret)
    await pages.paid_shop.post_ok(key, "/v1/products/cup/stock", DELIVERY)
    assert "API key <b>Depot" in (await admin.open("/staff/variant?sku=cup")).text()
    assert "API key <b>Depot" in (await admin.open(f"/staff/audit?about=staff/{key.id}")).text()
    assert secret not in str((await admin.open("/staff/api-keys")).page)
    assert "Depot" not in (await admin.submit(f"revoke-{key.id}")).text()
    assert (await pages.paid_shop.post(key, "/v1/products/cup/stock", DELIVERY)).status == 401


async def test_creating_key_requires_recent_sign_in_and_preserves_form(pages: Pages) -> None:
    shop = pages.paid_shop.shop
    shop.clock.ahead_s = -RECENT_SIGN_IN_S - 1
    email = (await shop.register(Role.ADMIN)).email
    admin = await (await (await pages.guest()).sign_in(email)).open("/staff/api-keys")
    shop.clock.ahead_s = 0
    assert "Your session expired" in (await admin.submit("create", {"name": "Depot", "stock:write": "on"}, 403)).text()
    await admin.submit("sign-in", {"email": email, "password": PASSWORD})
    assert admin.fields("create").items() >= {"name": "Depot", "stock:write": "on"}.items()
    assert (await admin.submit("create")).text("#secret").startswith("kvapi_")
