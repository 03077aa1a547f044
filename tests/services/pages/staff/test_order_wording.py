"""Pages, lists and emails say only what is true for the order's way to pay and to deliver."""

from __future__ import annotations

import re

import pytest

from tests.services.pages.order_stories import Story, story

__all__ = ["story"]
pytestmark = pytest.mark.integration

_PARCEL_WORDS = r"\bship\b|shipped|shipment|\bparcel|carrier|on (?:its|the) way|to sender|delivery address|tracking"
# What must never be said, by way to deliver or to pay.
UNTRUE = {
    "parcel": r"pick ?up|picked up",
    "pickup": _PARCEL_WORDS + r"|\bdelivered|due on delivery|before sending",
    "service": _PARCEL_WORDS + r"|pick ?up|shipping to|sent again|before sending",
    "card": r"is due|will collect|do not pay",
    "credit": r"is due|will collect|do not pay|in your account",
    "transfer": r"is due|will collect",
    "cash": r"partially paid|capturing|payment was late|we will refund",
    "free": r"payment status|is due|do not pay|refund what|\bpaid\b",
}
# What the customer is told when the goods leave, come back and arrive.
TRUE = {
    "parcel": ("is on its way", "were not delivered", "1 delivered"),
    "pickup": ("is ready for pickup", "were not picked up", "1 picked up"),
    "service": ("has been fulfilled", "could not provide", "Completed"),
}


async def read_everything(story: Story, *untrue: str) -> str:
    """Return the customer's page and new emails, after checking them, the staff page and both order lists."""
    told = f"{await story.emails()} {story.customer.text()}"
    staff_page = story.staff.text("main > .note, #content > .note, #columns, #progress, #state")
    for text in (told, staff_page, *await story.list_rows()):
        assert not re.findall(f".{{0,40}}(?:{'|'.join(untrue)}).{{0,40}}", text, re.IGNORECASE)
    return told


@pytest.mark.parametrize(
    ("payment", "delivery"),
    [
        *(("cash", delivery) for delivery in TRUE),
        ("transfer", "pickup"),
        pytest.param("card", "parcel", marks=pytest.mark.slow),
        pytest.param("credit", "service", marks=pytest.mark.slow),
        pytest.param("free", "pickup", marks=pytest.mark.slow),
    ],
)
async def test_wording_is_true_in_every_state(story: Story, payment: str, delivery: str) -> None:
    untrue = UNTRUE[payment], UNTRUE[delivery]
    sent, came_back, arrived = TRUE[delivery]
    if payment == "credit":
        await story.place("card", "parcel", pot=3)
        await story.do("refund", {"everything": "on", "to_credit": "on", "reason": "Credit"})
        await story.staff.wait_for_text("Still to be refunded €0.00")
        await story.customer.wait_for_text("Sent")
        await story.emails()
    await story.place(payment, delivery)
    await read_everything(story, *untrue)
    if payment == "transfer":
        await story.do("mark-paid-1", {"reference": "Statement 1"})
    for form, values, expected in (
        ("ship", {}, sent),
        ("take-back-1", {"reason": "Sorry"}, came_back),
        ("ship", {}, sent),
        ("deliver-2", {}, arrived),
    ):
        await story.do(form, values)
        assert expected in await read_everything(story, *untrue)
    await read_everything(story, "will collect", "€[0-9.]+ is due", "Waiting for the carrier")
    await story.do("return", {"pieces:course" if delivery == "service" else "pieces:cup": 1})
    assert "wait for our approval" in await read_everything(story, *untrue)

    await story.place(payment, delivery)
    await story.emails()
    await story.do("cancel")
    await story.customer.wait_for_text("Cancelled", "#state")
    assert "has been cancelled" in await read_everything(story, *untrue)
