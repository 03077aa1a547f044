"""A rejected upload names the limit that it exceeded."""

from __future__ import annotations

import asyncio
import io
from collections.abc import AsyncIterator
from pathlib import Path

import aiohttp
import pytest
from playwright.async_api import Browser

from services.contracts.catalogue.products import IMAGES_MAX
from services.orders.catalogue.writes import PRODUCT_BYTES_MAX
from services.pages.serving import routing
from services.pages.staff import packing
from services.shared.auth.tokens import Role
from tests.services.pages.browsing import Visitor
from tests.services.pages.conftest import Pages

pytestmark = pytest.mark.integration

MIB = 2**20
PHOTOS = [5_000_000] * 14
FILE_ERROR = "A file is too large. The limit is 16 MiB for each file."
TOTAL_ERROR = "These files exceed the limit of 64 MiB in total. Upload fewer at a time."


async def upload(staff: Visitor, sizes: list[int], **values: str) -> int:
    """Submit the page's first upload form with files of these sizes, and return the status."""
    form = aiohttp.FormData()
    for size in sizes:
        form.add_field("file", io.BytesIO(bytes(size)), filename="file")
    form_id = str(staff.page.select("form[enctype]")[0]["id"])
    for name, value in staff.fields(form_id, values).items():
        form.add_field(name, value)
    return (await staff.request("POST", staff.url, data=form)).status


async def test_product_images_name_the_exceeded_limit_and_keep_the_form(pages: Pages) -> None:
    staff = await (await pages.staff()).open("/staff/new-product")
    for sizes, message in ((PHOTOS, TOTAL_ERROR), ([1, 16 * MIB + 1, 1], FILE_ERROR)):
        assert await upload(staff, sizes, name="Vase") == 413
        assert (staff.text("#refusal"), staff.fields("save")["name"]) == (message, "Vase")


async def test_each_page_names_its_own_limit(pages: Pages) -> None:
    admin = await pages.staff(Role.ADMIN)
    [packing_page] = [page for page in packing.PAGES if page.path == "/staff/packing"]
    for path, limit in (("/staff/home", 16 * MIB), (packing_page.path, packing_page.upload_bytes_max)):
        assert await upload(await admin.open(path), [limit + 1]) == 413
        assert admin.text("#refusal") == f"A file is too large. The limit is {limit // MIB} MiB for each file."


async def test_too_much_text_names_the_limit(pages: Pages) -> None:
    guest = await (await pages.guest()).open("/sign-in")
    assert "The limit is 64 KiB" in (await guest.submit("sign-in", {"email": "x" * 70_000}, 413)).text()
    staff = await (await pages.staff()).open("/staff/categories")
    assert "The limit is 64 KiB" in (await staff.submit("add", {"name": "x" * 70_000}, 413)).text()  # the API's
    assert "The limit is 832 KiB" in (await staff.submit("add", {"name": "x" * 900_000}, 413)).text()
    values = "\n".join(f"{number}{'字' * 250}" for number in range(250))
    product = {"option-0": "Size", "values-0": values, "description": "字" * 80_000}
    assert await upload(await staff.open("/staff/new-product"), [1], name="Vase", price="1", **product) == 422
    assert f"{PRODUCT_BYTES_MAX // 1024} KB of text and {IMAGES_MAX} images" in staff.text("#refusal")


async def test_other_limits_are_not_blamed_on_the_size_of_files(pages: Pages, monkeypatch: pytest.MonkeyPatch) -> None:
    staff = await pages.staff()
    assert await upload(await staff.open("/staff/new-product"), [1], description="x" * MIB) == 413
    assert "too much text. The limit is 1024 KiB" in staff.text()
    assert await upload(await staff.open("/staff/new-product"), [1] * 1000) == 413
    assert "limit of 1,000 fields and files" in staff.text()

    async def stalled_body() -> AsyncIterator[bytes]:
        yield b"--boundary\r\n"
        await asyncio.Event().wait()

    monkeypatch.setattr(routing, "_UPLOAD_TIMEOUT_S", 0.1)
    headers = {"Content-Type": "multipart/form-data; boundary=boundary"}
    await staff.request("POST", staff.url, data=stalled_body(), headers=headers)
    assert "exceeded the time limit" in staff.text()


async def test_browser_reports_the_limit_before_sending(pages: Pages, browser: Browser, tmp_path: Path) -> None:
    staff = await (await pages.staff()).open("/staff/new-product")
    window = await browser.new_page()
    await window.set_content(staff.html)
    for sizes, message in ((PHOTOS, TOTAL_ERROR), ([16 * MIB + 1], FILE_ERROR), ([16 * MIB] * 4, "")):
        paths = [tmp_path / f"{number}.jpg" for number in range(len(sizes))]
        for path, size in zip(paths, sizes, strict=True):
            with path.open("wb") as file:
                file.truncate(size)
        await window.set_input_files("[name=file]", paths)
        assert await window.eval_on_selector("[name=file]", "input => input.validationMessage") == message
