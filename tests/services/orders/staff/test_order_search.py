from __future__ import annotations

from urllib.parse import quote

import pytest

from services.contracts.states import OrderState
from services.orders.records.orders import Order
from services.orders.staff.search import CANDIDATES_MAX
from services.shared.store.ids import IdGenerator, first_id, order_number, parse_timestamp, timestamp
from tests.services.orders.staff.searching import NOON, Search, assert_query_rejected, order_writes, store_orders, to_ms
from tests.support.shop.shop import Person, Shop, problem

pytestmark = pytest.mark.integration

DAY_MS = 24 * 3600 * 1000


async def test_period_includes_its_start_and_excludes_its_end(shop: Shop) -> None:
    """Adjacent periods partition orders to the millisecond, even if an id was generated just before the boundary."""
    staff = await shop.staff()
    noon = to_ms(NOON)
    ada_orders = await store_orders(shop.store, 7, [noon - 1, noon, noon + 1, noon + DAY_MS])
    eve_orders = await store_orders(shop.store, 8, [noon - DAY_MS, noon + 2])
    boundary_id = first_id(noon) - 1  # generated one millisecond earlier
    order = Order(boundary_id, order_number(boundary_id), 7, OrderState.EXPIRED, "EUR", (), 5, noon)
    await shop.store.txn(success=order_writes(order))
    search = Search(shop, staff)
    newest_first = [
        ada_orders[3],
        eve_orders[1],
        ada_orders[2],
        ada_orders[1],
        boundary_id,
        ada_orders[0],
        eve_orders[0],
    ]
    for limit in (1, 2, 100):
        assert await search(limit=limit, placed_from=NOON) == newest_first[:5]
        assert await search(limit=limit, placed_to=NOON) == newest_first[5:]
        assert search.pages == ([1, 1] if limit == 1 else [2])  # orders from just after noon are scanned too
        assert await search(limit=limit, placed_from=NOON, placed_to=timestamp(noon + 2)) == newest_first[2:5]
        assert await search(limit=limit, placed_from=NOON, placed_to=NOON) == []
        assert await search(limit=limit, placed_from=NOON, placed_to=timestamp(noon + 2), user_id=8) == []
        assert await search(limit=limit, placed_from=NOON, placed_to=timestamp(noon + 3), user_id=8) == [eve_orders[1]]
        assert sorted(await search(limit=limit, placed_from=NOON, placed_to=timestamp(noon + 1), user_id=7)) == [
            boundary_id, ada_orders[1],
        ]  # fmt: skip
        assert await search(limit=limit, placed_from=NOON, state="expired") == [boundary_id]
    assert await search(placed_from=NOON, number=order_number(ada_orders[0])) == []
    assert await search(placed_to=NOON, number=order_number(ada_orders[0])) == [ada_orders[0]]
    for query in ({"placed_from": "9999-12-31T23:59:59-23:59"}, {"placed_to": "0001-01-01T00:00:00+23:59"}):
        assert await search(**query) == await search(**query, user_id=7) == []
    for query in ({"placed_to": "9999-12-31T23:59:59-23:59"}, {"placed_from": "0001-01-01T00:00:00+23:59"}):
        assert await search(**query) == newest_first
        assert len(await search(**query, user_id=7)) == 5
    assert await Search(shop, Person(8, "", (await shop.customer()).token))(placed_from=NOON) == []


@pytest.mark.parametrize("skew_ms", [-3000, 3000])
async def test_search_uses_created_at_rather_than_the_time_in_the_id(shop: Shop, skew_ms: int) -> None:
    """The two differ if the process stalled in between, or if its clock was set back."""
    noon = to_ms(NOON)
    order_id = first_id(noon + skew_ms)
    state = OrderState.CONFIRMED
    order = Order(order_id, order_number(order_id), 7, state, "EUR", (), 5, noon)
    await shop.store.txn(success=order_writes(order))
    search = Search(shop, await shop.staff())
    for filters in ({}, {"user_id": 7}):
        for start, end, ids in ((-1, 0, []), (0, 1, [order_id]), (1, 2, [])):
            period = {"placed_from": timestamp(noon + start), "placed_to": timestamp(noon + end)}
            assert await search(**period, **filters) == ids


async def test_customers_can_filter_their_orders_by_time_and_product(shop: Shop) -> None:
    staff = await shop.staff()
    ada = await shop.customer()
    eve = await shop.customer()
    await shop.stock(staff, "cup", 9)
    await shop.stock(staff, "pot", 9)
    placed = [await (await shop.order(person, lines)).json() for person, lines in (
        (ada, {"cup": 1}), (ada, {"cup": 1, "pot": 1}), (eve, {"pot": 1}), (ada, {"pot": 1}),
    )]  # fmt: skip
    search = Search(shop, ada)
    start = placed[1]["created_at"]
    end = placed[3]["created_at"]
    own = [order for order in reversed(placed) if order["user_id"] == ada.id]
    assert await search(placed_from=start, placed_to=end) == [
        order["id"] for order in own if start <= order["created_at"] < end
    ]
    assert await search(sku="pot") == [placed[3]["id"], placed[1]["id"]]
    assert await Search(shop, staff)(sku="pot") == [placed[number]["id"] for number in (3, 2, 1)]
    assert await Search(shop, staff)(sku="lid") == []


async def test_search_of_an_old_period_skips_newer_index_entries(shop: Shop) -> None:
    """The first page is full even though there are more than `CANDIDATES_MAX` newer orders."""
    staff = await shop.staff()
    noon = to_ms(NOON)
    old = await store_orders(shop.store, 7, [noon + number for number in range(5)])
    await store_orders(shop.store, 7, [noon + DAY_MS + number for number in range(CANDIDATES_MAX + 10)])
    search = Search(shop, staff)
    for filters in ({}, {"state": "pending_payment"}, {"user_id": 7}):
        assert await search(limit=2, placed_to="2026-03-02T00:00:00Z", **filters) == old[::-1]
        assert search.pages == [2, 2, 1]
        assert (
            await search(limit=2, placed_from="2026-02-01T00:00:00Z", placed_to=timestamp(noon + 3), **filters)
            == old[2::-1]
        )


@pytest.mark.parametrize(
    ("text", "at_ms"),
    [
        ("1970-01-01T00:00:00Z", 0),
        ("2026-03-01T13:00:00+01:00", 1_772_366_400_000),
        ("2026-03-01t12:00:00.5z", 1_772_366_400_500),
        ("2026-03-01T12:00:00.0001-00:00", 1_772_366_400_001),  # rounded up to a whole millisecond
        ("2026-03-01T12:00:00.000000000Z", 1_772_366_400_000),
        ("1969-12-31T23:59:59.9995Z", 0),
        ("2026-02-29T00:00:00Z", None),
    ],
)
def test_parse_timestamp(text: str, at_ms: int | None) -> None:
    assert parse_timestamp(text) == at_ms


def test_first_id_is_the_lowest_id_for_its_millisecond() -> None:
    at_ms = to_ms(NOON)
    assert IdGenerator(lambda: at_ms, lambda bits: 0).next() == first_id(at_ms)
    assert IdGenerator(lambda: at_ms - 1, lambda bits: 2**bits - 1).next() < first_id(at_ms)


async def test_invalid_timestamps_are_rejected(shop: Shop) -> None:
    texts = [
        "", "today", "1767225600", "2026-03-01", "2026-03-01T12:00:00", "2026-03-01 12:00:00Z", "2026-03-01T12:00Z",
        "2026-03-01T12:00:00,5Z", "2026-13-01T12:00:00Z", "2026-03-01T24:00:00Z", "2026-03-01T12:00:60Z",
        "2026-02-30T12:00:00Z", "0000-01-01T00:00:00Z", "2026-03-01T12:00:00+0100", "2026-03-01T12:00:00Z\n",
        "٢026-03-01T12:00:00Z",
    ]  # fmt: skip
    customer = await shop.customer()
    for name in ("placed_from", "placed_to"):
        for text in texts:
            await assert_query_rejected(shop, customer, f"{name}={quote(text)}", f"/{name}", "invalid_value")


async def test_period_that_ends_before_it_starts_is_rejected(shop: Shop) -> None:
    later = timestamp(to_ms(NOON) + 1)
    await assert_query_rejected(
        shop, await shop.staff(), f"placed_from={later}&placed_to={NOON}", "/placed_to", "not_combinable"
    )
    # An offset's plus sign becomes a space if it is not escaped.
    await assert_query_rejected(
        shop, await shop.staff(), "placed_from=2026-03-01T12:00:00+01:00", "/placed_from", "invalid_value"
    )  # fmt: skip


async def test_each_page_scans_a_bounded_number_of_orders(shop: Shop) -> None:
    staff = await shop.staff()
    noon = to_ms(NOON)
    pots = await store_orders(shop.store, 7, [noon, noon + CANDIDATES_MAX // 2], "pot")
    await store_orders(shop.store, 7, [noon + number for number in range(1, CANDIDATES_MAX + 10)])
    search = Search(shop, staff)
    for filters in ({}, {"state": "pending_payment"}, {"user_id": 7}):
        assert await search(sku="pot", limit=5, **filters) == pots[::-1]
        assert search.pages == [1, 1]
        assert await search(sku="pot", limit=1, **filters) == pots[::-1]
        assert await search(sku="pan", **filters) == []
        assert search.pages == [0, 0]
        assert await search(sku="pot", placed_to=timestamp(noon + 2), **filters) == pots[:1]
        # The per-user index has exact timestamps, whereas an id is accurate only to a few seconds.
        assert search.pages == ([1] if "user_id" in filters else [0, 1])


@pytest.mark.parametrize("sku", ["", " a", "..", "x" * 101, "a\nb"])
async def test_invalid_sku_is_rejected(shop: Shop, sku: str) -> None:
    await assert_query_rejected(shop, await shop.staff(), f"sku={quote(sku, safe='')}", "/sku", "invalid_value")


async def test_staff_can_filter_orders_by_customer(shop: Shop) -> None:
    staff = await shop.staff()
    await shop.stock(staff, "cup", 9)
    ada = await shop.customer()
    eve = await shop.customer()
    placed = [await (await shop.order(person, {"cup": 1})).json() for person in (ada, eve, ada)]
    search = Search(shop, staff)
    assert await search(user_id=ada.id, limit=1) == [placed[2]["id"], placed[0]["id"]]
    assert await search(user_id=eve.id) == [placed[1]["id"]]
    # Filters are combined with AND.
    assert await search(user_id=ada.id, number=placed[0]["number"]) == [placed[0]["id"]]
    assert await search(user_id=ada.id, number=placed[1]["number"]) == []
    assert await search(user_id=ada.id, state="cancelled") == []
    assert await search(user_id=ada.id, sku="cup", placed_from=placed[2]["created_at"]) == [
        order["id"] for order in placed[::-2] if order["created_at"] >= placed[2]["created_at"]
    ]
    assert await search(user_id=ada.id, needs_attention="true") == []
    await problem(await shop.orders.get(f"/v1/orders?user_id={ada.id}", headers=eve.headers), 403, "forbidden")


async def test_cursor_from_another_query_cannot_escape_the_filters(shop: Shop) -> None:
    staff = await shop.staff()
    noon = to_ms(NOON)
    ids = await store_orders(shop.store, 7, [noon, noon + 1, noon + DAY_MS])
    page = await (await shop.orders.get("/v1/orders?limit=1", headers=staff.headers)).json()
    assert page["data"][0]["id"] == ids[2]
    for filters in ({}, {"user_id": "7"}):
        for cursor, expected in ((page["next_cursor"], None), ("__8", []), ("AAAA", [ids[1], ids[0]])):
            query = {"placed_from": NOON, "placed_to": timestamp(noon + 2), "starting_after": cursor, **filters}
            response = await shop.orders.get("/v1/orders", params=query, headers=staff.headers)
            assert response.status == 200
            actual = [order["id"] for order in (await response.json())["data"]]
            assert actual == expected if expected is not None else set(actual) <= set(ids[:2])
