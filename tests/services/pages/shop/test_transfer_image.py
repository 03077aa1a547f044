"""The payment QR code that the operator names in BANK_TRANSFER_IMAGE."""

from __future__ import annotations

from pathlib import Path

import pytest
import segno

from services.admin.own_shop.server import build_environments
from services.admin.own_shop.start import validate_environment
from services.pages.app import load_site
from services.shared.overlay import Overlay
from services.shared.serving.serve import CannotServe
from services.shared.transfer_image import transfer_image_url
from tests.services.pages.browsing import ADDRESS
from tests.services.pages.conftest import SECRET, Pages


@pytest.fixture
def image(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    path = tmp_path / "overlay/static/收款码 #1.png"
    path.parent.mkdir(parents=True)
    segno.make_qr("https://wallet.example/lamps").save(str(path), scale=8)
    monkeypatch.setenv("BANK_TRANSFER_IMAGE", path.name)
    monkeypatch.setenv("PAGES_SECRET", SECRET)
    return path


async def test_image_is_shown_unchanged_until_the_order_is_paid(pages: Pages, image: Path) -> None:
    site = load_site("", "", "", str(image.parents[1]), "")
    await pages.serve(overlay=site.overlay, transfer_image_url=site.transfer_image_url)
    guest = await (await pages.guest()).start_checkout("cup")
    await guest.submit("order", {**ADDRESS, "email": "ada@example.com", "way": "bank_transfer"})
    await guest.wait_for_text("Scan this code")
    (tag,) = guest.page.select("#transfer-image")
    async with pages.paid_shop.session.get(pages.server.make_url(str(tag["src"]))) as response:
        assert (response.content_type, await response.read()) == ("image/png", image.read_bytes())
    staff = await (await pages.staff()).open(f"/staff{guest.url.path}")
    await staff.submit("mark-paid-1", {"reference": "1"})
    assert not (await guest.open()).page.select("#transfer-image")


@pytest.mark.parametrize("name", ["missing.png", "truncated.png", "image.html", "../../outside.png"])
def test_unusable_image_stops_the_start(image: Path, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    content = image.read_bytes()
    (image.parent / "truncated.png").write_bytes(content[:100])
    (image.parent / "image.html").write_bytes(content)
    (image.parent / "../../outside.png").write_bytes(content)
    monkeypatch.setenv("BANK_TRANSFER_IMAGE", name)
    monkeypatch.chdir(image.parents[2])
    with pytest.raises(CannotServe, match="BANK_TRANSFER_IMAGE"):
        load_site("", "", "", "overlay", "")
    with pytest.raises(CannotServe, match="BANK_TRANSFER_IMAGE"):
        validate_environment()


def test_server_passes_the_setting_to_the_storefront_and_the_order_service() -> None:
    environments = build_environments({"SHOP_URL": "https://shop.example", "BANK_TRANSFER_IMAGE": "pay.png"})
    assert {name for name, variables in environments.items() if "BANK_TRANSFER_IMAGE" in variables} == {
        "orders",
        "pages",
    }


def test_replaced_image_gets_a_new_url(image: Path) -> None:
    overlay = Overlay(image.parents[1])
    old_url = transfer_image_url(overlay)
    segno.make_qr("https://wallet.example/new-account").save(str(image))
    assert transfer_image_url(overlay) != old_url
