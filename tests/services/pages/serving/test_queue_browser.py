"""The queue's page in a real browser."""

from __future__ import annotations

import re
from unittest.mock import create_autospec

import msgspec
import pytest
from playwright.async_api import Browser, expect

from bench.crowd import queue_script
from bench.rig.patience import until
from services.pages.serving.queue_page import STATUS_PATH, QueuePage
from services.shared.queue.messages import QueueStatus
from tests.services.pages.conftest import Pages
from tests.services.pages.serving.queueing import ManualQueue, queue, throttled
from tests.support.browser import NO_CHROMIUM, TIMEOUT_MS, find_chromium

__all__ = ["queue"]

pytestmark = [pytest.mark.slow, pytest.mark.skipif(find_chromium() is None, reason=NO_CHROMIUM)]


@pytest.mark.parametrize("has_script", [True, False])
async def test_buyer_reaches_the_checkout(pages: Pages, queue: ManualQueue, browser: Browser, has_script: bool) -> None:
    await queue.arrive()
    page = await browser.new_page(java_script_enabled=has_script)
    await page.goto(str(pages.server.make_url("/products/a-cup")))
    await page.get_by_role("button", name="Buy now").click()
    for number, position in ((1, "2"), (2, "1")):
        await expect(page.locator("#position")).to_have_text(position, timeout=TIMEOUT_MS)
        await queue.call(number)
    await expect(page.get_by_role("button", name=re.compile("Order and pay"))).to_be_visible(timeout=TIMEOUT_MS)


async def test_reloads_and_polls_match_the_benchmark(
    pages: Pages, queue: ManualQueue, browser: Browser, monkeypatch: pytest.MonkeyPatch
) -> None:
    serve_file = create_autospec(QueuePage.file_response, side_effect=QueuePage.file_response)
    monkeypatch.setattr(QueuePage, "file_response", serve_file)
    page = await browser.new_page()
    await page.goto(str(pages.server.make_url("/products/a-cup")))
    await page.get_by_role("button", name="Buy now").click()
    await page.wait_for_url("**/queue/wait.en.html")
    for _ in range(8):
        await page.reload()
        await page.evaluate("navigator.serviceWorker.ready")
    paths = tuple(call.args[1] for call in serve_file.call_args_list if call.args[1] != STATUS_PATH)
    assert paths == queue_script.RELOAD_PATHS
    assert await page.evaluate("RENEW_S") == queue_script.RENEW_S
    place = queue_script.Place("waiting", "", "cup", 1, number=1)
    for ahead, stock in ((5, {}), (700, {}), (9000, {}), (90_000, {}), (9000, {"cup": 9}), (9000, {"cup": 900})):
        status = QueueStatus(serving=1 - ahead, speed=48, stock=stock)
        document = msgspec.to_builtins(status)
        in_browser = await page.evaluate("status => pollDelay(status)", document)
        in_benchmark = msgspec.convert(document, queue_script.Status).poll_delay_s(place)
        assert in_browser == in_benchmark == status.poll_delay_s(1, "cup")
    await queue.call(1)
    await page.wait_for_url("**/checkout*")


async def test_closed_page_returns_to_the_product(pages: Pages, queue: ManualQueue, browser: Browser) -> None:
    for _ in range(16):
        await queue.arrive("pot")
    await until(lambda: bool(queue.member.status.closed_pages))
    page = await browser.new_page()
    await page.clock.install()
    await page.goto(str(pages.server.make_url("/products/a-pot")))
    await expect(page.get_by_role("heading")).to_have_text("The queue for this item is full")
    await queue.call(5)
    await page.clock.fast_forward(1000 * queue_script.RECHECK_S)
    await expect(page.get_by_role("button", name="Buy now")).to_be_visible(timeout=TIMEOUT_MS)


async def test_throttled_form_is_resent(pages: Pages, browser: Browser) -> None:
    page = await browser.new_page()
    await page.goto(str(pages.server.make_url("/products/a-cup")))
    with throttled(pages.server.app):
        await page.get_by_role("button", name="Buy now").click()
        await expect(page.get_by_text("too many requests")).to_be_visible(timeout=TIMEOUT_MS)
    await expect(page.get_by_role("button", name=re.compile("Order and pay"))).to_be_visible(timeout=TIMEOUT_MS)
