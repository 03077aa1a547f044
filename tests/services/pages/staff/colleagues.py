"""Signs in staff members with distinct names."""

from __future__ import annotations

from services.shared.auth.tokens import Role
from services.users.service import create_staff
from tests.services.pages.browsing import Visitor
from tests.services.pages.conftest import Pages
from tests.support.shop.shop import PASSWORD

GRACE = "Grace <b>Hopper"
GRACE_EMAIL = "grace@example.com"


async def sign_in_grace(pages: Pages, path: str) -> Visitor:
    await create_staff(pages.store, GRACE_EMAIL, PASSWORD, GRACE, 40, Role.STAFF, replace=False)
    return await (await (await pages.guest()).sign_in(GRACE_EMAIL)).open(path)
