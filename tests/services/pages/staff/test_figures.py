"""The figures on Overview and the totals on Invoices."""

from __future__ import annotations

import csv
import io
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Any
from zoneinfo import ZoneInfo

import pytest
from msgspec.structs import replace
from playwright.async_api import Browser

from demo.seed.prices import INVOICING, REDUCED_TAX_CLASS, TABLES
from services.contracts.states import OrderState
from services.orders.records.invoices import decode_summary, summary_key
from services.orders.records.movements import MOVEMENTS, Movement, decode_movement, movements_from
from services.orders.records.orders import EventRecord, Order, event_key, order_key
from services.shared.store.records import encode
from tests.services.orders.invoices.invoicing import ADDRESS
from tests.services.orders.staff.searching import store_orders, to_ms
from tests.services.pages.browsing import Visitor
from tests.services.pages.conftest import Pages

pytestmark = pytest.mark.integration

DAY_MS = 86_400_000
# Lists the elements that stick out of their card or of the window.
OVERFLOWING = """() => [...document.querySelectorAll("main .card :is(table, input, td, th), main > * > .card")]
  .filter((element) => {
    const card = element.parentElement.closest(".card");
    const padding = card ? parseFloat(getComputedStyle(card).paddingRight) : 0;
    const edge = card ? card.getBoundingClientRect().right - padding : document.documentElement.clientWidth;
    return element.getBoundingClientRect().right > edge + 0.5;
  }).map((element) => element.outerHTML.slice(0, 60))"""


def counts(orders: int, paid: int, lost: int) -> str:
    return f"Orders {orders} Paid {paid} Cancelled or expired {lost}"


async def store_movement(pages: Pages, order_id: int, movement: Movement) -> None:
    await pages.store.put(movements_from(movement.at_ms) + b"/%d/1" % order_id, encode(movement))


async def test_late_payment_corrects_the_day_on_which_the_order_expired(pages: Pages) -> None:
    paid_shop = pages.paid_shop
    order = await paid_shop.place_order()
    await paid_shop.post_ok(paid_shop.buyer, f"/v1/orders/{order['id']}/payments", {"provider": "bank_transfer"})
    await paid_shop.wait_for_payment(order, "requires_action")
    await paid_shop.expire_payment_deadline(order)
    await paid_shop.wait_for_order(order, state="expired")
    (record,) = (await pages.store.range(prefix=MOVEMENTS)).records
    expiry = decode_movement(record.value)
    await pages.store.delete(record.key)
    await store_movement(pages, order["id"], replace(expiry, at_ms=expiry.at_ms - DAY_MS))
    yesterday = datetime.fromtimestamp(expiry.at_ms / 1000, UTC).date() - timedelta(days=1)
    staff = await pages.staff()
    assert (await staff.open(f"/staff?day={yesterday}")).text(".facts") == counts(0, 0, 1)

    await (await staff.open(f"/staff/orders/{order['id']}")).submit("accept-late-1", {"reference": "statement 9"})
    assert (await staff.open("/staff")).text(".facts") == counts(1, 1, 0)
    assert (await staff.open(f"/staff?day={yesterday}")).text(".facts") == counts(0, 0, 0)
    assert (await staff.follow_link("#statistics a", "Last 7 days")).text(".facts") == counts(1, 1, 0)


async def test_reversals_are_found_however_much_has_happened_since(
    pages: Pages, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("services.orders.staff.statistics.MOVEMENTS_MAX", 2)
    start_ms = to_ms("2026-03-01T12:00:00Z")
    # Authorised, lapsed, expired, reopened and cancelled, on five days.
    steps = [("confirmed", 1, 0), ("pending_payment", -1, 0), ("expired", 0, 1), ("confirmed", 1, -1)]
    for day, (state, paid, lost) in enumerate([*steps, ("cancelling", 0, 1)]):
        at_ms = start_ms + day * DAY_MS
        await store_movement(pages, 1, Movement(at_ms, "EUR", paid=paid, lost=lost))
        await pages.store.put(event_key(1, day + 2), encode(EventRecord(1, day + 2, f"order.{state}", at_ms)))
    order = Order(1, "", 7, OrderState.CANCELLING, "EUR", (), 5, start_ms, updated_ms=at_ms, payments=2)
    await pages.store.put(order_key(1), encode(order))
    for number in (3, 4):  # other orders' refunds, between the expiry and the late payment
        await store_movement(pages, number, Movement(start_ms + 2 * DAY_MS + DAY_MS // 2, "EUR", -5))
    await store_movement(pages, 2, Movement(start_ms + 2 * DAY_MS, "EUR", lost=1))
    staff = await pages.staff()
    days = [(await staff.open(f"/staff?day=2026-03-0{day}")).text(".facts") for day in range(1, 6)]
    assert days == [counts(0, 0, 0), counts(0, 0, 0), counts(0, 0, 1), counts(0, 1, 0), counts(0, 0, 1)]
    assert (await staff.open("/staff?from=2026-03-01&to=2026-03-05")).text(".facts") == counts(0, 1, 2)


async def test_a_chosen_day_has_the_same_limit_as_a_month(pages: Pages, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("services.orders.staff.statistics.ORDERS_MAX", 1)
    for _ in range(3):
        await pages.paid_shop.place_order({"cup": 1})
    staff = await (await pages.staff()).open("/staff")
    assert "too many orders on this day" in staff.text("#statistics")
    await staff.follow_link("#statistics a", "Today")
    assert (staff.text(".facts"), staff.text("#statistics .note")) == (counts(3, 0, 0), "")


async def test_any_period_is_counted_in_the_shops_time_zone(pages: Pages, monkeypatch: pytest.MonkeyPatch) -> None:
    await pages.serve(zone=ZoneInfo("Europe/Berlin"))
    # Just outside and inside each end of October, which has a day of 25 hours.
    moments = ["2026-09-30T21:59:00Z", "2026-09-30T22:00:00Z", "2026-10-31T22:59:00Z", "2026-10-31T23:00:00Z"]
    await store_orders(pages.store, 7, [to_ms(moment) for moment in moments])
    await store_movement(pages, 1, Movement(to_ms(moments[1]), "EUR", 1250, paid=1))
    await store_movement(pages, 2, Movement(to_ms(moments[2]), "JPY", 900, paid=1))
    staff = await (await pages.staff()).open("/staff?from=2026-10-01&to=2026-10-31")
    assert staff.text(".facts") == counts(2, 2, 0)
    assert "Revenue by day, less refunds €12.50 Revenue by day, less refunds ¥900" in staff.text("figcaption")
    assert str(staff.page.select(".bars")[0]["d"]).startswith("M5 100V50h23V100ZM973 ")  # the first and last of 31

    await staff.open("/staff?from=2026-12-31&to=2026-01-01")
    assert "Statistics for Jan 1, 2026 – Dec 31, 2026" in staff.text("#statistics")
    assert "Orders by month 4" in staff.text("figcaption")

    monkeypatch.setattr("services.orders.staff.statistics.ORDERS_MAX", 0)
    for address in ("", "/staff?from=1970-01-01"):
        assert "Choose a shorter period" in (await staff.open(address)).text("#statistics")
        assert not staff.text(".facts")
    assert (await staff.open("/staff?from=soon")).status == 400


async def invoiced_order(pages: Pages, book_price: int = 1070) -> dict[str, Any]:
    """Turn invoicing on, and return a paid order with two tax rates."""
    paid_shop = pages.paid_shop
    admin = await paid_shop.shop.admin()
    await paid_shop.put_ok(admin, "/v1/price-tables", TABLES)
    await paid_shop.put_ok(admin, "/v1/invoicing", INVOICING)
    await paid_shop.shop.stock(paid_shop.staff, "book", 10)
    book = {"name": "A book", "price": book_price, "currency": "EUR", "tax_class": REDUCED_TAX_CLASS}
    await paid_shop.put_ok(admin, "/v1/products/book", book)
    order = await paid_shop.place_paid_order({"pot": 1, "book": 1}, ADDRESS)
    await paid_shop.get(f"/v1/orders/{order['id']}/documents")  # issues the invoice
    return order


async def test_a_day_that_the_time_zone_skipped_is_rejected(pages: Pages) -> None:
    await pages.serve(zone=ZoneInfo("Pacific/Apia"))
    staff = await pages.staff()
    assert (await staff.open("/staff?day=2011-12-30")).status == 400


def shown_amounts(staff: Visitor, selector: str) -> list[Decimal]:
    return [Decimal(cell.get_text().replace("€", "")) for cell in staff.page.select(f"{selector} td")]


def exported_amounts(rows: list[dict[str, str]]) -> list[Decimal]:
    return [sum((Decimal(row[column]) for row in rows), Decimal()) for column in ("net", "tax", "gross")]


async def test_invoice_totals_agree_with_the_export(pages: Pages, monkeypatch: pytest.MonkeyPatch) -> None:
    paid_shop = pages.paid_shop
    order = await invoiced_order(pages)
    path = f"/v1/orders/{order['id']}"
    await paid_shop.post_ok(paid_shop.staff, f"{path}/refunds", {"amount": 333, "reason": "late", "to_credit": True})
    await paid_shop.post_ok(paid_shop.staff, f"{path}/reissue-invoice", {**ADDRESS, "name": "Adah"})
    staff = await (await pages.staff()).open("/staff/invoices")
    assert "Totals for" in staff.text()
    await staff.submit("export")
    rows = list(csv.DictReader(io.StringIO(staff.html)))
    sales = [row for row in rows if not row["kind"].startswith("adjustment")]
    assert len({row["kind"] for row in rows}) == 6
    await staff.open("/staff/invoices")
    assert shown_amounts(staff, "#totals-EUR tfoot") == exported_amounts(rows)
    assert shown_amounts(staff, "#totals-EUR tbody")[2::3] == [Decimal("50.70"), Decimal("-3.33"), 0]
    by_rate = [exported_amounts([row for row in sales if row["tax_rate"] == rate]) for rate in ("7", "19")]
    assert shown_amounts(staff, "#rates-EUR tbody") == by_rate[0] + by_rate[1]

    await staff.submit("export", {"issued_from": "2020-01-01", "issued_to": "2020-12-31", "then": "totals"})
    assert staff.text("#totals") == "Totals for Jan 1, 2020 – Dec 31, 2020 Documents: 0"
    assert staff.fields("export")["issued_to"] == "2020-12-31"

    record = await pages.store.get(summary_key(1))
    assert record is not None
    await pages.store.put(record.key, encode(replace(decode_summary(record.value), currency="JPY")))
    await pages.store.put(summary_key(2), b"damaged")
    assert "¥5,070" in (await staff.open("/staff/invoices")).text("#totals-JPY tfoot")
    assert "missing from these totals: 1" in staff.text("#totals")

    monkeypatch.setattr("services.orders.invoices.export.DOCUMENTS_MAX", 1)
    assert "Choose a shorter one" in (await staff.open()).text("#totals")
    assert "Invoice 000001" in staff.text("#documents")


@pytest.mark.parametrize(
    "locale", ["de-DE", *(pytest.param(tag, marks=pytest.mark.slow) for tag in ("en-GB", "zh-CN"))]
)
async def test_invoices_fit_a_small_phone(pages: Pages, browser: Browser, locale: str) -> None:
    order = await invoiced_order(pages, book_price=1_234_567)
    staff = await pages.staff()
    context = await browser.new_context(locale=locale)
    cookies = staff.session.cookie_jar
    await context.add_cookies(
        [{"name": cookie.key, "value": cookie.value, "url": str(staff.url.origin())} for cookie in cookies]
    )
    page = await context.new_page()
    overflowing = {}
    for path in (f"/orders/{order['id']}/documents/1", "/staff/invoices", "/staff/packing/export", "/staff"):
        await page.goto(str(staff.url.with_path(path)))
        assert page.url.endswith(path)
        for width in (414, 390, 375, 360, 320):
            await page.set_viewport_size({"width": width, "height": 640})
            if elements := await page.evaluate(OVERFLOWING):
                overflowing[path, width] = elements
    assert overflowing == {}
