"""Anonymous catalogue reads and quotes need a quorum only once a second."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

import kvstore
from kvstore.protocol.codec import ReadLevel
from services.shared.store import records
from tests.support.shop.shop import Shop


async def test_only_anonymous_reads_survive_quorum_loss_for_one_second(
    store: kvstore.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = SimpleNamespace(monotonic=lambda: 100.0)
    monkeypatch.setattr(records, "time", clock)
    async with Shop(store, with_users=False) as shop:
        staff, customer, get = await shop.staff(), await shop.customer(), shop.orders.get
        await shop.stock(staff, "cup", 5)
        handle = (await (await get("/v1/products")).json())["data"][0]["handle"]
        paths = ("/v1/products", f"/v1/catalogue/handles/{handle}")

        async def statuses(headers: dict[str, str] | None = None) -> set[int]:
            return {(await get(path, headers=headers)).status for path in paths}

        async def quote_status(quantity: int) -> int:
            return (await shop.orders.post("/v1/quote", json={"lines": [{"sku": "cup", "quantity": quantity}]})).status

        assert await quote_status(1) == 200
        assert await statuses() == await statuses(staff.headers) == await statuses(customer.headers) == {200}
        read = shop.orders_store._read

        async def read_without_quorum(request: Any, level: int, *args: Any) -> object:
            if level == ReadLevel.LINEARIZABLE:
                raise kvstore.Unavailable("there is no quorum", code="no_leader")
            return await read(request, level, *args)

        with monkeypatch.context() as partition:
            partition.setattr(shop.orders_store, "_read", read_without_quorum)
            assert await statuses() == {200}
            assert await statuses(staff.headers) == await statuses(customer.headers) == {503}
            assert await quote_status(5) == 200
            assert await quote_status(6) == 503, "an out-of-stock quote should require a quorum"
            assert (await get("/v1/products/cup/stock")).status == 503
            clock.monotonic = lambda: 100.0 + records.STALENESS_MAX_S
            assert await statuses() == {await quote_status(1)} == {503}
        assert await statuses() == {200}


async def test_empty_read_does_not_extend_the_staleness_window(
    store: kvstore.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    reads, levels, get_many = records.StaleReads(store), list[str](), store.get_many
    await reads.get_many([], may_be_stale=True)

    async def recording_get_many(keys: list[bytes], level: Any = "linearizable") -> list[kvstore.Record | None]:
        levels.append(level)
        return await get_many(keys, level=level)

    monkeypatch.setattr(store, "get_many", recording_get_many)
    await reads.get_many([b"key"], may_be_stale=True)
    assert levels == ["linearizable"]
