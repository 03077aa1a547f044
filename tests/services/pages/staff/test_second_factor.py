from __future__ import annotations

from functools import partial

import pyotp
import pytest

from services.shared.auth.tokens import Role
from tests.services.pages.browsing import Visitor
from tests.services.pages.conftest import Pages
from tests.support.shop import paid_shop
from tests.support.shop.shop import PASSWORD, Shop

pytestmark = pytest.mark.integration


@pytest.fixture(autouse=True)
def require_second_factor(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(paid_shop, "Shop", partial(Shop, requires_second_factor=True))


async def enrol(staff: Visitor) -> list[str]:
    """Set up a second factor, and return its recovery codes."""
    assert (await staff.open("/staff/orders")).url.path == "/account/second-factor"
    await staff.submit("begin", {"password": PASSWORD})
    totp = pyotp.TOTP(staff.text("#secret").replace(" ", ""))
    codes = staff.text("#recovery-codes").split()
    assert (staff.headers or {})["Cache-Control"] == "no-store, no-transform"
    await staff.submit("confirm", {"code": "12345"}, 403)
    assert staff.text("#recovery-codes").split() == codes
    assert (await staff.submit("confirm", {"code": totp.now()})).url.path == "/staff"
    return codes


async def test_second_factor_can_be_enrolled_used_and_reset(pages: Pages) -> None:
    staff = await pages.staff()
    admin = await pages.staff(Role.ADMIN)
    codes = await enrol(staff)
    await enrol(admin)
    other = await (await pages.guest()).open("/sign-in")
    credentials = {"email": "staff-1@example.com", "password": PASSWORD}
    await other.submit("sign-in", credentials, 403)
    assert PASSWORD not in other.html
    assert (await other.submit("sign-in", {**credentials, "code": codes[0]})).url.path == "/staff"
    assert "left: 9" in (await other.open("/account/second-factor")).text()

    await admin.open("/staff/customers?role=staff")
    await admin.follow_link("main a[href^='/staff/customers/']")
    await admin.submit("reset-factor", {"password": PASSWORD})
    assert (await other.open("/account/settings")).url.path == "/sign-in"
    assert (await other.submit("sign-in", credentials)).url.path == "/account/second-factor"


async def test_form_input_survives_code_prompt_and_new_enrolment(pages: Pages) -> None:
    staff = await pages.staff()
    admin = await pages.staff(Role.ADMIN)
    codes = await enrol(staff)
    credentials = {"email": "staff-1@example.com", "password": PASSWORD}
    await enrol(admin)
    await staff.open("/staff/variant?sku=cup")
    await (await Visitor(staff.session, staff.url).open("/")).submit("sign-out")
    await staff.submit("save", {"description": "Half a sentence"}, 403)
    await staff.submit("sign-in", credentials, 403)
    await staff.submit("sign-in", {**credentials, "code": codes[0]})

    await admin.open(f"/staff/customers/{staff.fields('save')['author'].partition(':')[2]}")
    await admin.submit("reset-factor", {"password": PASSWORD})
    await staff.submit("save", status=403)
    await staff.submit("sign-in", credentials, 403)
    await enrol(Visitor(staff.session, staff.url))
    assert (await staff.submit("continue")).fields("save")["description"] == "Half a sentence"


async def test_password_change_invalidates_stolen_cookie(pages: Pages) -> None:
    ada = await pages.customer()
    thief = await pages.guest()
    thief.session.cookie_jar.update_cookies(ada.session.cookie_jar.filter_cookies(ada.url))
    for visitor in (ada, thief):
        assert (await visitor.open("/account/settings")).url.path == "/account/settings"
    await ada.submit("password", {"old_password": PASSWORD, "new_password": "five red green bicycles"})
    assert ada.url.path == "/account/settings"
    assert ada.fields("password")["form_token"] != thief.fields("password")["form_token"]
    assert (await thief.open()).url.path == "/sign-in"
