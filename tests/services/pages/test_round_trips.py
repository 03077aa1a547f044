"""Limits on the sequential store round trips in a purchase. Run with `-s` to print the counts."""

from __future__ import annotations

from collections.abc import Awaitable
from unittest.mock import patch

import pytest

from demo.seed.load import load_prices
from services.orders.records.invoices import SUMMARIES
from services.pages.visitor.backend import Service
from tests.services.pages.conftest import Pages
from tests.services.pages.visitor import ADDRESS
from tests.support.shop.programs import client_for
from tests.support.shop.round_trips import round_trips

# "product" includes the related products, which are usually cached. "add" includes loading the cart afterwards. "order"
# includes the worker's payment and the confirmation page, and takes one round trip fewer if the invoice has not been
# issued yet.
ROUND_TRIPS_MAX = {
    "guest": {"product": 4, "add": 1, "checkout": 2, "order": 7},
    "customer": {"product": 4, "add": 9, "checkout": 5, "order": 7},
}


@pytest.mark.idle_clock
@pytest.mark.parametrize("buyer", ROUND_TRIPS_MAX)
async def test_purchase_stays_within_round_trip_limits(pages: Pages, buyer: str) -> None:
    paid_shop = pages.paid_shop
    await paid_shop.stop_workers()
    paid_shop.start_patient_worker()
    await load_prices(pages.store)
    kitchen = await paid_shop.post_ok(paid_shop.staff, "/v1/categories", {"name": "Kitchen"})
    mugs = await paid_shop.post_ok(paid_shop.staff, "/v1/categories", {"name": "Mugs", "parent_id": kitchen["id"]})
    variants = [{"sku": "mug", "price": 900}]
    mug = {"name": "Blue mug", "currency": "EUR", "category_ids": [mugs["id"]], "variants": variants}
    await paid_shop.post_ok(paid_shop.staff, "/v1/catalogue/products", mug)
    await paid_shop.post_ok(paid_shop.staff, "/v1/products/mug/stock", {"delta": 10, "reason": "received"})
    visitor = await (pages.guest() if buyer == "guest" else pages.customer())
    form = {**ADDRESS, "country": "DE", "postal_code": "10115", "email": "ada@example.com", "way": "sandbox:tok_ok"}
    clients = [client_for(pages.store, name) for name in ("users", "orders", "worker")]
    min_trips: dict[str, int] = {}

    async def measure(step: str, work: Awaitable[object]) -> None:
        async with round_trips(clients) as trips:
            await work
        min_trips[step] = min(len(trips), min_trips.get(step, len(trips)))

    for _ in range(3):  # the first purchase warms the caches, and a periodic task may disturb another
        await measure("product", visitor.open("/products/blue-mug"))
        await measure("add", visitor.submit("add"))
        await measure("checkout", visitor.open("/checkout"))
        await measure("order", visitor.submit("order", form))
        assert "Confirmed" in visitor.text("#state")
    print(buyer, min_trips)
    assert {step: trips for step, trips in min_trips.items() if not 0 < trips <= ROUND_TRIPS_MAX[buyer][step]} == {}


async def test_guest_purchase_takes_four_api_calls(pages: Pages, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("services.pages.visitor.visit.SHARED_TTL_S", 600)
    monkeypatch.setattr("services.pages.shop.paying._RESULT_TIMEOUT_S", 14)
    await pages.serve(has_cache=True)
    for _ in range(2):  # the first purchase warms the caches
        guest = await (await pages.guest()).open("/variant?sku=cup")
        with patch.object(Service, "send", autospec=True, side_effect=Service.send) as send:
            await (await guest.submit("add")).open("/checkout")
            await guest.submit("order", {**ADDRESS, "email": "ada@example.com", "way": "sandbox:tok_ok"})
    assert "Confirmed" in guest.text("#state")
    paths = [call.args[2].partition("?")[0] for call in send.call_args_list]
    assert paths == ["/v1/quote", "/v1/quote", "/v1/guest-orders", f"/v1{guest.url.path}/page"]


async def test_invoice_link_works_before_the_worker_issues_the_invoice(
    pages: Pages, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("services.orders.records.invoices._BATCH_WINDOW_MS", 2**42)  # the worker's job is never due
    await load_prices(pages.store)
    customer = await (await pages.customer()).start_checkout("cup")
    await customer.submit("order", {**ADDRESS, "country": "DE", "postal_code": "10115", "way": "sandbox:tok_ok"})
    await customer.wait_for_text("Confirmed", "#state")
    order = customer.url.path
    assert not (await pages.store.range(prefix=SUMMARIES)).records
    await customer.follow_link("#documents a")
    assert "Invoice 000001" in customer.text()
    assert "Invoice 000001" in (await customer.open(order)).text("#documents")
