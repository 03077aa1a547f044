"""Staff who accept the order page's defaults give away neither stock nor money without a warning."""

from __future__ import annotations

from tests.services.pages.conftest import Pages
from tests.services.pages.staff.test_refunds import open_paid_order


async def test_cancelled_items_are_restocked_unless_damaged_or_lost(pages: Pages) -> None:
    _, staff = await open_paid_order(pages, cups=6)
    on_hand = pages.paid_shop.shop.on_hand
    before = await on_hand("cup")
    await staff.submit("cancel-lines", {"pieces:cup": 1, "reason": "unwanted"})
    assert await on_hand("cup") == before + 1

    await staff.wait_for_text("Refunded €12.50", "#sums")
    await staff.submit("cancel-lines", {"pieces:cup": 1, "written_off:cup": 2, "reason": "broken"}, 422)
    assert "Include the damaged" in staff.text("[role=alert]")
    await staff.submit("cancel-lines", {"pieces:cup": 2, "written_off:cup": 1})
    assert await on_hand("cup") == before + 2

    await staff.wait_for_text("Refunded €37.50", "#sums")
    await staff.submit("ship", {"pieces:cup": 1})
    await staff.submit("lose-1", {"reason": "lost"})
    await staff.submit("cancel-lines", {"pieces:cup": 2, "reason": "too late"})
    assert await on_hand("cup") == before + 3
