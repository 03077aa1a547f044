"""End-to-end tests of the `make run` shop in a real browser."""

from __future__ import annotations

import csv
import io
import re
from collections.abc import Iterator

import pytest
from axe_playwright_python.sync_playwright import Axe
from PIL import Image
from playwright.sync_api import Page, Response, expect

from bench.rig.patience import block_until
from tests.services.pages import journeys
from tests.services.pages.journeys import Person
from tests.services.pages.running import RunningShop, run_shop
from tests.support.browser import NARROW, NO_CHROMIUM, RUN_AXE, WIDE, find_chromium

pytestmark = pytest.mark.skipif(find_chromium() is None, reason=NO_CHROMIUM)

BERLIN_ADDRESS = {"Full name": "Grete Weiß", "Street": "Gartenweg 12", "Postal code": "10115", "City": "Berlin"}
PAGE_BYTES_MAX = 100_000
PAGE_REQUESTS_MAX = 3
SALE_ATTEMPTS_MAX = 5  # on a very busy machine, a sale may end before the browser kills the leader
HEADER_AND_FOOTER_TEXT = (
    "[...document.querySelectorAll('body > :not(main, script)')].map((node) => node.innerText).join()"
)
LIST_CONTROLS = """() => [...document.querySelectorAll("a[href], button, summary")].filter(
  (node) => node.checkVisibility() && node.innerText !== "Refresh").map((node) => node.innerText)"""
# Collects the usable controls in `window.unreached`, and removes each when it receives visible focus.
MARK_CONTROLS = """(part) => {
  if (part === "main") document.querySelector(part).focus();
  const controls = [...document.querySelectorAll(`${part} :is(a, button, summary, input, select, textarea)`)].filter(
    (node) => node.checkVisibility() && !node.disabled && !node.ariaHidden &&
      !(node.type === "radio" && !node.checked));
  window.unreached = new Set(controls);
  document.addEventListener("focusin", ({ target }) => {
    if (getComputedStyle(target).outlineStyle !== "none") window.unreached.delete(target);
  });
  const count = (type) => document.querySelectorAll(`[type=${type}]`).length;  // each date part is a tab stop
  return controls.length + 3 * count("date") + 6 * count("datetime-local");
}"""
FIND_LAYOUT_PROBLEMS = """() => {
  const all = (selector) => [...document.querySelectorAll(selector)], box = (node) => node.getBoundingClientRect();
  const overlap = (a, b) => a.left < b.right && b.left < a.right && a.top < b.bottom && b.top < a.bottom;
  const parts = all(".logo, .top nav a, .browse > *, img.image, h1");
  return [
    ...parts.filter((a) => box(a).right > innerWidth || parts.some((b) => a !== b && overlap(box(a), box(b)))),
    ...all(".logo, img.image").filter((image) => getComputedStyle(image).objectFit !== "contain"),
  ].map((node) => node.outerHTML);
}"""


@pytest.fixture(scope="module")
def shared_shop(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningShop]:
    with run_shop(tmp_path_factory.mktemp("make-run")) as shop:
        yield shop


@pytest.fixture
def shop(shared_shop: RunningShop) -> Iterator[RunningShop]:
    yield shared_shop
    for context in shared_shop.browser.contexts:
        context.close()


_BROWSER_MODES = [pytest.param(True, True, id="keyboard"), pytest.param(False, False, id="no-script")]


@pytest.mark.slow
@pytest.mark.parametrize(("has_script", "by_keyboard"), _BROWSER_MODES)
def test_customer_can_register_order_and_return_an_item(shop: RunningShop, has_script: bool, by_keyboard: bool) -> None:
    customer, staff = (Person(shop.window(java_script_enabled=has_script), by_keyboard, has_script) for _ in range(2))
    journeys.register(customer)
    journeys.search_and_add(customer, "demo-cup", 2)
    journeys.fill_in_checkout(customer, "3-D Secure")
    journeys.place_order(customer)
    journeys.confirm_at_bank(customer)

    journeys.sign_in(staff, shop)
    journeys.open_order(staff, customer)
    journeys.ship(staff)
    customer.wait_for_text("#waits", "on its way with Royal Mail")
    staff.press("Mark as delivered")
    staff.type({"Internal note": "Half a sentence"})
    journeys.return_one_unit(customer)
    staff.wait_for_text("#waits", "is awaiting approval")
    if has_script:  # the live update must not disturb the field
        expect(staff.page.get_by_label("Internal note")).to_have_value("Half a sentence")
        expect(staff.page.get_by_label("Internal note")).to_be_focused()
    staff.type({"Message": "Please send it"}, staff.expand("Approve"))
    staff.press("Approve return")
    staff.type({"Message": "It is as new"}, staff.expand("Receive return"))
    staff.press("Receive and refund")
    staff.type({"Or a goodwill refund": "2.50", "Reason": "For the postage"}, staff.expand("Refund"))
    staff.press("Issue refund")
    customer.wait_for_text("#sums", "€15.00")
    customer.wait_for_text("#waits", "No action needed")

    staff.press("A cup")
    before = int(staff.page.locator("#on-hand").inner_text())
    staff.type({"Quantity to add": "5", "Reason": "A delivery"})
    staff.press("Save")
    expect(staff.page.locator("#on-hand")).to_have_text(str(before + 5))


def test_guest_checks_out_with_coupon_and_receives_email_and_invoice(shop: RunningShop) -> None:
    guest = Person(shop.window(java_script_enabled=False), has_script=False)
    page = guest.page
    journeys.search_and_add(guest, "demo-cup", 2)
    guest.type({"Coupon": "welcome10"})
    page.get_by_label("Deliver to").select_option("FR")
    guest.press("Apply")
    totals = page.locator("#sums").inner_text()
    assert re.fullmatch(
        r"Subtotal €25.00 Coupon WELCOME10 -€2.50 Shipping to France €[0-9.]+ Total €\S+ Includes 20 % tax €\S+",
        " ".join(totals.split()),
    )
    guest.press("Go to checkout")
    assert page.locator("#sums").inner_text() == totals
    address = {"Full name": "Zoé", "Street": "1 rue Cler", "Postal code": "75007", "City": "Paris"}
    guest.type({"Email": "zoe@example.com", **address})
    guest.choose_card("Test payment page")
    journeys.place_order(guest)
    journeys.go_to_bank(guest)
    page.go_back()
    guest.wait_for_text("#waits", "The order is awaiting payment")
    guest.press("Continue to payment")
    journeys.confirm_at_bank(guest)
    assert page.locator("#sums").inner_text().startswith(totals)
    heading = page.get_by_role("heading", level=1).inner_text()
    total = page.locator("#sums .total dd").inner_text()

    other_device = Person(shop.window(java_script_enabled=False), has_script=False)  # without the guest's cookies
    message = other_device.page.locator("article", has_text=f"Payment confirmed for {heading}")
    block_until(lambda: other_device.page.goto("/demo/emails?to=zoe@example.com") and message.count())
    assert total in message.inner_text()
    message.locator("a[href*='token=']").first.click()
    other_device.wait_for_text("main", "Invoice 0")
    other_device.press(re.compile("Invoice 0"))
    assert total in other_device.page.locator("#document tfoot").inner_text()
    assert "1 rue Cler" in other_device.page.locator("#buyer").inner_text()


@pytest.mark.slow
@pytest.mark.parametrize("has_script", [True, False], ids=["script", "no-script"])
def test_german_guest_withdraws_from_partly_shipped_order(shop: RunningShop, has_script: bool) -> None:
    """Locate controls by name or id, except where the law prescribes the label."""
    page = shop.window(java_script_enabled=has_script, viewport=NARROW, locale="de-DE")
    guest = Person(page, has_script=has_script)
    staff = Person(shop.window())
    email = f"grete-{has_script}@example.com".lower()

    def submit(form: str) -> None:
        with page.expect_navigation():
            page.locator(f"{form} button.primary").click()

    def wait_for_text(selector: str, text: str) -> None:
        block_until(lambda: page.goto(order_url) and text in " ".join(page.locator(selector).inner_text().split()))

    page.goto("/")
    page.locator("[name=q]").first.fill("cupp")
    with page.expect_navigation():
        page.keyboard.press("Enter")
    with page.expect_navigation():
        page.locator(".products").get_by_text("A cup", exact=True).click()
    page.locator("#add [name=quantity]").fill("3")
    submit("#add")
    page.goto("/checkout")
    address = {"email": email, "name": "Grete Weiß", "line1": "Gartenweg 12", "postal_code": "10115", "city": "Berlin"}
    for name, value in address.items():
        page.locator(f"main [name={name}]").fill(value)
    total = "50,40 €"
    page.get_by_role("radio", name="Express").check()
    if not has_script:
        with page.expect_navigation():
            page.locator("#shipping-methods button").click()
    expect(page.locator("#sums .total")).to_contain_text(total)
    submit("#order")
    order_url = page.url.partition("?")[0]
    wait_for_text("#sums", f"Bezahlt {total}")

    journeys.sign_in(staff, shop)
    journeys.open_order(staff, guest)
    staff.expand("Ship").locator("[type=number]").fill("1")
    staff.press("Mark as shipped")
    staff.press("Mark as delivered")

    number = page.get_by_role("heading", level=1).inner_text().split()[-1]
    page.context.clear_cookies()  # the guest has lost the link
    page.goto("/")
    page.get_by_role("contentinfo").get_by_role("link", name="Vertrag widerrufen", exact=True).click()
    for name, value in {"name": "Grete Weiß", "order": number, "email": email}.items():
        page.locator(f"main [name={name}]").fill(value)
    submit("#withdrawal")
    guest.press("Widerruf bestätigen")
    expect(page.locator("#declaration")).to_contain_text("Eingegangen am")
    assert page.evaluate("document.documentElement.scrollWidth") <= NARROW["width"]
    message = page.locator("article", has_text="Eingangsbestätigung Ihres Widerrufs")
    block_until(lambda: page.goto(f"/demo/emails?to={email}") and message.count())
    assert re.search(r"Gesamte Bestellung.*Eingegangen am: .*\d\d:\d\d", message.inner_text(), re.DOTALL)
    message.locator("a[href*='token=']").first.click()
    guest.press("Widerruf bestätigen")
    wait_for_text("#sums", "Erstattet 25,00 €")

    staff.wait_for_text("#parts", "Receive return")
    staff.expand("Receive return")
    staff.press("Receive and refund")
    wait_for_text("#sums", "Erstattet 42,40 €")  # excludes the express surcharge
    audit = shop.audit()
    assert audit.returncode == 0, audit.stdout + audit.stderr


@pytest.mark.slow
def test_staff_ship_20_orders_with_one_file(shop: RunningShop) -> None:
    guest = Person(shop.window(java_script_enabled=False), has_script=False)
    staff = Person(shop.window())
    journeys.sign_in(staff, shop)
    page = staff.page
    page.goto("/staff/variant?sku=demo-cup")
    staff.type({"Quantity to add": "20", "Reason": "A delivery"})
    staff.press("Save")
    for index in range(20):
        guest.page.context.clear_cookies()
        guest.page.goto("/products/demo-cup")
        guest.press("Add to cart")
        guest.page.goto("/checkout")
        guest.type({"Email": f"bulk-{index}@example.com", **BERLIN_ADDRESS})
        guest.choose_card("Payment succeeds")
        journeys.place_order(guest)
    guest.wait_for_text("#state", "Confirmed")

    page.goto("/staff/packing/export")
    with page.expect_download() as download:
        page.get_by_role("button", name="Export addresses as CSV").click()
    exported = csv.DictReader(download.value.path().read_text("utf-8-sig").splitlines())
    rows = [f"{row['order']};0034{index:016}" for index, row in enumerate(exported) if row["email"].startswith("bulk-")]
    guest.expand("Cancel order")
    guest.press("Yes, cancel order")
    guest.wait_for_text("#waits", "whether the parcel can still be stopped")
    content = "\r\n".join(["Sendungsreferenz;Sendungsnummer", *rows, "Rücksendung;1"]).encode("cp1252")
    for shipped in (19, 0):
        page.goto("/staff/packing")
        page.get_by_label("File from").set_input_files({"name": "dhl.csv", "mimeType": "text/csv", "buffer": content})
        staff.type({"Carrier": "DHL"}, page.locator("#import"))
        page.locator("#import button").click()
        page.locator("[value=cp1252]").check()
        page.locator("#answers button").click()
        expect(page.locator("#shipped")).to_contain_text(f": {shipped} of 21")
    page.get_by_label("The parcel has left").check()
    staff.press("Mark selected orders as shipped")
    guest.wait_for_text("#shipment-1", "DHL")
    page.goto(guest.page.url.replace("/orders", "/staff/orders"))
    staff.press("Confirm withdrawal")
    staff.wait_for_text("#return-1", "Approved")


@pytest.mark.slow
def test_pickup_asks_only_for_billing_address_and_preserves_input(shop: RunningShop) -> None:
    guest = Person(shop.window())
    journeys.search_and_add(guest, "demo-cup", 1)
    guest.press("Go to checkout")
    guest.type({"Email": "pickup@example.com", **BERLIN_ADDRESS})
    guest.choose_card("Test payment page")
    for method, title in (("pickup", "Billing"), ("Express", "Delivery"), ("pickup", "Billing")):
        guest.page.get_by_role("radio", name=method).check()
        expect(guest.page.locator("#address-card h2")).to_have_text(f"{title} address")
    expect(guest.page.locator("[name=line1]")).to_have_value(BERLIN_ADDRESS["Street"])
    expect(guest.page.get_by_role("radio", name="Test payment page")).to_be_checked()


@pytest.mark.slow
def test_back_from_bank_reaches_order_when_checkout_was_a_post_response(shop: RunningShop) -> None:
    guest = Person(shop.window())
    guest.page.goto("/products/demo-cup")
    guest.press("Add to cart")
    journeys.fill_in_checkout(guest, "Test payment page")
    guest.type({"Email": "max@example.com", "Coupon": "welcome10"})
    guest.press("Apply")
    journeys.place_order(guest)
    journeys.go_to_bank(guest)
    guest.page.go_back()
    guest.wait_for_text("#waits", "The order is awaiting payment")


def test_changing_quantity_or_country_updates_the_page_automatically(shop: RunningShop) -> None:
    staff = Person(shop.window())
    guest = Person(shop.window(viewport=NARROW))
    journeys.sign_in(staff, shop)
    staff.page.goto("/products/demo-cup")
    staff.press("Edit")
    staff.type({"Quantity to add": "3", "Reason": "Other tests have bought the cups"})
    staff.press("Save")
    staff.wait_for_text("#notice", "saved")
    page = guest.page
    page.goto("/products/demo-cup")
    page.get_by_role("button", name="Enlarge image").click()
    expect(page.get_by_role("dialog")).to_be_visible()
    page.keyboard.press("Escape")
    guest.press("Add to cart")
    expect(page.get_by_role("button", name=re.compile("Update|Use this country"))).to_have_count(0)
    page.get_by_label("Increase quantity").click()
    guest.wait_for_text("#sums", "€25.00")
    page.get_by_role("spinbutton").press("ArrowUp")
    guest.wait_for_text("#sums", "€37.50")
    guest.wait_for_text("header .count", "3")
    expect(page.get_by_role("spinbutton")).to_be_focused()
    guest.press("Go to checkout")
    guest.type({"Email": "zoe@example.com", "Full name": "Zoé", "Street": "1 rue Cler", "City": "Paris"})
    key = page.locator("#order [name=key]").input_value()
    page.locator("#order-country").select_option("FR")
    guest.wait_for_text("#sums", "Shipping to France")
    expect(page.locator("#order [name=key]")).to_have_value(key)
    guest.type({"Postal code": "7"})
    journeys.place_order(guest)
    expect(page.get_by_role("alert")).to_be_focused()
    page.get_by_role("alert").get_by_role("link").click()
    expect(page.locator("#order-postal_code")).to_be_focused()
    page.locator("#order-country").select_option("AT")  # the current page is now a POST response
    guest.wait_for_text("#sums", "Shipping to Austria")
    expect(page.locator("#order-name")).to_have_value("Zoé")
    # Simulate a session renewal, which redirects to the same URL, followed by an overloaded shop.
    page.evaluate("() => { window.fetch = async () => ({ redirected: true, url: location.href, text: () => '' }) }")
    with page.expect_navigation():
        page.locator("#order-country").select_option("FR")
    expect(page.locator("#order-name")).to_have_value("Zoé")


@pytest.mark.slow
def test_live_update_preserves_form_input(shop: RunningShop) -> None:
    staff = Person(shop.window())
    journeys.sign_in(staff, shop)
    staff.page.goto("/staff/orders")
    staff.page.locator("main a[href^='/staff/orders/']").first.click()
    trigger_update = "document.dispatchEvent(new Event('visibilitychange'))"
    staff.type({"Internal note": "In a form that goes"})
    staff.page.get_by_label("Internal note").evaluate("field => field.form.setAttribute('id', 'not-in-the-next-page')")
    staff.page.evaluate(trigger_update)
    expect(staff.page.locator("main > .field [readonly]")).to_have_value("In a form that goes")

    staff.page.reload()
    staff.type({"Internal note": "Half a sentence"})
    staff.page.context.clear_cookies()  # the session has ended
    staff.page.evaluate(trigger_update)
    expect(staff.page.locator(".stream-lost")).to_be_visible()
    expect(staff.page.get_by_label("Internal note")).to_have_value("Half a sentence")


@pytest.mark.slow
def test_flash_sale_sells_out_exactly_when_the_leader_is_killed(shop: RunningShop) -> None:
    page = shop.window()
    for _ in range(SALE_ATTEMPTS_MAX):
        term = journeys.kill_leader_during_sale(Person(page))
        is_sold_out = page.locator("#sale-left").inner_text() == "0"
        journeys.start_killed_node(Person(page))
        assert page.get_by_role("alert").count() == 0
        expect(page.locator("#sale-state")).to_contain_text(re.compile("over|failed"))
        assert page.locator("#sale-state").inner_text() == "The sale is over: 500 sold, 0 left, 0 oversold."
        expect(page.locator("#health")).to_contain_text("All nodes are up")
        if not is_sold_out and int(page.locator(".leader .term").inner_text()) > term:
            return
    pytest.fail("every sale ended without a change of leader")


@pytest.mark.slow
def test_every_page_is_small_accessible_and_usable_without_javascript(shop: RunningShop) -> None:
    pages = journeys.all_pages(shop, Person(shop.window()), Person(shop.window()))
    window = shop.window()
    no_script = shop.window(java_script_enabled=False)
    responses: list[Response] = []
    problems: list[str] = []
    checked_layouts: set[str] = set()
    window.on("response", lambda response: responses.append(response) if "/pictures/" not in response.url else None)
    window.on("pageerror", lambda error: problems.append(str(error)))
    window.on(
        "console",
        lambda message: (
            problems.append(message.text) if message.type == "error" and "404" not in message.text else None
        ),
    )
    network = window.context.new_cdp_session(window)
    network.send("Network.enable")
    network.send("Network.setCacheDisabled", {"cacheDisabled": True})  # measure each page as a first visit
    for name, (person, address) in pages.items():
        for page in (window, no_script):
            page.context.clear_cookies()
            page.context.add_cookies(person.page.context.cookies() if person else [])  # type: ignore[arg-type]
        responses.clear()
        window.goto(address)
        first_event_bytes = 0
        if window.locator("script[type=module]").count():  # other pages look the same without JavaScript
            expect(window.get_by_text("Live", exact=True)).to_be_visible()
            # The stream starts by resending the page, without its scripts.
            first_event_bytes = len(re.sub(rb"(?s)<script.*?</script>", b"", responses[0].body()))
            no_script.goto(address)
            if no_script.evaluate(LIST_CONTROLS) != window.evaluate(LIST_CONTROLS):
                problems.append(f"{name} has different controls without JavaScript")
        weight = first_event_bytes + sum(len(response.body()) for response in responses[:2])
        if len(responses) > PAGE_REQUESTS_MAX or weight >= PAGE_BYTES_MAX:
            problems.append(f"{name} loads {weight} bytes from {[response.url for response in responses]}")
        problems += [f"{name}: {problem}" for problem in accessibility_problems(window, checked_layouts)]
    assert problems == []


@pytest.mark.slow
def test_wide_logo_overlaps_nothing_and_no_photo_is_cropped(shop: RunningShop) -> None:
    logo = io.BytesIO()
    portrait = io.BytesIO()
    Image.new("RGB", (480, 60)).save(logo, "PNG")
    Image.new("RGB", (200, 400)).save(portrait, "PNG")
    page = shop.window(java_script_enabled=False)
    page.route("**/pictures/**", lambda route: route.fulfill(body=portrait.getvalue()))
    journeys.sign_in(owner := Person(page), shop)
    journeys.search_and_add(owner, "demo-cup", 1)
    page.goto("/staff/setup")
    page.set_input_files("[name=logo]", {"name": "logo.png", "mimeType": "image/png", "buffer": logo.getvalue()})
    with page.expect_navigation():
        page.locator("form:has([name=logo]) button").click()
    try:
        for address in ("/", "/products/demo-cup", "/cart"):
            page.goto(address)
            expect(page.locator(".logo")).to_be_visible()
            for width in (360, 390, 1280):
                page.set_viewport_size({"width": width, "height": 740})
                assert page.evaluate(FIND_LAYOUT_PROBLEMS) == [], (address, width)
        block_until(lambda: page.reload() is not None and page.locator("#category-menu").count() == 1)
        page.get_by_role("button", name="Categories").click()
        page.locator("#category-menu a").first.click()
        expect(page).to_have_url(re.compile("category="))
    finally:
        page.goto("/staff/setup")
        owner.press("Remove logo")


def accessibility_problems(page: Page, checked_layouts: set[str]) -> Iterator[str]:
    """Expand all forms, then report unreachable controls, horizontal overflow and axe violations.

    `checked_layouts` holds the text of the headers and footers that have already been tabbed through.
    """
    layout = page.evaluate(HEADER_AND_FOOTER_TEXT)
    scope = (
        "main" if layout in checked_layouts and page.evaluate("!!document.querySelector('main[tabindex]')") else "body"
    )
    checked_layouts.add(layout)
    page.evaluate("document.querySelectorAll('details').forEach((node) => node.open = true)")
    for _ in range(page.evaluate(MARK_CONTROLS, scope)):
        page.keyboard.press("Tab")
    for control in page.evaluate("[...window.unreached].map((node) => node.outerHTML)"):
        yield f"{control} is not reachable with the Tab key"
    # Dark mode and the narrow layout only affect these rules.
    visual_rules = {"runOnly": ["color-contrast", "link-in-text-block", "scrollable-region-focusable", "target-size"]}
    page.evaluate(Axe().axe_script)
    for scheme, size, rules in (("dark", NARROW, visual_rules), ("light", WIDE, {})):
        page.emulate_media(color_scheme=scheme)  # type: ignore[arg-type]
        page.set_viewport_size(size)
        if page.evaluate("document.documentElement.scrollWidth > innerWidth"):
            yield f"the page is wider than {size['width']} pixels"
        yield from (f"{scheme}: {violation}" for violation in page.evaluate(RUN_AXE, rules))
