"""Holds, undelivered goods and partly cancelled orders, as customers and staff meet them."""

from __future__ import annotations

import csv
import io
from functools import partial

import pytest

from demo.seed.prices import TABLES
from services.orders.fulfilment import old_parcels
from services.orders.order.order_store import OrderStore
from tests.services.orders.invoices.invoicing import export_rows
from tests.services.pages.order_stories import Story, story
from tests.support.shop.shop import problem

__all__ = ["story"]
pytestmark = pytest.mark.integration


async def deliver_if_old(story: Story, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(old_parcels, "TRANSIT_TIME_MAX_MS", 0)
    await OrderStore(story.pages.store).apply(story.order_id, partial(old_parcels.deliver_if_old, number=1))
    await story.open()


async def needs_attention(story: Story) -> str:
    return (await story.staff.open("/staff")).text(f"#attention li:has(a[href$='/{story.order_id}'])")


async def test_chargeback_stops_the_handover_of_a_ready_pickup(story: Story, monkeypatch: pytest.MonkeyPatch) -> None:
    shop = story.pages.paid_shop
    await story.place("card", "pickup")
    await story.do("ship")
    await story.at_provider("chargeback", {}, shows="issued a chargeback")
    assert "deliver-1" not in story.staff.forms()
    await problem(await shop.post(shop.staff, f"/v1/orders/{story.order_id}/shipments/1/deliver"), 409, "order_held")
    await deliver_if_old(story, monkeypatch)
    assert "On hold: do not hand over" in story.staff.text("#hold")
    assert "cannot be picked up at the moment" in story.customer.text("#waits")
    for page in (story.customer, story.staff):
        assert "ready for pickup" not in page.text("#state, #waits, #parts, #progress .done").lower()
    assert all("On hold" in row for row in await story.list_rows())

    await story.do("release")
    assert "The order is ready for pickup" in story.customer.text("#waits")
    await story.do("hold")
    assert "deliver-1" not in story.staff.forms()
    await story.do("release")
    await story.do("deliver-1")
    assert story.customer.text("#state") == "Completed"


@pytest.mark.parametrize("refund", [{"everything": "on"}, {"pieces:cup": 1}, {"reduction:cup": "12.50"}])
async def test_refund_stops_the_handover_of_a_ready_pickup(story: Story, refund: dict[str, object]) -> None:
    await story.place("card", "pickup")
    await story.do("ship")
    await story.do("refund", {**refund, "reason": "asked by phone"})
    assert "refunded before pickup" in story.staff.text("#hold")
    assert "deliver-1" not in story.staff.forms()
    assert "cannot be picked up at the moment" in story.customer.text("#waits")

    await story.do("take-back-1", {"reason": "refunded"})
    assert "refunded before pickup" not in story.staff.text()
    await story.pages.paid_shop.assert_audit_clean()


async def test_reduced_or_released_pickup_can_be_handed_over(story: Story) -> None:
    await story.place("card", "pickup")
    await story.do("ship")
    await story.do("refund", {"reduction:cup": "2", "reason": "scratched"})
    await story.staff.wait_for_text("Refunded")
    assert "deliver-1" in story.staff.forms()

    await story.do("refund", {"everything": "on", "reason": "on the house"})
    await story.do("release")
    await story.do("deliver-1")
    await story.customer.wait_for_text("Completed", "#state")


async def test_old_pickup_is_not_taken_for_collected(story: Story, monkeypatch: pytest.MonkeyPatch) -> None:
    await story.place("cash", "pickup")
    await story.do("ship")
    await deliver_if_old(story, monkeypatch)
    assert story.customer.text("#state") == "Ready for pickup"
    assert (await story.staff.open("/staff")).page.select(f"#list-delivery a[href$='/{story.order_id}']")


async def test_partly_refused_cash_order_shows_the_amount_paid(story: Story) -> None:
    await story.place("cash", "parcel", cup=2, pot=1)
    await story.do("ship", {"pieces:cup": 1, "pieces:pot": 0})
    await story.do("deliver-1")
    await story.do("ship")
    await story.do("take-back-2", {"reason": "refused"})
    await story.do("cancel-lines", {"pieces:cup": 1, "pieces:pot": 1, "reason": "refused"})
    assert (await story.staff.open("/staff")).text("#list-capture li").endswith("€12.50")
    await story.emails()
    await story.do("mark-paid-1", {"reference": "receipt 1"})
    receipt = await story.emails()
    (invoice,) = await export_rows(story.pages.paid_shop)
    assert f"1 × A cup: €12.50\n\nIncluded tax (19 %): €{invoice['tax']}\nTotal: €12.50" in receipt
    assert "A pot" not in receipt
    assert story.staff.text("#payment-1").startswith("Payment 1 Paid €12.50")
    assert "Partially paid" not in story.staff.text() + story.customer.text()
    assert "Cancelled items -€52.50 New total €12.50 Paid €12.50" in story.customer.text("#sums")
    assert all(row.endswith("€12.50") for row in await story.list_rows())
    assert not await needs_attention(story)
    await story.pages.paid_shop.assert_audit_clean()


@pytest.mark.parametrize(
    ("payment", "delivery", "cause"),
    [("cash", "parcel", "were not delivered and have been returned"), ("card", "pickup", "were not picked up")],
)
async def test_staff_decide_about_goods_that_came_back(story: Story, payment: str, delivery: str, cause: str) -> None:
    shop = story.pages.paid_shop
    await story.place(payment, delivery)
    await story.do("ship")
    await story.emails()
    await story.do("take-back-1", {"reason": "Nobody wanted it"})
    assert "try again or cancel" in await needs_attention(story)
    email = await story.emails()
    assert cause in email
    assert "Nobody wanted it" in email
    assert ("we will refund" in email) == (payment == "card")
    assert not any(word in email for word in ("carrier", "address"))

    await story.place("card", "parcel", cup=1)  # once this order is listed, the index is current
    await (await story.staff.open("/staff/packing")).wait_for_text("A cup", f"#order-{story.order_id}")
    assert len(story.staff.page.select("#to-pack > li")) == 1
    export = await shop.shop.orders.get("/v1/shipping-export", headers=shop.staff.headers)
    assert len(list(csv.DictReader(io.StringIO(await export.text())))) == 1

    story.order_id = (await shop.get("/v1/orders", story.buyer))["data"][1]["id"]
    await problem(await shop.post(shop.staff, f"/v1/orders/{story.order_id}/hand-over"), 409, "order_state")
    await story.do("release")
    await story.do("address", {"line1": "2 Street"})
    await (await story.staff.open("/staff/packing")).wait_for_text("A pot", f"#order-{story.order_id}")
    await story.do("ship")
    await story.do("take-back-2", {"reason": "Again"})
    await story.do("ship")  # sending the items again is a decision too
    assert not await needs_attention(story)
    await shop.assert_audit_clean()


@pytest.mark.parametrize("cause", ["staff", "fraud", "withdrawal", "lost dispute"])
async def test_cancelled_order_is_no_longer_on_hold(story: Story, cause: str) -> None:
    await story.place("card", "parcel")
    if cause == "staff":
        await story.do("hold")
    elif cause == "fraud":
        await story.at_provider("fraud-warning", {}, shows="may be stolen")
    elif cause == "withdrawal":
        await story.pages.paid_shop.post_ok(story.pages.paid_shop.staff, f"/v1/orders/{story.order_id}/hand-over")
        await (await story.customer.open()).submit("cancel")
    else:
        await story.at_provider("chargeback", {}, shows="issued a chargeback")
        await story.at_provider("chargeback/end", {"won": False}, shows="You lost the dispute")
    await story.do("cancel")
    await story.staff.wait_for_text("No action needed", "#waits")
    assert "On hold" not in story.staff.text()
    assert "apply-withdrawal-1" not in story.staff.forms()
    assert not await needs_attention(story)
    await story.pages.paid_shop.assert_audit_clean()


async def test_cancelled_order_keeps_its_open_dispute_until_it_is_lost(story: Story) -> None:
    await story.place("card", "parcel")
    await story.at_provider("chargeback", {}, shows="issued a chargeback")
    await story.do("cancel")
    assert story.staff.text("#hold strong") == "Needs attention"
    assert "shipping" not in await needs_attention(story)
    await story.at_provider("chargeback/end", {"won": False}, shows="No action needed")
    assert not await needs_attention(story)


async def test_lost_dispute_has_the_same_amounts_on_the_page_and_in_the_export(story: Story) -> None:
    await story.place("card", "parcel")
    await story.at_provider("chargeback", {}, shows="issued a chargeback")
    await story.at_provider("chargeback/end", {"won": False}, shows="You lost the dispute")
    exported = [row["gross"] for row in await export_rows(story.pages.paid_shop)]
    await story.open()
    assert story.staff.text("#documents .number").replace("€", "").split() == exported == ["52.50", "-52.50", "0.00"]
    assert "counts as zero" in (await story.staff.follow_link("#documents a", "Dispute lost")).text("#document")


async def test_refund_forms_of_a_shop_with_net_prices_say_that_amounts_include_tax(story: Story) -> None:
    shop = story.pages.paid_shop
    await shop.put_ok(shop.staff, "/v1/price-tables", TABLES | {"prices": "net"})
    await story.place("card", "parcel")
    await story.do("ship")
    await story.do("return", {"pieces:cup": 1})
    await story.do("approve-1", {"note": "Yes"})
    assert all("include tax" in story.staff.text(form) for form in ("#refund", "#receive-1"))


async def test_approved_return_shows_the_return_address(story: Story) -> None:
    await story.place("card", "parcel")
    await story.do("ship")
    await story.do("return", {"pieces:cup": 1})
    assert "Musterstraße 1" not in story.customer.text("#return-1")
    await story.do("approve-1", {"note": "Yes"})
    assert "Example Shop GmbH Musterstraße 1" in story.customer.text("#return-1")


async def test_each_cancellation_email_lists_only_its_own_items(story: Story) -> None:
    await story.place("cash", "parcel", cup=4, pot=1)
    await story.emails()
    await story.do("cancel-lines", {"pieces:cup": 1, "pieces:pot": 1, "reason": "Sold out"})
    assert "1 × A cup\n1 × A pot\n" in await story.emails()
    await story.do("cancel-lines", {"pieces:cup": 2, "reason": "Broken"})
    assert "\n\n2 × A cup\n\nYour new total is €12.50." in await story.emails()
