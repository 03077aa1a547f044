"""An address in Kowloon is priced as HK, even if it is entered as CN."""

from __future__ import annotations

import pytest

import kvstore
from services.contracts import addresses
from services.contracts.price_tables import ShippingRate
from services.orders.records.prices import BUMP_PRICE_VERSION, TABLES_KEY, StoredTables
from services.shared.store.records import encode
from tests.services.pages.conftest import Pages
from tests.services.pages.purchases import BEIJING, PHONE

pytestmark = pytest.mark.integration

KOWLOON = {**BEIJING, **PHONE, "region": "香港", "city": "九龙"}


async def set_shipping(pages: Pages, **prices: int) -> None:
    rates = tuple(ShippingRate((country,), "EUR", price) for country, price in prices.items())
    tables = StoredTables(home="CN", shipping_rates=rates)
    await pages.store.txn(success=[kvstore.Put(TABLES_KEY, encode(tables)), BUMP_PRICE_VERSION])


async def test_checkout_shows_and_charges_the_quote_of_the_destination(pages: Pages) -> None:
    await set_shipping(pages, CN=100, HK=900)
    customer = await pages.customer()
    await customer.start_checkout("cup")
    await customer.submit("order", KOWLOON, 409)  # the customer has not seen this total yet
    assert "€9.00" in customer.text("#sums")
    await customer.submit("order")
    assert "€9.00" in customer.text("#sums")
    assert "Hong Kong" in customer.text("#ship-to")


async def test_unserved_destination_is_rejected_at_checkout_and_in_an_address_change(pages: Pages) -> None:
    await set_shipping(pages, CN=100)
    customer = await pages.customer()
    await customer.start_checkout("cup")
    await customer.submit("order", KOWLOON, 409)
    assert "deliver to" in customer.text("main")
    await customer.submit("order", {**BEIJING, "then": "update"})
    await customer.submit("order")
    await customer.submit("address", KOWLOON, 409)


async def test_address_and_order_from_an_earlier_release(pages: Pages, monkeypatch: pytest.MonkeyPatch) -> None:
    await set_shipping(pages, CN=100, HK=900)
    customer = await pages.customer()
    with monkeypatch.context() as patch:
        patch.setattr(addresses, "find_territory", lambda *_: None)
        await customer.start_checkout("cup")
        await customer.submit("order", KOWLOON)
    await customer.submit("address", {"line1": "弥敦道2号"})
    assert "弥敦道2号" in customer.text("#ship-to")
    assert "€1.00" in customer.text("#sums")

    await customer.start_checkout("cup")
    saved = str(customer.page.select("[name=address]")[0]["value"])
    await customer.submit("order", {"address": saved}, 409)
    await customer.submit("order")
    assert "€9.00" in customer.text("#sums")
