from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

import kvstore
from services.contracts.states import OrderState
from services.orders.records.movements import Movement, movements_from, record_movement
from services.orders.records.orders import Order, order_key, order_state_key
from services.orders.staff import statistics
from services.shared.store.ids import first_id, order_number, timestamp
from services.shared.store.records import encode, read_ranges
from tests.services.orders.staff.searching import NOON, store_orders, to_ms
from tests.support.shop.shop import Shop, problem

PATH = "/v1/order-statistics"
NOON_MS = to_ms(NOON)
HOUR_MS = 3_600_000


def order_at(after_ms: int, state: str, currency: str = "EUR", **fields: Any) -> list[kvstore.Operation]:
    """Return the writes for an order placed `after_ms` after noon, with an id generated a second earlier."""
    order_id = first_id(NOON_MS + after_ms - 1000)
    order = Order(order_id, order_number(order_id), 7, OrderState(state), currency, (), 5, NOON_MS + after_ms, **fields)
    return [kvstore.Put(order_key(order_id), encode(order)), kvstore.Put(order_state_key(order.state, order_id), b"")]


async def request_statistics(shop: Shop, length_ms: int, **params: Any) -> Any:
    query = {"placed_from": NOON, "placed_to": timestamp(NOON_MS + length_ms), **params}
    return await shop.orders.get(PATH, params=query, headers=(await shop.staff()).headers)


async def get_statistics(shop: Shop, length_ms: int, **params: Any) -> Any:
    response = await request_statistics(shop, length_ms, **params)
    assert response.status == 200, await response.text()
    return await response.json()


async def test_each_event_counts_in_the_interval_when_it_happened(shop: Shop) -> None:
    length_ms = 2 * HOUR_MS + 10

    def change(after_ms: int, before: dict[str, Any], after: dict[str, Any]) -> list[kvstore.Put]:
        order = Order(1, "", 7, OrderState.PENDING_PAYMENT, "EUR", (), 5, NOON_MS, updated_ms=NOON_MS + after_ms)
        return record_movement(replace(order, **before), replace(order, **before | after), 0, after_ms)

    sold = {"state": OrderState.CONFIRMED, "captured": 5}
    cancelling = {"state": OrderState.CANCELLING, "refunded": 5, "refunds_pending": 5}
    assert not change(9, {}, sold | {"paid_ms": NOON_MS + 9}), "an ordinary sale should not write a movement record"
    for writes in (
        order_at(-2, "completed", captured=5, paid_ms=NOON_MS - 1),
        order_at(-1, "completed", "JPY", captured=5, paid_ms=NOON_MS),
        order_at(0, "cancelled", captured=5, refunded=5, paid_ms=NOON_MS + 9),
        change(HOUR_MS, sold, cancelling),
        change(2 * HOUR_MS, sold | cancelling, {"state": OrderState.CANCELLED, "refunds_pending": 0}),
        order_at(3, "confirmed", captured=5, paid_ms=NOON_MS + HOUR_MS + 1),
        change(HOUR_MS + 1, {}, sold | {"paid_ms": NOON_MS + HOUR_MS + 1}),
        order_at(length_ms - 1, "pending_payment"),
        order_at(length_ms, "completed", captured=5, paid_ms=NOON_MS + length_ms),
        change(length_ms, {}, {"state": OrderState.EXPIRED}),
    ):
        await shop.store.txn(success=writes)
    assert await get_statistics(shop, length_ms) == {
        "intervals": [
            {"begins_at": timestamp(NOON_MS), "placed": 2, "paid": 2, "lost": 0, "revenue": {"EUR": 5, "JPY": 5}},
            {"begins_at": timestamp(NOON_MS + HOUR_MS), "placed": 0, "paid": 1, "lost": 1, "revenue": {"EUR": 5}},
            {"begins_at": timestamp(NOON_MS + 2 * HOUR_MS), "placed": 1, "paid": 0, "lost": 0, "revenue": {"EUR": -5}},
        ],
        "is_complete": True,
    }
    assert [
        interval["placed"] for interval in (await get_statistics(shop, length_ms, interval_minutes=45))["intervals"]
    ] == [2, 0, 1]
    assert await get_statistics(shop, 0) == {"intervals": [], "is_complete": True}


async def test_calendar_intervals_follow_the_time_zone(shop: Shop) -> None:
    berlin = {"time_zone": "Europe/Berlin"}
    days = await get_statistics(shop, 30 * 24 * HOUR_MS, calendar_unit="day", **berlin)
    assert [interval["begins_at"][5:13] for interval in days["intervals"]][-3:] == ["03-28T23", "03-29T22", "03-30T22"]
    months = await get_statistics(shop, 340 * 24 * HOUR_MS, calendar_unit="month", **berlin)
    assert [interval["begins_at"][:13] for interval in months["intervals"]][-2:] == ["2026-12-31T23", "2027-01-31T23"]
    unknown_zone = await request_statistics(shop, 1, calendar_unit="day", time_zone="Europe")
    (error,) = (await problem(unknown_zone, 400, "invalid_parameter"))["errors"]
    assert (error["pointer"], error["code"]) == ("/time_zone", "not_found")
    for params in (
        {"placed_from": "0001-01-01T00:00:00Z"},
        {"placed_from": "9999-12-31T00:00:00Z", "placed_to": "9999-12-31T23:00:00Z"},
        {"placed_from": "2025-01-01T00:00:00Z"},
    ):
        await problem(await request_statistics(shop, 1, calendar_unit="day", **params), 400, "invalid_parameter")


async def test_oldest_movements_are_omitted_over_the_limit(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    for number in range(5):
        movement = Movement(NOON_MS + number, "EUR", 10**number)
        await shop.store.put(movements_from(movement.at_ms) + b"/1/1", encode(movement))
    monkeypatch.setattr(statistics, "_PAGE_SIZE", 3)
    for limit, revenue in ((5, 11111), (4, 11110)):
        monkeypatch.setattr(statistics, "MOVEMENTS_MAX", limit)
        body = await get_statistics(shop, HOUR_MS)
        assert (body["intervals"][0]["revenue"], body["is_complete"]) == ({"EUR": revenue}, limit == 5)


async def test_oldest_orders_are_omitted_over_the_limit(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    await store_orders(shop.store, 7, [NOON_MS + hour * HOUR_MS + number for hour in (0, 1) for number in range(5)])
    monkeypatch.setattr(statistics, "_PAGE_SIZE", 3)
    monkeypatch.setattr(statistics, "_ORDERS_PER_READ", 2)
    for limit, value, placed in (("ORDERS_MAX", 10, [5, 5]), ("ORDERS_MAX", 9, [4, 5]), ("BYTES_MAX", 300, [0, 1])):
        monkeypatch.setattr(statistics, limit, value)
        body = await get_statistics(shop, 2 * HOUR_MS)
        assert ([interval["placed"] for interval in body["intervals"]], body["is_complete"]) == (
            placed,
            placed == [5, 5],
        )


async def test_statistics_are_read_at_a_single_revision(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    paid_ms = NOON_MS + 9
    await shop.store.txn(
        success=[*order_at(5, "confirmed", paid_ms=paid_ms), *order_at(6, "confirmed", paid_ms=paid_ms)]
    )
    monkeypatch.setattr(statistics, "_PAGE_SIZE", 1)

    async def write_then_read(store: kvstore.Client, ranges: list[kvstore.Range]) -> Any:
        await shop.store.txn(success=[*order_at(4, "expired"), *order_at(5, "cancelled")])
        await shop.store.put(movements_from(paid_ms) + b"/1/1", encode(Movement(paid_ms, "EUR", lost=1)))
        return await read_ranges(store, ranges)

    monkeypatch.setattr(statistics, "read_ranges", write_then_read)
    (interval,) = (await get_statistics(shop, HOUR_MS))["intervals"]
    assert (interval["placed"], interval["paid"], interval["lost"]) == (2, 2, 0)


async def test_statistics_require_staff_and_a_valid_period(shop: Shop) -> None:
    longest_ms = statistics.INTERVALS_MAX * HOUR_MS
    assert len((await get_statistics(shop, longest_ms))["intervals"]) == statistics.INTERVALS_MAX
    for length_ms, minutes, name in (
        (longest_ms + 1, 60, "interval_minutes"),
        (1, 0, "interval_minutes"),
        (-1, 60, "placed_to"),
    ):
        body = await problem(
            await request_statistics(shop, length_ms, interval_minutes=minutes), 400, "invalid_parameter"
        )
        assert body["errors"][0]["pointer"] == f"/{name}"
    for start, end in (
        ("0001-01-01T00:00:00Z", "1970-01-01T01:00:00Z"),
        ("9999-12-31T23:00:00Z", "9999-12-31T23:00:00-09:00"),
    ):
        assert len((await get_statistics(shop, 0, placed_from=start, placed_to=end))["intervals"]) == 1
    await problem(await shop.orders.get(PATH, headers=(await shop.staff()).headers), 400, "invalid_parameter")
    await problem(await shop.orders.get(PATH, headers=(await shop.customer()).headers), 403, "forbidden")
