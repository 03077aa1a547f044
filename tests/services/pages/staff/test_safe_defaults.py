"""Staff who accept the order page's defaults give away neither stock nor money without a warning."""

from __future__ import annotations

from copy import copy

import pytest

from tests.services.pages.browsing import ADDRESS
from tests.services.pages.conftest import Pages
from tests.services.pages.purchases import open_paid_order

pytestmark = pytest.mark.integration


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


async def test_cancelling_every_item_points_to_cancel_order(pages: Pages) -> None:
    _, staff = await open_paid_order(pages, cups=2)
    await staff.submit("ship")
    await staff.submit("lose-1", {"reason": "lost"})

    await staff.submit("cancel-lines", {"pieces:cup": 2, "reason": "lost"}, 409)

    assert "choose “Cancel order”" in staff.text("[role=alert]")
    await staff.submit("cancel")


async def test_forms_opened_before_the_handover_warn_first(pages: Pages) -> None:
    _, staff = await open_paid_order(pages, cups=2)
    assert "The warehouse may already" not in staff.text()
    await copy(staff).follow_link("a[href*='/packing/slips']")
    for form, values in (
        ("cancel", {}),
        ("cancel-lines", {"pieces:cup": "1", "reason": "unwanted"}),
        ("refund", {"everything": "on", "reason": "unwanted"}),
        ("address", ADDRESS),
    ):
        tab = await copy(staff).submit(form, values, 412)
        assert "The warehouse may already" in tab.text(f"details[open] #{form}")
    await staff.submit("ship", {"pieces:cup": 1})
    await staff.submit("cancel-lines", {"pieces:cup": 1, "reason": "stopped"})


async def test_marking_as_paid_just_after_expiry_warns_first(pages: Pages) -> None:
    buyer = await (await pages.customer()).start_checkout("cup")
    await buyer.submit("order", {**ADDRESS, "way": "bank_transfer"})
    await buyer.wait_for_text("IBAN")
    staff = await (await pages.staff()).open(f"/staff{buyer.url.path}")
    await pages.paid_shop.expire_payment_deadline({"id": buyer.url.name})
    await copy(staff).wait_for_text("Accept late payment")

    await staff.submit("mark-paid-1", {"reference": "statement 9"}, 412)

    assert "it must be refunded" in staff.text("details[open] #mark-paid-1")
    await staff.submit("accept-late-1", {"reference": "statement 9"})
    assert "ship" in staff.forms()


async def test_staff_are_warned_on_the_customers_order_page_too(pages: Pages) -> None:
    _, staff = await open_paid_order(pages, cups=1)
    tab = await copy(staff).open(staff.url.path.removeprefix("/staff"))
    await staff.follow_link("a[href*='/packing/slips']")
    await tab.submit("cancel", {}, 412)
    assert "The warehouse may already" in tab.text("details[open] #cancel")
    await tab.submit("cancel")


async def test_return_after_goodwill_needs_an_amount(pages: Pages) -> None:
    _, staff = await open_paid_order(pages, cups=2)
    await staff.submit("ship", {"carrier": "Post", "tracking": "T-1"})
    await staff.submit("refund", {"amount": "3", "reason": "a scratch"})
    await staff.wait_for_text("Refunded €3.00", "#sums")
    await staff.submit("return", {"pieces:cup": 1})
    await staff.submit("approve-1", {"note": "yes"})
    await staff.submit("receive-1", status=409)
    assert "Already refunded as goodwill: €3.00" in staff.text("#receive-1")
    await staff.submit("receive-1", {"refund_amount": "9.50"})
    await staff.wait_for_text("Refunds approved €12.50 Refunded €12.50", "#sums")
