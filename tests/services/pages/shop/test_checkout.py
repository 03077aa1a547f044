"""Checkout without JavaScript: tax, shipping, coupons and payment methods."""

from __future__ import annotations

from demo.seed.load import load_prices, load_texts
from tests.services.pages.conftest import Pages
from tests.services.pages.visitor import ADDRESS


async def test_cart_checkout_and_order_show_the_same_figures_for_an_address_abroad(pages: Pages) -> None:
    await load_prices(pages.store)
    customer = await (await pages.customer()).put_into_cart("cup", 2)
    assert customer.text("#sums") == "Subtotal €25.00 Shipping to Germany €4.90 Total €29.90 Includes 19 % tax €4.77"
    await customer.submit("update", {"coupon": "no such code"}, 422)
    assert [one["name"] for one in customer.page.select("[aria-invalid]")] == ["coupon"]
    await customer.submit("update", {"coupon": "welcome10"})
    in_cart = customer.text("#sums")
    assert "Coupon WELCOME10 -€2.50" in in_cart
    assert (await customer.open("/checkout")).text("#sums") == in_cart

    await customer.submit("order", {"name": "Ada", "country": "US", "then": "update"})
    assert customer.page.select("select[name=region] [value=CA]")
    assert customer.fields("order")["name"] == "Ada"
    await customer.submit("order", ADDRESS, 409)  # the customer has not seen the totals for this country yet
    abroad = customer.text("#sums")
    assert "Shipping to United Kingdom" in abroad
    assert "Import taxes" in abroad
    await customer.submit("order")
    await customer.waits_for("Confirmed", "#state")
    assert customer.text("#sums").startswith(abroad)


async def test_staff_read_the_customers_note_at_the_order_and_on_the_packing_slip(pages: Pages) -> None:
    customer = await (await (await pages.customer()).put_into_cart("cup", 1)).open("/checkout")
    await customer.submit("order", {**ADDRESS, "note": "x" * 501}, 422)
    assert [one["name"] for one in customer.page.select("[aria-invalid]")] == ["note"]
    await customer.submit("order", {"note": "<b>Ring</b>\r\ntwice"})
    await customer.waits_for("Confirmed", "#state")
    staff = await pages.staff()
    for path in (f"/staff{customer.url.path}", f"/staff/packing/slips?order={customer.url.name}"):
        assert "<b>Ring</b> twice" in (await staff.open(path)).text()


async def test_after_back_at_the_bank_the_unpaid_order_can_be_paid_in_each_other_way(pages: Pages) -> None:
    customer = await (await pages.customer()).put_into_cart("pot", 5)
    await (await customer.open("/checkout")).submit("order", {**ADDRESS, "way": "sandbox_page"})
    order = customer.url.path.removesuffix("/to-bank")
    for address in ("/cart", "/products/pot"):
        assert (await customer.open(address)).page.select(f"#unpaid [href='{order}']")
    assert (await customer.open("/checkout")).url.path == order
    await customer.waits_for("Continue to payment")
    await customer.submit("pay", {"way": "sandbox_qr"})
    await customer.waits_for("Scan this code")
    assert customer.page.select("img#qr")
    await customer.submit("pay", {"way": "bank_transfer"})
    await customer.waits_for("IBAN DE00 1234 Amount €200.00", "#payment")
    await customer.submit("pay", {"way": "cash_on_delivery"})
    await customer.waits_for("Confirmed", "#state")
    assert "will collect €200.00 on delivery" in customer.text("#waits")
    assert "Paid" not in customer.text("#progress")
    assert "Your cart is empty" in (await customer.open("/cart")).text()
    await (await customer.open(order)).submit("cancel", {"reason": "I forgot the cups"})
    await customer.waits_for("Cancelled", "#state")
    assert (await customer.submit("refill")).fields("update")["pieces:pot"] == "5"


async def test_a_guest_orders_once_and_only_the_link_leads_to_the_order(pages: Pages) -> None:
    guest = await (await (await pages.guest()).put_into_cart("cup", 2)).open("/checkout")
    assert not guest.page.select("[value=cash_on_delivery]")
    billing = {f"billing_{name}": value for name, value in ADDRESS.items()} | {"has_billing": "on"}
    await guest.submit("order", {**ADDRESS, **billing, "email": "zoe@example.com", "billing_postal_code": "1"}, 422)
    assert [one["name"] for one in guest.page.select("[aria-invalid]")] == ["billing_postal_code"]
    fields, url = guest.fields("order", {"billing_postal_code": "EC1A 1BB"}), guest.url
    for click in ("first", "second"):  # the bodies differ, so only the idempotency key prevents a duplicate
        await guest.request("POST", url, data={**fields, "click": click})
    await guest.waits_for("Paid €25.00", "#sums")
    assert (len(await pages.paid.charges()), guest.text(".count")) == (1, "")
    assert "EC1A 1BB United Kingdom Contact zoe@example.com" in guest.text("#ship-to")
    order, link = guest.url.path, str(guest.page.select("#link a")[0]["href"])

    elsewhere = await pages.customer()
    assert (await (await pages.guest()).open(order)).url.path == "/sign-in"
    assert (await elsewhere.open(order)).status == 404
    assert (await elsewhere.open(link)).url.path_qs == order
    assert (await elsewhere.open(f"{order}?token=wrong")).status == 404
    assert (await elsewhere.open(f"{order}/from-bank?token=of-the-provider")).url.path_qs == order
    staff = await (await pages.staff()).open(f"/staff{order}")
    assert staff.text("#customer > p") == "Guest"
    assert "Ring twice" in (await staff.submit("note", {"text": "Ring twice"})).text("#notes")
    await staff.submit("refund", {"reduction:cup": "26", "reason": "a scratch"}, 422)
    assert [one["name"] for one in staff.page.select("[aria-invalid]")] == ["reduction:cup"]
    await (await elsewhere.open(order)).submit("cancel", {"reason": "a mistake"})
    await guest.waits_for("Cancelled", "#state")
    await guest.submit("erase")
    assert "zoe@example.com" not in guest.html
    assert (await guest.submit("refill")).fields("update")["pieces:cup"] == "2"


async def test_the_seed_publishes_examples_as_the_legal_pages(pages: Pages) -> None:
    await load_texts(pages.store)
    guest = await pages.guest()
    for path in ("/terms", "/returns", "/privacy", "/imprint"):
        assert "This text is an example" in (await guest.open(path)).text()
