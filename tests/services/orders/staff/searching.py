"""Writes orders directly to the store, and searches for them as staff."""

from __future__ import annotations

from typing import Any

import kvstore
from services.contracts.states import OrderState
from services.orders.order.writes import new_order_writes
from services.orders.records.orders import Order, OrderLine, ShipTo, order_key, order_state_key, user_order_key
from services.shared.store.ids import first_id, order_number, parse_timestamp
from services.shared.store.owners import Service
from services.shared.store.personal_data import SHOP, personal_data
from services.shared.store.records import encode
from tests.support.shop.shop import Person, Shop, problem

NOON = "2026-03-01T12:00:00Z"


async def write_orders(store: kvstore.Client, ids: range) -> None:
    writes = []
    for order_id in ids:
        lines = (OrderLine("cup", "Cup", 1, 5, 5),)
        order = Order(
            order_id, order_number(order_id), 7, OrderState.CONFIRMED, "EUR", lines, 5, 0, captured=order_id % 2 * 5
        )
        ship_to = ShipTo(f"Name{order_id % 10} Smith", "", "", "", "", "", "GB", "")
        writes += new_order_writes(order, await personal_data(store, Service.ORDERS).encode(ship_to, SHOP))
    await store.txn(success=writes)


def to_ms(text: str) -> int:
    at_ms = parse_timestamp(text)
    assert at_ms is not None
    return at_ms


def order_writes(order: Order) -> list[kvstore.Operation]:
    return [
        kvstore.Put(order_key(order.id), encode(order)),
        kvstore.Put(user_order_key(order.user_id, order.id, order.created_ms), b""),
        kvstore.Put(order_state_key(order.state, order.id), b""),
    ]


async def store_orders(store: kvstore.Client, user_id: int, timestamps_ms: list[int], sku: str = "cup") -> list[int]:
    """Store a minimal searchable order for each timestamp, and return the ids."""
    ids: list[int] = []
    for start in range(0, len(timestamps_ms), 200):
        puts: list[kvstore.Operation] = []
        for created_ms in timestamps_ms[start : start + 200]:
            order_id = first_id(created_ms) + len(ids) % 1000
            state = OrderState.PENDING_PAYMENT
            order = Order(
                order_id, order_number(order_id), user_id, state, "EUR", (OrderLine(sku, sku, 1, 5, 5),), 5, created_ms
            )
            puts += order_writes(order)
            ids.append(order_id)
        await store.txn(success=puts)
    return ids


class Search:
    """Run a search as `person` and follow all its pages. `pages` records the size of each page."""

    def __init__(self, shop: Shop, person: Person) -> None:
        self._shop = shop
        self._person = person
        self.pages: list[int] = []

    async def __call__(self, **query: Any) -> list[int]:
        self.pages = []
        ids = []
        cursor = None
        while True:
            params = {**query, **({"starting_after": cursor} if cursor else {})}
            response = await self._shop.orders.get("/v1/orders", params=params, headers=self._person.headers)
            assert response.status == 200, await response.text()
            page = await response.json()
            assert page["has_more"] is (page["next_cursor"] is not None)
            self.pages.append(len(page["data"]))
            ids += [order["id"] for order in page["data"]]
            cursor = page["next_cursor"]
            if cursor is None:
                return ids


async def assert_query_rejected(shop: Shop, person: Person, query: str, pointer: str, code: str) -> None:
    response = await shop.orders.get(f"/v1/orders?{query}", headers=person.headers)
    body = await problem(response, 400, "invalid_parameter")
    assert [(error["in"], error["pointer"], error["code"]) for error in body["errors"]] == [("query", pointer, code)]
