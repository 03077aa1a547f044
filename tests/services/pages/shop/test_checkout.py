from __future__ import annotations

from demo.seed.load import load_prices, load_texts
from tests.services.pages.browsing import ADDRESS
from tests.services.pages.conftest import Pages


async def test_cart_checkout_and_order_show_same_totals_for_foreign_address(pages: Pages) -> None:
    await load_prices(pages.store)
    customer = await (await pages.customer()).add_to_cart("cup", 2)
    assert customer.text("#sums") == "Subtotal €25.00 Shipping to Germany €4.90 Total €29.90 Includes 19 % tax €4.77"
    await customer.submit("update", {"coupon": "no such code"}, 422)
    assert customer.invalid_fields() == ["coupon"]
    await customer.submit("update", {"coupon": "welcome10"})
    cart_totals = customer.text("#sums")
    assert "Coupon WELCOME10 -€2.50" in cart_totals
    assert (await customer.open("/checkout")).text("#sums") == cart_totals

    await customer.submit("order", {"name": "Ada", "country": "US", "then": "update"})
    assert customer.page.select("select[name=region] [value=CA]")
    assert customer.fields("order")["name"] == "Ada"
    await customer.submit("order", ADDRESS, 409)  # the customer has not seen the totals for this country yet
    foreign_totals = customer.text("#sums")
    assert "Shipping to United Kingdom" in foreign_totals
    assert "Import taxes" in foreign_totals
    await customer.submit("order")
    await customer.wait_for_text("Confirmed", "#state")
    assert customer.text("#sums").startswith(foreign_totals)


async def test_customer_note_appears_on_staff_order_page_and_packing_slip(pages: Pages) -> None:
    customer = await (await pages.customer()).start_checkout("cup", 1)
    await customer.submit("order", {**ADDRESS, "note": "x" * 501}, 422)
    assert customer.invalid_fields() == ["note"]
    await customer.submit("order", {"note": "<b>Ring</b>\r\ntwice"})
    await customer.wait_for_text("Confirmed", "#state")
    staff = await pages.staff()
    for path in (f"/staff{customer.url.path}", f"/staff/packing/slips?order={customer.url.name}"):
        assert "<b>Ring</b> twice" in (await staff.open(path)).text()


async def test_payment_method_can_be_changed_after_leaving_the_bank_page(pages: Pages) -> None:
    customer = await (await pages.customer()).add_to_cart("pot", 5)
    await (await customer.open("/checkout")).submit("order", {**ADDRESS, "way": "sandbox_page"})
    order = customer.url.path.removesuffix("/to-bank")
    for address in ("/cart", "/products/pot"):
        assert (await customer.open(address)).page.select(f"#unpaid [href='{order}']")
    assert (await customer.open("/checkout")).url.path == order
    await customer.wait_for_text("Continue to payment")
    await customer.submit("pay", {"way": "sandbox_qr"})
    await customer.wait_for_text("Scan this code")
    assert customer.page.select("img#qr")
    await customer.submit("pay", {"way": "bank_transfer"})
    await customer.wait_for_text("IBAN DE00 1234 Amount €200.00", "#payment")
    await customer.submit("pay", {"way": "cash_on_delivery"})
    await customer.wait_for_text("Confirmed", "#state")
    assert "will collect €200.00 on delivery" in customer.text("#waits")
    assert "Paid" not in customer.text("#progress")
    assert "Your cart is empty" in (await customer.open("/cart")).text()
    await (await customer.open(order)).submit("cancel", {"reason": "I forgot the cups"})
    await customer.wait_for_text("Cancelled", "#state")
    assert (await customer.submit("refill")).fields("update")["pieces:pot"] == "5"


async def test_guest_returning_from_bank_in_another_browser_is_told_not_to_order_again(pages: Pages) -> None:
    guest = await (await pages.guest()).start_checkout("cup", 1)
    await guest.submit("order", {**ADDRESS, "email": "zoe@example.com"})
    other_browser = await pages.guest()
    text = (await other_browser.open(f"{guest.url.path}/from-bank?session=of-the-provider")).text("main")
    assert "do not order again" in text
    assert (await other_browser.open("/orders/1/from-bank")).text("main") == text  # this order does not exist
    assert "do not order again" not in (await other_browser.open(guest.url.path)).text("main")


async def test_guest_order_is_placed_once_and_requires_its_link(pages: Pages) -> None:
    guest = await (await pages.guest()).start_checkout("cup", 2)
    assert not guest.page.select("[value=cash_on_delivery]")
    billing = {f"billing_{name}": value for name, value in ADDRESS.items()} | {"has_billing": "on"}
    await guest.submit("order", {**ADDRESS, **billing, "email": "zoe@example.com", "billing_postal_code": "1"}, 422)
    assert guest.invalid_fields() == ["billing_postal_code"]
    fields = guest.fields("order", {"billing_postal_code": "EC1A 1BB"})
    url = guest.url
    for click in ("first", "second"):  # the bodies differ, so only the idempotency key prevents a duplicate
        await guest.request("POST", url, data={**fields, "click": click})
    await guest.wait_for_text("Paid €25.00", "#sums")
    assert (len(await pages.paid_shop.charges()), guest.text(".count")) == (1, "")
    assert "EC1A 1BB United Kingdom Contact zoe@example.com" in guest.text("#ship-to")
    order = guest.url.path
    link = str(guest.page.select("#link a")[0]["href"])

    other_customer = await pages.customer()
    assert (await (await pages.guest()).open(order)).url.path == "/sign-in"
    assert (await other_customer.open(order)).status == 404
    assert (await other_customer.open(link)).url.path_qs == order
    assert (await other_customer.open(f"{order}?token=wrong")).status == 404
    assert (await other_customer.open(f"{order}/from-bank?token=of-the-provider")).url.path_qs == order
    staff = await (await pages.staff()).open(f"/staff{order}")
    assert staff.text("#customer > p") == "Guest"
    assert "Ring twice" in (await staff.submit("note", {"text": "Ring twice"})).text("#notes")
    await staff.submit("refund", {"reduction:cup": "26", "reason": "a scratch"}, 422)
    assert staff.invalid_fields() == ["reduction:cup"]
    await (await other_customer.open(order)).submit("cancel", {"reason": "a mistake"})
    await guest.wait_for_text("Cancelled", "#state")
    await guest.submit("erase")
    assert "zoe@example.com" not in guest.html
    assert (await guest.submit("refill")).fields("update")["pieces:cup"] == "2"


async def test_seed_publishes_example_legal_pages(pages: Pages) -> None:
    await load_texts(pages.store)
    guest = await pages.guest()
    for path in ("/terms", "/returns", "/privacy", "/imprint"):
        assert "This text is an example" in (await guest.open(path)).text()
