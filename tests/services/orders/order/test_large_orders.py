"""Limits keep orders small, but an oversized order can still be read and updated."""

from __future__ import annotations

import json
from typing import Any

import pytest

import kvstore
from services.orders.records.orders import EventRecord, event_key, order_key, part_key
from services.orders.rules import fulfilment_rules
from services.shared.store.records import encode
from tests.support.shop.paid_shop import ADDRESS
from tests.support.shop.shop import Person, Shop, problem

SKU_COUNT = 20
RETURN_COUNT = 3


async def _delivered_order(shop: Shop, staff: Person, buyer: Person) -> tuple[str, list[dict[str, Any]]]:
    skus = [f"prod-{number:03d}-{'x' * 50}" for number in range(SKU_COUNT)]
    for sku in skus:
        await shop.stock(staff, sku, 100, price=0)
    order = await (await shop.order(buyer, dict.fromkeys(skus, 100), ship_to=ADDRESS)).json()
    path = f"/v1/orders/{order['id']}"
    lines = [{"sku": sku, "quantity": 100} for sku in skus]
    parcel = {"lines": lines, "carrier": "Post", "tracking": "P"}
    for suffix, body in (("/shipments", parcel), ("/shipments/1/deliver", None)):
        response = await shop.orders.post(path + suffix, json=body, headers=staff.command_headers())
        assert response.status < 300, await response.text()
    return path, [{"sku": sku, "quantity": 1} for sku in skus]


async def test_open_returns_per_order_are_limited(store: kvstore.Client) -> None:
    async with Shop(store, with_users=False) as shop:
        staff = await shop.staff()
        buyer = await shop.customer()
        path, lines = await _delivered_order(shop, staff, buyer)
        body = {"lines": lines, "reason": "😀" * 500}
        for _ in range(fulfilment_rules.OPEN_RETURNS_MAX):
            response = await shop.orders.post(f"{path}/returns", json=body, headers=buyer.command_headers())
            assert response.status == 201, await response.text()
        extra = await shop.orders.post(f"{path}/returns", json=body, headers=buyer.command_headers())
        await problem(extra, 409, "order_state")
        rejected = await shop.orders.post(
            f"{path}/returns/1/reject", json={"note": "no"}, headers=staff.command_headers()
        )
        assert rejected.status == 200
        extra = await shop.orders.post(f"{path}/returns", json=body, headers=buyer.command_headers())
        assert extra.status == 201


async def test_order_over_the_result_size_limit_can_be_read_and_updated(store: kvstore.Client) -> None:
    """Earlier versions had looser limits, and may have stored such orders."""
    async with Shop(store, with_users=False) as shop:
        staff = await shop.staff()
        buyer = await shop.customer()
        path, lines = await _delivered_order(shop, staff, buyer)
        for _ in range(RETURN_COUNT):
            response = await shop.orders.post(
                f"{path}/returns", json={"lines": lines, "reason": "r"}, headers=buyer.command_headers()
            )
            assert response.status == 201
        order_id = int(path.rpartition("/")[2])
        for number in range(1, RETURN_COUNT + 1):
            key = part_key("return", order_id, number)
            record = await store.get(key)
            assert record is not None
            await store.put(key, json.dumps({**json.loads(record.value), "reason": "r" * 400_000}).encode())
        with pytest.raises(kvstore.Refused, match="result"):
            await store.txn(success=[kvstore.Range(order_key(order_id)), kvstore.Range(b"orders/return/", b"return0")])
        returns = await shop.orders.get(f"{path}/returns", headers=buyer.headers)
        assert [return_["number"] for return_ in await returns.json()] == [1, 2, 3]
        rejected = await shop.orders.post(
            f"{path}/returns/2/reject", json={"note": "no"}, headers=staff.command_headers()
        )
        assert (rejected.status, (await rejected.json())["state"]) == (200, "rejected")


async def test_large_events_are_all_listed_and_streamed(store: kvstore.Client) -> None:
    async with Shop(store, with_users=False) as shop:
        staff = await shop.staff()
        buyer = await shop.customer()
        await shop.stock(staff, "cup", 1)
        order = await (await shop.order(buyer, {"cup": 1})).json()
        last_seq = 8
        for seq in range(2, last_seq + 1):
            event = EventRecord(order["id"], seq, "order.lines_cancelled", 1, {"reason": "r" * 300_000})
            await store.put(event_key(order["id"], seq), encode(event))
        listed_seqs: list[int] = []
        cursor = ""
        while True:
            url = f"/v1/orders/{order['id']}/events?limit=100{cursor}"
            page = await (await shop.orders.get(url, headers=buyer.headers)).json()
            listed_seqs += [entry["seq"] for entry in page["data"]]
            if not page["has_more"]:
                break
            cursor = f"&starting_after={page['next_cursor']}"
        assert listed_seqs == list(range(last_seq, 0, -1))
        streamed_seqs: list[int] = []
        url = f"/v1/orders/{order['id']}/events/stream"
        async with shop.orders.get(url, headers=buyer.headers) as response:
            buffer = b""
            while len(streamed_seqs) < last_seq:
                buffer += await response.content.readany()
                *frames, buffer = buffer.split(b"\n\n")
                streamed_seqs += [int(frame[4 : frame.index(b"\n")]) for frame in frames if frame.startswith(b"id: ")]
        assert streamed_seqs == list(range(1, last_seq + 1))
