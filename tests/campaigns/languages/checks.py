"""A German and a Chinese customer each buy on a phone, from a `make shop` with the overlay in docs/shop/start.md.

Every word they see must come from their message catalogue, Unicode's locale data or user input. To keep the
screenshots, pass `-o tmp_path_retention_policy=all` to pytest.
"""

from __future__ import annotations

import re
import subprocess
from contextlib import ExitStack
from datetime import datetime
from email.message import EmailMessage
from pathlib import Path
from typing import NamedTuple
from zoneinfo import ZoneInfo

import pytest
from aiosmtpd.controller import Controller
from babel import Locale, dates
from bs4 import BeautifulSoup
from playwright.sync_api import Page, expect, sync_playwright

from bench.rig.cluster import free_base_port, free_ports
from bench.rig.environment import ROOT
from bench.rig.patience import PATIENCE_S, block_until
from services.shared.translations import CATALOGUES
from tests.services.admin.guide_reader import GuideReader, open_page, ship, sign_in
from tests.services.admin.make_shop import own_shop
from tests.services.pages.catalogue import read_translations
from tests.services.pages.journeys import Person
from tests.services.pages.presentation.overlays import HOME_TEMPLATE, docs_example, po_entry, write_files
from tests.support.browser import CHROMIUM_ARGS, NARROW, find_chromium
from tests.support.fakes.mail_server import EmailServer

BUYER_EMAIL = "buyer@example.com"
# Abbreviations, and the links to the other languages.
ALWAYS_ALLOWED = "PDF XML DHL English Deutsch"


class Sale(NamedTuple):
    language: str
    country: str
    currency: str
    zone: str
    zone_names: str
    owner_text: str  # used for everything the owner types: names, bank details and legal texts
    welcome: str
    order_button: str
    address: dict[str, str]
    same_as_english: str = ""


SALES = (
    Sale(
        "de", "DE", "EUR", "Europe/Berlin", "Mitteleuropäische (Normalzeit|Sommerzeit)", "Leinen", "Handgewebt",
        "^Zahlungspflichtig bestellen$",
        {"name": "Kundin", "line1": "Gartenweg 12", "postal_code": "10115", "city": "Berlin"},
        "am an in so name link text e live optional shop max status person pseudonym",
    ),
    Sale(
        "zh", "CN", "CNY", "Asia/Shanghai", "中国标准时间", "亚麻", "手工织造", "43.90",
        {"name": "顾客", "line1": "花园路12号", "region": "北京市", "city": "北京市", "district": "海淀区",
         "phone": "13800138000"},
    ),
)  # fmt: skip


def extract_words(*texts: str) -> set[str]:
    """Return the Latin-script words, ignoring placeholders, URLs, email addresses and ids."""
    plain = re.sub(r"%\(\w+\)s|http\S+|\S+@\S+|[A-Za-z-]*\d[\dA-Za-z-]*|\.txt", " ", " ".join(texts))
    return set(re.findall(r"[a-zäöüß]+", plain.lower()))


class Customer(Person):
    """Presses buttons by their English names, and collects untranslated words."""

    def __init__(self, page: Page, sale: Sale, screenshots: Path) -> None:
        super().__init__(page)
        self.translations = read_translations(CATALOGUES / f"{sale.language}.po")
        user_input = (sale.owner_text, sale.welcome, *sale.address.values())
        self._allowed_words = extract_words(*self.translations.values()) - extract_words(*self.translations)
        self._allowed_words |= extract_words(
            ALWAYS_ALLOWED, sale.same_as_english, sale.currency, sale.zone_names, *user_input
        )
        self._allowed_words |= extract_words(*Locale(sale.language).territories.values())
        self._screenshot_dir = screenshots
        self._screenshot_count = 0
        self.untranslated: dict[str, str] = {}  # where each word was seen

    def press(self, name: str | re.Pattern[str]) -> None:
        super().press(self.translations[name] if isinstance(name, str) else name)
        self.check_page()

    def open(self, url: str) -> None:
        self.page.goto(url)
        self.check_page()

    def check_page(self) -> None:
        self.scan(self.page.content(), self.page.url)
        self._screenshot_count += 1
        self.page.screenshot(path=self._screenshot_dir / f"{self._screenshot_count:02}.png", full_page=True)
        assert self.page.evaluate("document.documentElement.scrollWidth") <= NARROW["width"], self.page.url

    def scan(self, html: str, source: str) -> None:
        """Record untranslated words, including those in collapsed sections and screen reader labels."""
        soup = BeautifulSoup(html, "html.parser")
        attributes = ("alt", "title", "aria-label", "placeholder")
        labels = [str(tag.get(name, "")) for tag in soup.find_all() for name in attributes]
        self.untranslated |= dict.fromkeys(extract_words(soup.get_text(" "), *labels) - self._allowed_words, source)


def fill(page: Page, values: dict[str, str]) -> None:
    """Fill in whichever of these fields are visible."""
    for name, value in values.items():
        for field in page.locator(f"select[name={name}]:visible").all():
            field.select_option(value)
        for field in page.locator(f"input[name={name}]:visible").all():
            field.fill(value)


def set_up(owner: GuideReader, sale: Sale, products: Path) -> None:
    page = owner.page
    owner.press("Setup")
    owner.type({"Shop name": sale.owner_text})
    owner.press("Save")
    owner.press("Import a file")
    products.write_text(f"Handle,Title,Variant SKU,Variant Price\n1,{sale.owner_text},1,39.00\n", encoding="utf-8")
    page.get_by_label("CSV file").set_input_files(products)
    page.get_by_label("Price currency").select_option(sale.currency)
    owner.press("Import")
    owner.press("Tax and shipping")
    page.get_by_label("Shop country").select_option(sale.country)
    owner.press("Save")
    owner.save("Add shipping rate", {"Price": "4.90", "Currency": sale.currency})
    owner.save("Add tax rate", {"Rate in percent": "19"})
    owner.press("Invoices")
    owner.expand("Seller details")
    fill(page, {**sale.address, "name": sale.owner_text, "tax_number": "123"})
    owner.press("Save")
    for name in ("terms", "returns", "imprint"):
        page.goto(f"/staff/setup/{name}/{sale.language}")
        owner.type({"Text": sale.owner_text})
        owner.press("Publish")


def place_order(customer: Customer, sale: Sale) -> None:
    page = customer.page
    for path in ("/terms", "/privacy", "/nothing", "/sign-in", "/?q=0", "/"):
        customer.open(path)
    expect(page.get_by_role("heading", name=sale.welcome)).to_be_visible()
    customer.press(re.compile(sale.owner_text))
    expect(page.locator("button.primary")).to_have_css("background-color", "rgb(138, 43, 82)")
    customer.press("Add to cart")
    customer.press("Go to checkout")
    fill(page, {**sale.address, "email": "1"})
    customer.press(re.compile(sale.order_button))
    customer.wait_for_text("main", customer.translations["Enter a valid email address."])
    fill(page, {"email": BUYER_EMAIL})
    customer.press(re.compile(sale.order_button))


def email_body(email: EmailMessage, subtype: str = "plain") -> str:
    body = email.get_body((subtype,))
    assert body is not None
    return str(body.get_content())


def git_status() -> bytes:
    return subprocess.check_output(["git", "-C", ROOT, "status", "--porcelain"])


@pytest.mark.parametrize("sale", SALES, ids=lambda sale: sale.language)
def test_customer_sees_no_untranslated_words(sale: Sale, tmp_path: Path) -> None:
    def emails(count: int) -> list[EmailMessage]:
        block_until(lambda: sum(to == [BUYER_EMAIL] for to, _ in mailbox.mails) >= count)
        return [email for to, email in mailbox.mails if to == [BUYER_EMAIL]]

    def today() -> str:
        return dates.format_date(datetime.now(ZoneInfo(sale.zone)), locale=sale.language)

    port, mailbox, (email_port,) = free_base_port(), EmailServer(), free_ports(1)
    url = f"http://127.0.0.1:{port}"
    status = git_status()
    first_day = today()
    files = {
        "settings.env": f"SHOP_URL={url} SHOP_TIME_ZONE={sale.zone} BANK_TRANSFER_INSTRUCTIONS={sale.owner_text}"
        f" MAIL_URL='smtp://127.0.0.1:{email_port}?from={sale.owner_text} <shop@example.com>'"
        " PAYMENT_PROVIDERS='bank_transfer cash_on_delivery store_credit'",
        "overlay/style.css": docs_example("start.md", "css"),
        f"overlay/{HOME_TEMPLATE}": docs_example("start.md", "jinja"),
        f"overlay/locale/{sale.language}.po": po_entry("Woven by hand", sale.welcome),
    }
    write_files(tmp_path / "my-shop", files)
    expect.set_options(timeout=PATIENCE_S * 1000)
    with ExitStack() as stack:
        (server := Controller(mailbox, "127.0.0.1", email_port, ready_timeout=PATIENCE_S)).start()
        stack.callback(server.stop)
        output = stack.enter_context(own_shop(tmp_path, port, free_base_port()))
        playwright = stack.enter_context(sync_playwright())
        browser = stack.enter_context(playwright.chromium.launch(executable_path=find_chromium(), args=CHROMIUM_ARGS))
        owner = GuideReader(open_page(browser, url, java_script_enabled=False), {})
        sign_in(owner, re.findall(r"with the password (\S+)", output)[0])
        set_up(owner, sale, tmp_path / "products.csv")

        phone = browser.new_page(base_url=url, viewport=NARROW, locale=f"{sale.language}-{sale.country}")
        phone.set_default_timeout(PATIENCE_S * 1000)
        place_order(customer := Customer(phone, sale, tmp_path), sale)
        confirmation = email_body(emails(1)[0])
        deadline = re.search(rf"\d\d:\d\d \({sale.zone_names}\)", confirmation)
        assert deadline is not None, confirmation
        customer.wait_for_text("#waits", deadline[0])
        customer.open(re.findall(r"http\S+", confirmation)[0])
        ship(owner)
        customer.wait_for_text("#waits", "DHL")
        customer.check_page()
        customer.press(re.compile("000001"))
        expect(phone.locator("#document")).to_contain_text(re.compile(f"{first_day}|{today()}"))

        customer.open("/register")
        fill(phone, {"name": sale.address["name"], "email": BUYER_EMAIL, "password": "seven quiet herons"})
        customer.press("Create account")
        customer.open("/products/1")
        customer.press("Add to cart")
        customer.press("Go to checkout")
        customer.wait_for_text("main", customer.translations["Cash on delivery"])
        for path in ("/account", "/account/addresses", "/account/data", "/recovery"):
            customer.open(path)
        fill(phone, {"email": BUYER_EMAIL})
        customer.press("Send link")
        for email in emails(4):
            filenames = " ".join(str(attachment.get_filename()) for attachment in email.iter_attachments())
            customer.scan(
                f"{email['Subject']} {filenames} {email_body(email)} {email_body(email, 'html')}", email["Subject"]
            )
        assert len(list(emails(1)[0].iter_attachments())) == 3
    assert customer.untranslated == {}
    assert git_status() == status
