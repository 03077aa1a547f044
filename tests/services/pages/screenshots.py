"""Retake the screenshots for the README and the docs.

With `--all`, also capture every page in light and dark mode at two widths. Review these after changing a page.
"""

from __future__ import annotations

import argparse
import io
import re
import sys
import tempfile
from pathlib import Path

from PIL import Image
from playwright.sync_api import Page, expect

from bench.rig.environment import ROOT
from tests.services.pages import journeys
from tests.services.pages.journeys import Person
from tests.services.pages.running import RunningShop, run_shop
from tests.support.browser import NARROW, NO_CHROMIUM, WIDE, find_chromium

PICTURES = ROOT / "docs" / "pictures"
_README_PAGES = ("shop", "order", "staff-order")  # the demo page is captured separately, during a sale


def take_screenshot(page: Page, path: Path, *, full_page: bool = False, height: int | None = None) -> None:
    page.evaluate("Promise.all([...document.images].map((image) => (image.loading = 'eager') && image.decode()))")
    path.parent.mkdir(parents=True, exist_ok=True)
    image = Image.open(io.BytesIO(page.screenshot(full_page=full_page)))
    image.crop((0, 0, image.width, height or image.height)).save(path, quality=90)
    print(path, flush=True)


def take_all(shop: RunningShop, directory: Path | None, locale: str) -> None:
    pages = journeys.all_pages(shop, Person(shop.window()), Person(shop.window()))

    def window(name: str, **options: object) -> Page:
        person, address = pages[name]
        page = shop.window(storage_state=person.page.context.storage_state() if person else None, **options)
        page.goto(address)
        if page.locator("script[type=module]").count():
            expect(page.locator(".stream-open")).to_be_visible()
        return page

    for name in _README_PAGES:
        with window(name).context as context:
            take_screenshot(context.pages[0], PICTURES / f"{name}.webp")
    with window("demo").context as context:
        (page,) = context.pages
        console = shop.window(viewport={**WIDE, "height": 900})
        console.goto(shop.console_url)
        console.get_by_label("Access key").fill(shop.admin_key.strip())
        console.keyboard.press("Enter")
        # The plots span one minute. Let them fill halfway before starting the sale.
        expect(console.locator(".curve").last).to_have_attribute("d", re.compile(r"^M[1-4]\d\d "), timeout=60_000)
        journeys.kill_leader_during_sale(Person(page))
        journeys.start_killed_node(Person(page))
        expect(page.locator("#sale-state")).to_contain_text("The sale is over")
        take_screenshot(page, PICTURES / "cluster.webp", height=684)  # crop the footer
        expect(console.locator("#health")).to_contain_text("All nodes are up")
        take_screenshot(console, PICTURES / "console.webp")
    for name in pages if directory is not None else ():
        with window(name, locale=locale).context as context:
            (page,) = context.pages
            for scheme in ("light", "dark"):
                page.emulate_media(color_scheme=scheme)
                for width, size in (("wide", WIDE), ("narrow", NARROW)):
                    page.set_viewport_size(size)
                    take_screenshot(page, Path(directory or "") / f"{name}-{scheme}-{width}.png", full_page=True)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.services.pages.screenshots", description=__doc__)
    parser.add_argument("--all", type=Path, metavar="DIRECTORY", help="also capture every page into this directory")
    parser.add_argument("--locale", default="en-GB", help="browser locale for --all (default: %(default)s)")
    options = parser.parse_args()
    if find_chromium() is None:
        sys.exit(NO_CHROMIUM)
    print("Starting a temporary shop on free ports", flush=True)
    with tempfile.TemporaryDirectory() as path, run_shop(Path(path)) as shop:
        take_all(shop, options.all, options.locale)


if __name__ == "__main__":
    main()
