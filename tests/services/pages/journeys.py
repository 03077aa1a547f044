"""User journeys shared by the Chromium tests and `screenshots.py`."""

from __future__ import annotations

import re
import secrets
from dataclasses import dataclass

from playwright.sync_api import Locator, Page, expect

from bench.rig.patience import block_until
from tests.services.pages.running import RunningShop

_TABS_MAX = 200  # more than the number of controls on any page
_PASSWORD = "seven quiet herons"


@dataclass
class Person:
    """A user with a browser window. With `by_keyboard`, the mouse is never used."""

    page: Page
    by_keyboard: bool = False
    has_script: bool = True

    def press(self, name: str | re.Pattern[str]) -> None:
        """Activate the first link or button with this name, and wait for the navigation."""
        main = self.page.get_by_role("main")
        control = main.get_by_role("button", name=name, exact=True).or_(main.get_by_role("link", name=name, exact=True))
        with self.page.expect_navigation():
            self._activate(control.first, "Enter")

    def expand(self, name: str) -> Locator:
        """Expand a collapsed form and return it."""
        details = self.page.locator("details", has=self.page.locator("summary").get_by_text(name, exact=True))
        self._activate(details.locator("summary"), "Enter")
        return details

    def type(self, values: dict[str, str], within: Locator | None = None) -> None:
        """Fill in fields, each identified by a prefix of its label."""
        for label, text in values.items():
            labelled = (within or self.page.get_by_role("main")).get_by_label(re.compile(rf"^\s*{re.escape(label)}"))
            field = labelled.and_(self.page.locator("input, textarea")).first
            if self.by_keyboard:
                self._tab_to(field)  # focusing selects the existing text
                self.page.keyboard.type(text)
            else:
                field.fill(text)

    def choose_card(self, label: str) -> None:
        card = self.page.get_by_role("radio", name=label)
        if not self.by_keyboard:
            card.check()
            return
        self._tab_to(self.page.locator("[name=way]:checked"))
        for _ in range(self.page.locator("[name=way]").count()):
            if not card.is_checked():
                self.page.keyboard.press("ArrowDown")

    def wait_for_text(self, selector: str, text: str) -> None:
        """Wait for `text` to appear. With JavaScript enabled, a live page must update without a manual refresh."""
        if self.has_script:
            if self.page.locator(".stream-none").count() and not self.page.locator(".stream-lost").count():
                self.press("Refresh")  # a paid confirmation is not live
            expect(self.page.locator(selector)).to_contain_text(text)
            return

        def check_or_refresh() -> bool:
            if text not in " ".join(self.page.locator(selector).all_inner_texts()):
                self.press("Refresh")
                return False
            return True

        block_until(check_or_refresh)

    def _activate(self, control: Locator, key: str) -> None:
        if self.by_keyboard:
            self._tab_to(control)
            self.page.keyboard.press(key)
        else:
            control.click()

    def _tab_to(self, control: Locator) -> None:
        target = control.element_handle()
        for _ in range(_TABS_MAX):
            if target.evaluate("element => element === document.activeElement"):
                return
            self.page.keyboard.press("Tab")
        raise AssertionError(f"{control} is not reachable with the Tab key")


def register(customer: Person) -> None:
    customer.page.goto("/sign-in")
    customer.press("Create an account")
    email = f"ada-{secrets.token_hex(2)}@example.com"
    customer.type({"Your name": "Ada", "Email": email, "Password": _PASSWORD})
    customer.press("Create account")
    expect(customer.page.get_by_role("status")).to_contain_text("Your account is ready")


def sign_in(staff: Person, shop: RunningShop) -> None:
    staff.page.goto("/staff")
    staff.type({"Email": shop.email, "Password": shop.password})
    staff.press("Sign in")
    expect(staff.page.get_by_role("heading", level=1)).to_have_text("Overview")


def search_and_add(customer: Person, query: str, quantity: int) -> None:
    """Search from the home page, and add the first result that is in stock to the cart."""
    customer.page.goto("/")
    customer.type({"Search products": query}, customer.page.get_by_role("banner"))
    with customer.page.expect_navigation():
        customer.page.keyboard.press("Enter")
    _add_first_result(customer, quantity)


def _add_to_cart(customer: Person, query: str, quantity: int) -> None:
    """Add a product as `search_and_add` does, but skip the home page, whose images are slow to render."""
    customer.page.goto(f"/?q={query}")
    _add_first_result(customer, quantity)


def _add_first_result(customer: Person, quantity: int) -> None:
    name = customer.page.locator(".products li", has_not_text="Sold out").locator(".name").first.inner_text()
    customer.press(re.compile(rf"^\s*{re.escape(name)}"))
    customer.type({"Quantity": str(quantity)})
    customer.press("Add to cart")


def _type_address(customer: Person) -> None:
    customer.type({"Full name": "Ada", "Street": "Gartenweg 12", "Postal code": "10115", "City": "Berlin"})


def fill_in_checkout(customer: Person, card: str) -> None:
    customer.press("Go to checkout")
    if not customer.page.locator("[name=address]").count():
        _type_address(customer)
    customer.choose_card(card)


def place_order(customer: Person) -> None:
    customer.press(re.compile("Order and pay"))


def go_to_bank(customer: Person) -> None:
    page = customer.page
    block_until(lambda: page.wait_for_load_state() or "/to-bank" not in page.url)
    if "/orders/" in page.url:  # the checkout timed out waiting for the provider
        customer.wait_for_text("main", "Use another payment method")
        customer.press(re.compile("Confirm with your bank|Continue to payment"))
    expect(page.get_by_role("heading")).to_have_text("Sandbox bank")


def confirm_at_bank(customer: Person) -> None:
    go_to_bank(customer)
    customer.press("Approve")
    customer.wait_for_text("#state", "Confirmed")


def open_order(staff: Person, customer: Person) -> None:
    """Find the customer's current order in the back office, and open it."""
    number = customer.page.get_by_role("heading", level=1).inner_text().split()[-1]
    staff.page.goto("/staff/orders")
    staff.type({"Name, phone, email or number": number})
    staff.press("Search")
    staff.press(number)


def ship(staff: Person) -> None:
    staff.wait_for_text("#waits", "being prepared for shipment")
    staff.type({"Carrier": "Royal Mail", "Tracking number": "RM 4711 0815 GB"}, staff.expand("Ship"))
    staff.press("Mark as shipped")


def return_one_unit(customer: Person) -> None:
    customer.wait_for_text("#goods", "delivered")
    form = customer.expand("Return items")
    customer.type({form.locator(".quantity span").first.inner_text()[:12]: "1", "Reason": "One is enough"}, form)
    customer.press("Request return")


def kill_leader_during_sale(visitor: Person) -> int:
    """Start a flash sale, kill the leader partway through, and return that leader's term."""
    page = visitor.page
    page.goto("/demo")
    expect(page.locator("#health")).to_contain_text("All nodes are up")
    visitor.press("Start a flash sale")
    expect(page.locator("#sale-left")).to_have_text(re.compile(r"^([123]\d\d|\d\d?)$"))
    expect(page.locator("#sale-sold")).not_to_have_text("0")
    term = int(page.locator(".leader .term").inner_text())
    visitor.press(f"Kill {page.locator('.node.leader h3').inner_text()}")
    return term


def start_killed_node(visitor: Person) -> None:
    expect(visitor.page.locator("#health")).to_contain_text("has a majority")
    visitor.press(f"Start {visitor.page.locator('.node.stopped h3').inner_text()}")


def all_pages(shop: RunningShop, customer: Person, staff: Person) -> dict[str, tuple[Person | None, str]]:
    """Place sample orders, and map each page's name to its viewer (None if public) and its path."""
    register(customer)
    sign_in(staff, shop)
    _add_to_cart(customer, "saucepan", 2)
    _add_to_cart(customer, "jumper", 1)
    fill_in_checkout(customer, "Payment succeeds")
    place_order(customer)
    open_order(staff, customer)
    ship(staff)
    staff.press("Mark as delivered")
    return_one_unit(customer)
    returned_order_id = customer.page.url.rpartition("/")[2]
    invoice = str(customer.page.locator("#documents a").first.get_attribute("href"))
    guest = Person(shop.window())
    _add_to_cart(guest, "towel", 1)
    guest.page.goto("/checkout")
    guest.type({"Email": "ada@example.com"})
    _type_address(guest)
    guest.choose_card("QR code")
    place_order(guest)
    guest.wait_for_text("main", "Scan this code")
    guest_order_path = guest.page.url.removeprefix(shop.url)
    _add_to_cart(guest, "towel", 1)
    order_paths = {}
    for name, card in (("paid", "Payment succeeds"), ("unpaid", "declined"), ("bank", "3-D Secure")):
        _add_to_cart(customer, "toaster", 1)
        fill_in_checkout(customer, card)
        place_order(customer)
        customer.page.wait_for_url(lambda url: "/to-bank" not in url)
        order_paths[name] = customer.page.url.removeprefix(shop.url)
    _add_to_cart(customer, "towel", 2)
    _add_to_cart(customer, "jumper", 1)
    item_link = str(customer.page.locator(".item a", has_text="Jumper").get_attribute("href"))
    product = customer.page.request.get(item_link).url.removeprefix(shop.url)
    editor = staff.page.request.get(f"/staff{item_link}").url.removeprefix(shop.url)
    customer.page.goto("/account/addresses")
    address = str(customer.page.get_by_role("link", name="Edit", exact=True).get_attribute("href"))
    account = str(staff.page.locator("#customer a").get_attribute("href"))
    staff.page.goto("/staff/prices")
    tax_rate = str(staff.page.locator("#tax-rates li > a").first.get_attribute("href")).partition("#")[0]
    for person in (customer, staff, guest):
        person.page.goto("about:blank")  # closes their event streams
    public_pages = {
        "shop": "/", "list": "/products", "search": "/?q=nothing", "product": product, "sign-in": "/sign-in",
        "register": "/register", "recovery": "/recovery", "terms": "/terms", "withdraw": "/withdraw",
        "shipping": "/shipping-and-payment", "guarantee": "/legal-guarantee",
        "not-found": "/nothing", "bank": order_paths["bank"],
    }  # fmt: skip
    customer_pages = {
        "cart": "/cart", "checkout": "/checkout", "order": f"/orders/{returned_order_id}",
        "unpaid-order": order_paths["unpaid"],
        "account": "/account", "addresses": "/account/addresses", "address": address, "settings": "/account/settings",
        "data": "/account/data", "invoice": invoice, "credit": "/account/credit",
    }  # fmt: skip
    staff_pages = {
        "staff": "/staff", "staff-orders": "/staff/orders", "staff-order": f"/staff/orders/{returned_order_id}",
        "staff-paid-order": f"/staff{order_paths['paid']}", "staff-products": "/staff/products",
        "staff-product": editor, "staff-new-product": "/staff/new-product",
        "staff-categories": "/staff/categories", "staff-home": "/staff/home",
        "staff-customers": "/staff/customers", "staff-customer": account, "staff-jobs": "/staff/jobs",
        "staff-prices": f"/staff/prices{tax_rate}", "staff-coupons": "/staff/coupons",
        "staff-coupon": "/staff/coupons/FIVE", "staff-setup": "/staff/setup",
        "staff-packing": "/staff/packing", "staff-restore": "/staff/restore", "staff-withdrawals": "/staff/withdrawals",
        "staff-slips": f"/staff/packing/slips?order={returned_order_id}", "staff-export": "/staff/packing/export",
        "staff-pick-list": "/staff/packing/pick-list",
        "demo": "/demo", "mails": "/demo/emails?to=ada@example.com", "staff-invoices": "/staff/invoices",
        "staff-audit": "/staff/audit?action=ship_order",  # filtered, because each view adds to the log
    }  # fmt: skip
    guest_pages = {"guest-checkout": "/checkout", "guest-order": guest_order_path}
    groups = ((None, public_pages), (customer, customer_pages), (guest, guest_pages), (staff, staff_pages))
    return {name: (person, path) for person, group in groups for name, path in group.items()}
