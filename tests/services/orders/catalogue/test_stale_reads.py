"""Anonymous catalogue reads and quotes need a quorum only once a second."""

from __future__ import annotations

import itertools
from collections.abc import AsyncIterator
from typing import Any
from unittest.mock import patch

import pytest
from msgspec.structs import replace

import kvstore
from demo.seed.load import load_prices
from kvstore.client import staleness
from kvstore.client.transport.pool import Route
from kvstore.protocol.codec import ReadLevel
from kvstore.unstable import max_staleness
from services.orders.catalogue.categories import Categories
from services.orders.prices.pricing import Pricing
from services.orders.records.products import image_file_key
from services.shared.store import records
from tests.support.shop.shop import Shop
from tests.support.staleness import stop_staleness_clock


async def test_only_anonymous_reads_survive_quorum_loss_for_one_second(
    store: kvstore.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    stop_staleness_clock(monkeypatch)
    async with Shop(store, with_users=False) as shop:
        staff = await shop.staff()
        customer = await shop.customer()
        get = shop.orders.get
        await shop.stock(staff, "cup", 5)
        handle = (await (await get("/v1/products")).json())["data"][0]["handle"]
        paths = ("/v1/products", "/v1/categories", "/v1/countries", "/v1/shop/home", f"/v1/catalogue/handles/{handle}")

        async def statuses(headers: dict[str, str] | None = None) -> set[int]:
            return {(await get(path, headers=headers)).status for path in paths}

        async def quote_status(quantity: int) -> int:
            return (await shop.orders.post("/v1/quote", json={"lines": [{"sku": "cup", "quantity": quantity}]})).status

        assert await quote_status(1) == 200
        assert await statuses() == await statuses(staff.headers) == await statuses(customer.headers) == {200}
        read = shop.orders_store._submitter.read

        async def read_without_quorum(request: Any, level: int, *args: Any) -> object:
            if level == ReadLevel.LINEARIZABLE:
                raise kvstore.Unavailable("there is no quorum", code="no_leader")
            return await read(request, level, *args)

        with monkeypatch.context() as partition:
            partition.setattr(shop.orders_store._submitter, "read", read_without_quorum)
            assert await statuses() == {200}
            assert await statuses(staff.headers) == await statuses(customer.headers) == {503}
            assert await quote_status(5) == 200
            assert await quote_status(6) == 503, "an out-of-stock quote should require a quorum"
            assert (await get("/v1/products/cup/stock")).status == 503
            stop_staleness_clock(monkeypatch, records.STALENESS_MAX_S)
            assert await statuses() == {await quote_status(1)} == {503}
        assert await statuses() == {200}


@pytest.fixture
async def lagging_shop(store: kvstore.Client, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Shop]:
    """Yield an order service whose local reads see only its initial state, in which a cup costs 1250."""
    stop_staleness_clock(monkeypatch)
    async with Shop(store, with_users=False) as shop:
        await shop.stock(await shop.staff(), "cup", 5)
        read = shop.orders_store._submitter.read
        revision = shop.orders_store.revision

        async def read_old_revision(request: Any, level: int, *args: Any) -> object:
            if Route.REPLICA in args and isinstance(request, kvstore.Txn):
                reads: Any = request.success
                request = replace(request, success=tuple(replace(part, revision=revision) for part in reads))
            elif Route.REPLICA in args:
                request = replace(request, revision=revision)
            return await read(request, level, *args)

        monkeypatch.setattr(shop.orders_store._submitter, "read", read_old_revision)
        yield shop


async def test_staff_and_orders_see_a_price_that_the_replica_lacks(
    lagging_shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    api = lagging_shop.orders
    staff = await lagging_shop.staff()
    customer = await lagging_shop.customer()
    await api.get("/v1/countries")  # caches the price tables, whose first read needs a quorum
    await lagging_shop.stock(staff, "cup", 0, price=1500)
    assert (await (await api.get("/v1/products/cup")).json())["price"] == 1250
    assert (await (await api.get("/v1/products/cup", headers=staff.headers)).json())["price"] == 1500

    async def order_as_quoted() -> Any:
        items = {"lines": [{"sku": "cup", "quantity": 1}]}
        quote = await (await api.post("/v1/quote", json=items)).json()
        body = {**items, "expected_total": quote["total"], "expected_currency": "EUR"}
        return await (await api.post("/v1/orders", json=body, headers=customer.command_headers())).json()

    assert (await order_as_quoted())["code"] == "total_changed"
    monkeypatch.setattr(staleness, "monotonic", itertools.count(1, records.STALENESS_MAX_S).__next__)
    assert (await order_as_quoted())["total"] == 1500


async def test_new_image_is_found_before_the_replica_has_it(lagging_shop: Shop) -> None:
    image_hash = "a" * 16
    await lagging_shop.store.put(image_file_key(image_hash, "small"), b"image")
    assert await (await lagging_shop.orders.get(f"/v1/pictures/{image_hash}/small")).read() == b"image"


async def test_replica_does_not_fill_the_caches_that_writes_trust(
    store: kvstore.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    stop_staleness_clock(monkeypatch)
    await load_prices(store)
    await Categories(store).ensure(["Kitchen"], None)
    for load, scans in ((Pricing(store).read, 1), (Categories(store).tree, 2)):
        with patch.object(store._submitter, "read", wraps=store._submitter.read) as read, max_staleness(1):
            await load()
        assert [call.args[1] for call in read.call_args_list] == [ReadLevel.LOCAL, *[ReadLevel.LINEARIZABLE] * scans]
