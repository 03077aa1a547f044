"""Browser test of the console's pages, in wide and narrow viewports and both colour schemes."""

from __future__ import annotations

from pathlib import Path

import pytest
from axe_playwright_python.async_playwright import Axe
from playwright.async_api import async_playwright, expect

from bench.rig.patience import PATIENCE_S
from kvstore import Put
from kvstore.console import monitor
from tests.kvstore.client.indexes.ledger import INDEXES, Transfer
from tests.kvstore.console.visitor import console, one_node
from tests.kvstore.server.single_node import ADMIN_KEY
from tests.support.browser import CHROMIUM_ARGS, NARROW, NO_CHROMIUM, WIDE, find_chromium

pytestmark = [pytest.mark.slow, pytest.mark.skipif(find_chromium() is None, reason=NO_CHROMIUM)]


async def test_console_works_from_sign_in_until_key_is_removed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(monitor, "SAMPLE_INTERVAL_S", 0.2)  # leaves the CPU to the browser
    expect.set_options(timeout=PATIENCE_S * 1000)
    async with (
        one_node(tmp_path, admin_key=ADMIN_KEY) as cluster,
        cluster.client("ops") as ops,
        console(cluster.address) as url,
        async_playwright() as playwright,
        await playwright.chromium.launch(executable_path=find_chromium(), args=CHROMIUM_ARGS) as browser,
    ):
        await ops.txn(success=[Put(("orders", 7), '{"note":"<img src=x onerror=alert(1)>"}'), Put("x" * 300, b"\xff")])
        await ops.collection("transfers", Transfer, indexes=INDEXES).build_indexes()
        page = await browser.new_page(viewport=NARROW, color_scheme="dark")
        page.set_default_timeout(PATIENCE_S * 1000)
        errors: list[str] = []
        page.on("pageerror", lambda error: errors.append(str(error)))
        page.on("console", lambda message: errors.append(message.text) if message.type == "error" else None)

        async def check(*, with_axe: bool = False) -> None:
            await page.wait_for_load_state()
            assert await page.evaluate("document.documentElement.scrollWidth <= innerWidth"), page.url
            if with_axe:
                results = await Axe().run(page, options={"resultTypes": ["violations"], "preload": False})
                assert [(rule["id"], rule["nodes"][0]["html"]) for rule in results.response["violations"]] == []

        await page.goto(url)
        await page.get_by_label("Access key").fill(f"ada:{await ops.access_add('ada', admin=True)}")
        await page.keyboard.press("Enter")
        await expect(page.locator("#health")).to_contain_text("All nodes are up")
        await check(with_axe=True)
        overview = page.url
        assert await page.context.cookies("http://127.0.0.1:8000/") == []
        for path in ("members", "events", "slowest", "sizes", "queues", "dead-letters", "indexes", "keys"):
            await page.goto(overview + path)
            await check()
        await page.set_viewport_size(WIDE)
        await page.emulate_media(color_scheme="light")
        await page.get_by_label("Prefix", exact=True).fill("orders")
        await page.keyboard.press("Enter")
        await expect(page.locator("tbody th")).to_have_text(['("orders", 7)'])
        await check(with_axe=True)
        await page.get_by_role("link", name='("orders", 7)').click()
        await expect(page.locator("#value")).to_contain_text('"note": "<img src=x')

        await page.get_by_role("link", name="Indexes").click()
        await page.get_by_role("row", name="Unique").get_by_role("link", name="Drop").click()
        await check(with_axe=True)
        await page.get_by_role("button", name="Drop index").click()
        await expect(page.locator("tbody th")).to_have_text(["statement"])
        await check(with_axe=True)

        await page.get_by_role("link", name="Overview").click()
        await ops.note_backup(1, age_s=3 * 3600 + 60)
        await expect(page.locator("#backup")).to_have_text("3 h ago")
        await ops.access_remove("ada")
        await expect(page.locator("#ended")).to_be_visible()
        assert errors == []
