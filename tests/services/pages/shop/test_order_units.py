"""New shops limit the quantity of a product in an order, and customers see the limit."""

from __future__ import annotations

from pathlib import Path

import pytest

from services.admin.own_shop.layout import read_settings
from services.admin.own_shop.server import build_environments
from services.contracts.catalogue.products import QUANTITY_MAX
from services.orders.command import main
from tests.services.pages.conftest import Pages
from tests.support.imports import ROOT


def test_only_new_shops_get_a_limit(tmp_path: Path) -> None:
    def order_units(settings: Path) -> object:
        environment = build_environments({**read_settings(settings), "SHOP_URL": "https://shop.example"})["orders"]
        with pytest.MonkeyPatch.context() as patch:
            for name, value in environment.items():
                patch.setenv(name, value)
            return main.make_context("orders", ["--endpoints=127.0.0.1:1"]).params["order_units"]

    (tmp_path / "existing.env").touch()
    assert order_units(tmp_path / "existing.env") == QUANTITY_MAX
    assert order_units(tmp_path / "new.env") == order_units(ROOT / "deploy/systemd/orders.env") == 20


async def test_cart_states_the_limit_that_was_exceeded(pages: Pages) -> None:
    product = {"name": "A cup", "price": 1250, "currency": "EUR", "customer_limit": 2}
    await pages.paid_shop.shop.orders.put("/v1/products/cup", json=product, headers=pages.paid_shop.staff.headers)
    guest = await (await pages.guest()).start_checkout("cup", 3)
    assert "Please reduce it. Limit per order: 2" in guest.text()
