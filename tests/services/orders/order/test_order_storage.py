"""To save space, an order's first response and first event are rebuilt on demand instead of being stored."""

from __future__ import annotations

import msgspec
import pytest

from services.orders.records.orders import decode_order, order_key
from services.orders.records.public_events import EVENT_LOG
from services.shared.store.records import encode
from tests.support.shop.paid_shop import PaidShop
from tests.support.shop.shop import Shop

CUPS = {"lines": [{"sku": "cup", "quantity": 2}]}


@pytest.mark.parametrize("price", [0, 1250])
async def test_retry_replays_the_original_response_after_the_order_changes(shop: Shop, price: int) -> None:
    buyer = await shop.customer()
    await shop.stock(await shop.staff(), "cup", 100, price=price)
    headers = buyer.command_headers()
    first = await shop.orders.post("/v1/orders", json=CUPS, headers=headers)
    path = first.headers["Location"]
    key = order_key((await first.json())["id"])
    assert await (await shop.orders.get(path, headers=buyer.headers)).read() == await first.read()
    assert (
        await shop.orders.post(f"{path}/cancel", json={"reason": "no"}, headers=buyer.command_headers())
    ).status == 200
    (record,) = (await shop.store.range(key)).records
    await shop.store.put(key, encode(msgspec.structs.replace(decode_order(record.value), expires_ms=1)))
    retry = await shop.orders.post("/v1/orders", json=CUPS, headers=headers)
    assert (retry.status, retry.headers["Location"], await retry.read()) == (201, path, await first.read())


async def test_first_event_is_listed_and_streamed_exactly_once(paid_shop: PaidShop) -> None:
    order = await paid_shop.place_order()
    path = f"/v1/orders/{order['id']}"
    (first,) = (await paid_shop.get(f"{path}/events"))["data"]
    assert first == {"seq": 1, "type": "order.pending_payment", "at": order["created_at"], "data": {}, "actor": None}
    await paid_shop.shop.orders.post(f"{path}/cancel", json={"reason": "no"}, headers=paid_shop.buyer.command_headers())
    for limit in (1, 2, 3):
        pages = [await paid_shop.get(f"{path}/events?limit={limit}")]
        while pages[-1]["has_more"]:
            pages.append(await paid_shop.get(f"{path}/events?limit={limit}&starting_after={pages[-1]['next_cursor']}"))
        assert [event["seq"] for page in pages for event in page["data"]] == [3, 2, 1]
        assert all(page["data"] for page in pages)
    for last, expected in (("0", [1, 2, 3]), ("1", [2, 3])):
        headers = {**paid_shop.buyer.headers, "Last-Event-ID": last}
        async with paid_shop.shop.orders.get(f"{path}/events/stream", headers=headers) as response:
            lines = (await response.content.readuntil(b"id: 3\n")).splitlines()
        assert [int(line[4:]) for line in lines if line.startswith(b"id: ")] == expected


async def test_new_order_stays_within_its_storage_budget(paid_shop: PaidShop) -> None:
    """Check the size of a new order on each node."""
    order = await paid_shop.place_order()
    (order_record,) = (await paid_shop.shop.store.range(order_key(order["id"]))).records
    records = [
        record
        async for record in paid_shop.shop.store.scan(b"", b"")
        if record.mod_revision == order_record.mod_revision
    ]
    size_bytes = sum(len(record.key) + len(record.value) for record in records)
    print(f"{len(records)} records, {size_bytes} bytes")
    [event_bytes] = [
        len(record.key) + len(record.value) for record in records if record.key.startswith(EVENT_LOG.prefix)
    ]
    assert len(records) == 9
    assert event_bytes < 150
    assert size_bytes - event_bytes < 1400


async def test_completed_order_stays_within_its_storage_budget(paid_shop: PaidShop) -> None:
    """Check the lasting size of an order, excluding records that expire."""

    async def complete_order_and_measure() -> int:
        order = await paid_shop.place_paid_order({"cup": 2})
        await paid_shop.post_ok(
            paid_shop.staff, f"/v1/orders/{order['id']}/shipments", CUPS | {"carrier": "Post", "tracking": "1"}
        )
        await paid_shop.post_ok(paid_shop.staff, f"/v1/orders/{order['id']}/shipments/1/deliver")
        await paid_shop.wait_for_order(order, state="completed")
        records = [
            record
            async for record in paid_shop.shop.store.scan(b"", b"")
            if not record.key.startswith(EVENT_LOG.prefix)
        ]
        return sum(len(record.key) + len(record.value) for record in records if not record.lease)

    before = await complete_order_and_measure()
    size_bytes = await complete_order_and_measure() - before
    print(f"a completed order occupies {size_bytes} bytes")
    assert size_bytes < 6000
