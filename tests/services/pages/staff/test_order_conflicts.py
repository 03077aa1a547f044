"""An order's forms neither overwrite nor repeat a change that their user has not seen, and say what happened."""

from __future__ import annotations

from copy import copy

import pytest
from playwright.async_api import Browser, Page, expect

from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from tests.services.pages.browsing import ADDRESS, Visitor
from tests.services.pages.conftest import Pages
from tests.services.pages.purchases import open_paid_order
from tests.services.pages.staff.colleagues import GRACE, GRACE_EMAIL, sign_in_grace
from tests.support.browser import NO_CHROMIUM, TIMEOUT_MS, find_chromium
from tests.support.shop.psp import API_KEY
from tests.support.shop.shop import PASSWORD

pytestmark = pytest.mark.integration
needs_chromium = pytest.mark.skipif(find_chromium() is None, reason=NO_CHROMIUM)


async def order_by_transfer(pages: Pages) -> Visitor:
    buyer = await (await pages.customer()).start_checkout("cup")
    await buyer.submit("order", {**ADDRESS, "way": "bank_transfer"})
    await buyer.wait_for_text("IBAN")
    return buyer


async def set_metadata(pages: Pages, customer: Visitor) -> None:
    path = f"/v1{customer.url.path}/metadata"
    await pages.paid_shop.post_ok(pages.paid_shop.staff, path, {"metadata": {"erp": "17"}})


async def test_form_names_the_colleague_who_cancelled_the_order(pages: Pages) -> None:
    customer, staff = await open_paid_order(pages)
    packing = await copy(staff).open("/staff/packing")
    bulk = copy(packing)
    checkbox = bulk.page.select("#to-pack [type=checkbox]")[0]
    await (await sign_in_grace(pages, staff.url.path)).submit("cancel", {"reason": "a duplicate"})

    await staff.submit("ship", {"tracking": "JJD01"}, 412)
    await packing.submit(f"ship-{customer.url.name}", {"tracking": "JJD01"}, 412)
    selection = {str(checkbox["name"]): checkbox["value"], "then": "ship"}
    await bulk.request("POST", bulk.url, data=bulk.fields("selected") | selection)
    await customer.submit("address", {"line1": "1 New Road"}, 412)

    for report in (staff.text("#refusal"), packing.text("#refusal"), bulk.text("#skipped")):
        assert "Cancellation started" in report
        assert GRACE in report
    assert "no longer applies" in staff.text("#refusal")
    assert "JJD01" in staff.text("#typed")
    assert "a duplicate" in customer.text("#refusal")
    assert "Grace" not in customer.html


async def test_bulk_cancellation_says_why_each_order_was_skipped(pages: Pages) -> None:
    cancelled, paid, untouched = [await order_by_transfer(pages) for _ in range(3)]
    staff = await (await pages.staff()).open("/staff/orders")
    grace = await sign_in_grace(pages, f"/staff{cancelled.url.path}")
    await grace.submit("cancel", {"reason": "a duplicate"})
    await (await grace.open(f"/staff{paid.url.path}")).submit("mark-paid-1", {"reference": "statement 1"})

    await staff.submit("cancel-unpaid", {f"order-{buyer.url.name}": "on" for buyer in (cancelled, paid, untouched)})

    report = staff.text("#refusal")
    for text in ("1 of 3", "a duplicate", "Order confirmed", GRACE, cancelled.text("h1"), paid.text("h1")):
        assert text in report
    assert untouched.text("h1") not in report


@pytest.mark.parametrize(
    ("form", "theirs", "mine", "event"),
    [
        ("address", {"line1": "1 Their Road"}, {"line1": "2 My Road"}, "Delivery address changed"),
        ("email", {"email": "theirs@example.com"}, {"email": "mine@example.com"}, "Email address changed"),
        ("refund", {"reduction:cup": "1", "reason": "a scratch"}, {"reduction:cup": "1", "reason": "mine"}, "€1.00"),
    ],
)
async def test_second_colleague_is_stopped_once(
    pages: Pages, form: str, theirs: dict[str, str], mine: dict[str, str], event: str
) -> None:
    path = f"/staff{(await pages.guest_with_paid_order('guest@example.com')).url.path}"
    staff = await (await pages.staff()).open(path)
    await (await sign_in_grace(pages, path)).submit(form, theirs)

    await staff.submit(form, mine, 412)

    assert event in staff.text("#refusal")
    assert GRACE in staff.text("#refusal")
    assert staff.fields(form).items() >= mine.items()
    await staff.submit(form)


async def test_parts_are_not_shipped_twice_nor_tracking_overwritten(pages: Pages) -> None:
    _, staff = await open_paid_order(pages, cups=3)
    grace = await sign_in_grace(pages, staff.url.path)
    await grace.submit("ship", {"pieces:cup": 1})
    assert GRACE in (await staff.submit("ship", {"pieces:cup": 1}, 412)).text("#refusal")

    await grace.submit("tracking-1", {"tracking": "THEIRS"})
    await staff.submit("tracking-1", {"tracking": "MINE"}, 412)
    assert "THEIRS" in staff.text("#shipment-1")
    assert "MINE" in (await staff.submit("tracking-1")).text("#shipment-1")


async def test_hold_is_not_released_after_the_customer_changed_the_address(pages: Pages) -> None:
    customer, staff = await open_paid_order(pages)
    await staff.submit("hold")
    await customer.submit("address", {"line1": "1 New Road"})
    await staff.submit("release", status=412)
    assert "Delivery address changed" in staff.text("#refusal")
    assert "the customer" in staff.text("#refusal")
    await staff.submit("release")


async def test_invalid_form_also_reports_the_change(pages: Pages) -> None:
    _, staff = await open_paid_order(pages)
    await (await sign_in_grace(pages, staff.url.path)).submit("refund", {"amount": "1", "reason": "a scratch"})
    await staff.submit("refund", {"amount": "one", "reason": "a scratch"}, 422)
    assert GRACE in staff.text("#refusal")


async def test_staff_do_not_cancel_an_order_that_was_paid_meanwhile(pages: Pages) -> None:
    shop = pages.paid_shop
    order = await shop.place_order()
    payment = await shop.start_bank_challenge(order)
    staff = await (await pages.staff()).open(f"/staff/orders/{order['id']}")
    await shop.answer_bank_challenge(payment)
    await shop.wait_for_order(order, payment_status="paid")
    assert "Order confirmed" in (await staff.submit("cancel", status=412)).text("#refusal")


async def test_customer_neither_overwrites_an_address_nor_repeats_a_return(pages: Pages) -> None:
    customer, staff = await open_paid_order(pages, cups=2)
    await staff.submit("address", {"line1": "1 Their Road"})
    await customer.submit("address", {"name": "Zoë Smith"}, 412)
    assert "1 Their Road" in customer.text("#ship-to address")
    assert "Zoë Smith" in (await customer.submit("address")).text("#ship-to address")

    await (await (await staff.open()).submit("ship")).submit("deliver-1")
    await customer.open()
    await staff.submit("return", {"pieces:cup": 1})
    assert "Return 1" in (await customer.submit("return", {"pieces:cup": 1}, 412)).text("#refusal")
    assert not customer.page.select("#return-2")


async def test_customer_is_told_why_an_order_can_no_longer_be_paid(pages: Pages) -> None:
    buyer = await order_by_transfer(pages)
    grace = await (await sign_in_grace(pages, f"/staff{buyer.url.path}")).submit("cancel", {"reason": "a duplicate"})
    await grace.wait_for_text("Cancelled", "#state")
    assert "a duplicate" in (await buyer.submit("pay", {"way": "sandbox:tok_ok"}, 409)).text("#refusal")


async def test_irrelevant_changes_block_nothing(pages: Pages) -> None:
    customer, staff = await open_paid_order(pages, cups=2)
    bulk = await copy(staff).open("/staff/packing")
    checkbox = bulk.page.select("#to-pack [type=checkbox]")[0]
    await set_metadata(pages, customer)
    await bulk.request(
        "POST", bulk.url, data=bulk.fields("selected") | {str(checkbox["name"]): checkbox["value"], "then": "ship"}
    )
    assert "1 of 1" in bulk.text("#shipped")

    customer, staff = await open_paid_order(pages, cups=2)
    await customer.submit("address", {"line1": "1 New Road"})
    await staff.submit("refund", {"amount": "1", "reason": "a scratch"})
    await customer.submit("address", {"line1": "2 New Road"})
    await staff.open()
    await set_metadata(pages, customer)
    await staff.submit("ship")


async def test_payout_of_a_refund_that_staff_have_seen_blocks_nothing(pages: Pages) -> None:
    customer, staff = await open_paid_order(pages, cups=2, card="tok_refund_pending")
    await pages.paid_shop.control_sandbox("failures", {"settle_ms": 60_000}, "PUT")
    await staff.submit("cancel-lines", {"pieces:cup": 1, "reason": "broken"})
    await until(pages.paid_shop.books.refunds, PATIENCE_S, "a refund at the provider")
    await pages.paid_shop.control_sandbox("settle")
    await customer.wait_for_text("Sent", "#refund-1")
    await copy(staff).submit("ship", {"then": "slip"})
    await staff.submit("ship")


async def test_each_refund_at_the_provider_stops_a_refund_form(pages: Pages) -> None:
    shop = pages.paid_shop
    _, staff = await open_paid_order(pages)
    url = shop.psp.make_url(f"/v1/charges/{(await shop.charges())[0].id}/refunds")
    for number in (1, 2):
        headers = {"Authorization": f"Bearer {API_KEY}", "Idempotency-Key": f"desk-{number}"}
        (await shop.session.post(url, json={"amount": 100, "currency": "EUR"}, headers=headers)).release()
        await copy(staff).wait_for_text("€1.00", f"#refund-{number}")
        await staff.submit("refund", {"amount": "1", "reason": "a scratch"}, 412)


@pytest.mark.parametrize(("form", "values"), [("lose-1", {}), ("refund", {"everything": "on"})])
async def test_delivery_is_not_recorded_over_an_unseen_loss_or_refund(
    pages: Pages, form: str, values: dict[str, str]
) -> None:
    _, staff = await open_paid_order(pages)
    await staff.submit("ship")
    await (await sign_in_grace(pages, staff.url.path)).submit(form, {"reason": "missing", **values})
    assert GRACE in (await staff.submit("deliver-1", status=412)).text("#refusal")
    await staff.submit("deliver-1")


async def test_resubmitted_form_does_not_conflict_with_itself(pages: Pages) -> None:
    _, staff = await open_paid_order(pages)
    form = staff.fields("refund", {"amount": "1", "reason": "a scratch"})
    await staff.request("POST", staff.url, data=form)
    await pages.serve()  # another process, which does not remember the form
    await staff.request("POST", pages.server.make_url(staff.url.path), data=form)
    assert (staff.status, len(staff.page.select("[id^=grant-]"))) == (200, 1)


async def open_in_browser(pages: Pages, browser: Browser, path: str) -> Page:
    await sign_in_grace(pages, "/staff")
    page = await (await browser.new_context()).new_page()
    await page.goto(str(pages.server.make_url(f"/sign-in?next={path}")))
    await page.fill("#sign-in [name=email]", GRACE_EMAIL)
    await page.fill("#sign-in [name=password]", PASSWORD)
    await page.press("#sign-in [name=password]", "Enter")
    return page


@needs_chromium
async def test_back_button_does_not_refill_a_refund_that_was_issued(pages: Pages, browser: Browser) -> None:
    _, staff = await open_paid_order(pages)
    page = await open_in_browser(pages, browser, staff.url.path)
    await page.click("#open-refund summary")
    await page.fill("#refund-amount", "1")
    await page.fill("#refund-reason", "a scratch")
    await page.click("#refund button")
    await expect(page.locator("#notice")).to_contain_text("Refund recorded", timeout=TIMEOUT_MS)
    await page.go_back()
    await page.click("#open-refund summary")
    assert await page.input_value("#refund-amount") == ""


@needs_chromium
async def test_live_page_reports_a_cancellation_after_a_slip_was_printed(pages: Pages, browser: Browser) -> None:
    _, staff = await open_paid_order(pages)
    page = await open_in_browser(pages, browser, staff.url.path)
    await page.click("#open-ship summary")
    async with page.context.expect_page() as slip:
        await page.click("#ship [value=slip]")
    await expect((await slip.value).locator("h2")).to_have_text("Packing slip", timeout=TIMEOUT_MS)
    await (await staff.open()).submit("cancel", {"reason": "a duplicate"})
    await expect(page.get_by_role("alert")).to_contain_text("a duplicate", timeout=TIMEOUT_MS)


@needs_chromium
async def test_live_page_explains_why_an_open_form_has_gone(pages: Pages, browser: Browser) -> None:
    customer, staff = await open_paid_order(pages)
    page = await open_in_browser(pages, browser, staff.url.path)
    await page.click("#open-ship summary")
    await page.fill("#ship-tracking", "JJD01")
    await page.fill("#note-text", "Half a sentence")

    await customer.submit("cancel", {"reason": "too slow"})

    for text in ("no longer applies", "too slow", "the customer"):
        await expect(page.get_by_role("alert")).to_contain_text(text, timeout=TIMEOUT_MS)
    await expect(page.locator("#ship-tracking")).to_have_value("JJD01")
    await expect(page.locator("#note-text")).to_have_value("Half a sentence")
