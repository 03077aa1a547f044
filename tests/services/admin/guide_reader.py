"""An owner who follows the shop's guide in a browser."""

from __future__ import annotations

import re

import pyotp
from playwright.sync_api import Browser, Locator, Page

from bench.rig.environment import ROOT
from bench.rig.patience import PATIENCE_S
from tests.services.admin.make_shop import OWNER
from tests.services.pages.journeys import Person
from tests.support.browser import WIDE

GUIDE = (ROOT / "docs/shop/start.md").read_text(encoding="utf-8")
GUIDE_LABELS = {" ".join(label.split()) for label in re.findall(r"\*\*(.+?)\*\*", GUIDE, re.DOTALL)}


class GuideReader(Person):
    """A user who follows the guide. Buttons and links pressed by exact name must appear in it.

    `snapshots` maps each kind of page visited to its latest HTML.
    """

    def __init__(self, page: Page, snapshots: dict[str, str]) -> None:
        super().__init__(page, has_script=False)
        self.snapshots = snapshots

    def press(self, name: str | re.Pattern[str]) -> None:
        assert not isinstance(name, str) or name in GUIDE_LABELS
        self.take_snapshot()
        super().press(name)

    def expand(self, name: str) -> Locator:
        assert name in GUIDE_LABELS
        return super().expand(name)

    def save(self, section: str, values: dict[str, str], button: str = "Save") -> None:
        assert button in GUIDE_LABELS
        form = self.expand(section)
        self.type(values, form)
        with self.page.expect_navigation():
            self._activate(form.locator("button", has_text=button), "Enter")

    def _activate(self, control: Locator, key: str) -> None:
        control.press(key)  # faster than a click, which waits for two frames

    def take_snapshot(self) -> None:
        """Save the current page for the accessibility check, replacing any earlier page of the same kind."""
        self.snapshots[re.sub(r"\d+|[#?].*|(?<=/setup/).*", "", self.page.url)] = self.page.content()


def open_page(browser: Browser, url: str, **options: bool) -> Page:
    context = browser.new_context(base_url=url, viewport=WIDE, locale="en-GB", reduced_motion="reduce", **options)
    context.set_default_timeout(PATIENCE_S * 1000)
    return context.new_page()


def sign_in(owner: GuideReader, password: str) -> None:
    owner.page.goto("/staff")
    owner.type({"Email": OWNER, "Password": password})
    owner.press("Sign in")
    owner.type({"Password": password})
    owner.press("Start setup")
    owner.type({"Authentication code": pyotp.TOTP(owner.page.locator("#secret").inner_text().replace(" ", "")).now()})
    owner.press("Turn on")
    assert owner.page.locator("#next-steps .button").all_inner_texts() == [
        "Name and logo", "Products", "Shipping costs", "Tax rates", "Seller details", "Email", "Legal pages",
    ]  # fmt: skip


def ship(owner: GuideReader) -> None:
    owner.press("Orders")
    owner.take_snapshot()
    owner.page.locator("main a[href^='/staff/orders/']").first.click()
    owner.save("Mark as paid", {"Bank statement or receipt number": "1"}, "Mark as paid")
    owner.wait_for_text("#waits", "prepared for shipment")
    owner.save("Ship", {"Carrier": "DHL", "Tracking number": "4711"}, "Mark as shipped")
    owner.take_snapshot()
