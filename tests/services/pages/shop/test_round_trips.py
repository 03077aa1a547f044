"""Limits on the store requests of a purchase. Run with `-s` to print the counts."""

from __future__ import annotations

from collections.abc import Awaitable
from typing import NamedTuple
from unittest.mock import patch

import pytest

from demo.seed.load import load_prices
from services.orders.records.invoices import SUMMARIES
from services.pages.visitor.backend import Service
from tests.services.pages.browsing import ADDRESS, Visitor
from tests.services.pages.conftest import Pages
from tests.support.shop.programs import client_for
from tests.support.shop.round_trips import BUYER_AGENT, round_trips

pytestmark = pytest.mark.integration


class Cost(NamedTuple):
    sequential_quorum_trips: int
    quorum_requests: int
    requests: int


# These apply to a quiet shop. In a busy one, a guest's cart and checkout need no quorum. "order" includes the payment.
GUEST_COSTS = {
    "add": Cost(0, 0, 0),
    "cart": Cost(1, 1, 1),
    "checkout": Cost(1, 1, 1),
    "order": Cost(2, 2, 3),  # a replica supplies the current link key
    "confirmation": Cost(1, 1, 5),
}
CUSTOMER_COSTS = {
    "add": Cost(3, 4, 6),
    "cart": Cost(1, 1, 3),
    "checkout": Cost(1, 4, 6),
    "order": Cost(4, 4, 4),
    "confirmation": Cost(1, 1, 4),
}
# A first purchase also creates a cart, looks for the country in the saved addresses, and saves the address.
NEW_CUSTOMER_COSTS = CUSTOMER_COSTS | {"add": Cost(4, 5, 6), "checkout": Cost(2, 4, 6), "order": Cost(5, 6, 7)}


async def measure_purchase(pages: Pages, visitor: Visitor, *, is_buy_now: bool = False) -> dict[str, Cost]:
    clients = [client_for(pages.store, name) for name in ("users", "orders", "worker")]
    costs: dict[str, Cost] = {}

    async def measure(step: str, work: Awaitable[object]) -> None:
        for client in clients:  # as if the buyer had paused, so no step benefits from an earlier quorum read
            client._submitter._freshness.reset()
        async with round_trips(clients) as requests:
            await work
        quorum_requests = sum(map(len, requests.trips))
        costs[step] = Cost(len(requests.trips), quorum_requests, quorum_requests + len(requests.local_reads))

    async def submit(form_id: str, values: dict[str, str]) -> str:
        """Measure a form submission, and return the URL that it redirects to."""
        data = visitor.fields(form_id, values)
        headers = {"Origin": str(visitor.url.origin())}
        await measure(form_id, visitor.request("POST", visitor.url, data=data, headers=headers, allow_redirects=False))
        assert visitor.headers is not None
        return visitor.headers["Location"]

    visitor.session.headers["User-Agent"] = BUYER_AGENT
    await visitor.open("/products/cup")
    await submit("add", {"then": "checkout"} if is_buy_now else {})
    if not is_buy_now:
        await measure("cart", visitor.open("/cart"))
    await measure("checkout", visitor.open("/checkout"))
    form = {**ADDRESS, "country": "DE", "postal_code": "10115", "email": "ada@example.com", "way": "sandbox:tok_ok"}
    order_url = await submit("order", form)
    await measure("confirmation", visitor.open(order_url))
    assert "Confirmed" in visitor.text("#state")
    return costs


@pytest.mark.idle_clock
@pytest.mark.parametrize(
    ("buyer", "first_limits", "later_limits"),
    [("guest", GUEST_COSTS, GUEST_COSTS), ("customer", NEW_CUSTOMER_COSTS, CUSTOMER_COSTS)],
)
async def test_purchase_stays_within_round_trip_limits(
    pages: Pages,
    monkeypatch: pytest.MonkeyPatch,
    buyer: str,
    first_limits: dict[str, Cost],
    later_limits: dict[str, Cost],
) -> None:
    monkeypatch.setattr("kvstore.client.staleness.monotonic", lambda: 0.0)
    for name in ("POLL_EVERY_S", "CACHE_AGE_MAX_S"):  # or whichever request comes next reloads the revoked sessions
        monkeypatch.setattr(f"services.shared.auth.ended_sessions.{name}", 3600.0)
    monkeypatch.setattr("services.orders.records.invoices._BATCH_WINDOW_MS", 2**42)  # the worker's job is never due
    monkeypatch.setattr("services.pages.visitor.visit.SHARED_TTL_S", 600)
    await pages.serve(has_cache=True)
    await pages.paid_shop.stop_workers()
    pages.paid_shop.start_patient_worker()
    await load_prices(pages.store)
    new_visitor = pages.guest if buyer == "guest" else pages.customer
    await measure_purchase(pages, await new_visitor())  # warms the caches
    visitor = await new_visitor()
    purchases = {
        "first": await measure_purchase(pages, visitor),
        "later": await measure_purchase(pages, visitor),
        "buy now": await measure_purchase(pages, visitor, is_buy_now=True),
    }
    for name, costs in purchases.items():
        print(buyer, name, {step: tuple(cost) for step, cost in costs.items()})
    for name, costs in purchases.items():
        limits = first_limits if name == "first" else later_limits
        assert costs["order"].sequential_quorum_trips >= 2, "the order or its payment was not counted"
        for step, cost in costs.items():
            assert all(count <= limit for count, limit in zip(cost, limits[step], strict=True)), (name, step, cost)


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
