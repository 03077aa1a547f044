"""Staff find customers by name or by part of an email address."""

from __future__ import annotations

import pytest

from services.shared.auth.tokens import Role
from tests.services.pages.browsing import Visitor
from tests.services.pages.conftest import Pages
from tests.support.shop.shop import PASSWORD

pytestmark = pytest.mark.integration


async def find(staff: Visitor, text: str, role: str = "") -> list[str]:
    await staff.open(f"/staff/customers?q={text}&role={role}")
    return [link.get_text() for link in staff.page.select("tbody a")]


async def test_customers_are_found_by_name_or_part_of_their_email(pages: Pages) -> None:
    staff = await pages.staff()
    await pages.customer("a.lovelace@example.org", "Anne-Marie Müller")
    await pages.customer("wei@example.org", "张伟")
    for text in ("mueller anne", "MÜL", "velac", "a.lovelace@example.org"):
        assert await find(staff, text) == ["Anne-Marie Müller"], text
    assert await find(staff, "zhang") == await find(staff, "伟") == ["张伟"]
    assert await find(staff, "example.org") == ["张伟", "Anne-Marie Müller"]
    assert await find(staff, "example", "staff") == ["Staff"]
    assert await find(staff, "smith") == await find(staff, "%25") == []


async def test_search_follows_registrations_changes_and_erasures(pages: Pages) -> None:
    admin = await pages.staff(Role.ADMIN)
    assert await find(admin, "byron") == []
    customer = await pages.customer("ada@example.org", "Ada Byron")
    assert await find(admin, "byron") == ["Ada Byron"]
    await (await customer.open("/account/settings")).submit("profile", {"name": "Ada King"})
    assert (await find(admin, "byron"), await find(admin, "king")) == ([], ["Ada King"])
    await (await customer.open("/account/data")).submit("erase", {"password": PASSWORD})
    assert await find(admin, "king") == []
