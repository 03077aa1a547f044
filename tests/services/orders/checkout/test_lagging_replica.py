"""The `local` reads of a purchase never hide what another process has written."""

from __future__ import annotations

from typing import Any
from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace

import kvstore
from kvstore.protocol.codec import ReadLevel
from services.orders.checkout.carts import Cart, CartLine, cart_operations, read_cart
from services.orders.records.products import decode_item, item_key
from services.shared.queue.member import QueueMember
from services.shared.store.records import encode
from tests.services.orders.checkout.test_carts import create_cart, get_cart, put_line, shop
from tests.support.shop.shop import Person, Shop, problem

__all__ = ["shop"]


@pytest.fixture(autouse=True)
def _lagging_replica(monkeypatch: pytest.MonkeyPatch) -> None:
    """Serve `local` reads from the oldest state that the store may return: the last one that the client has seen."""
    read = kvstore.Client._read

    def at_revision(request: Any, revision: int) -> Any:
        if isinstance(request, kvstore.Txn):
            return replace(request, success=tuple(at_revision(part, revision) for part in request.success))
        return replace(request, revision=request.revision or revision)

    async def read_oldest(client: kvstore.Client, request: Any, level: int, *arguments: Any) -> object:
        if level != ReadLevel.LOCAL:
            return await read(client, request, level, *arguments)
        # Skip the client's bookkeeping, which would learn the store's current revision from the result.
        return await client._submit_read(at_revision(request, client._revision), level, *arguments).future

    monkeypatch.setattr(kvstore.Client, "_read", read_oldest)
    monkeypatch.setattr(QueueMember, "refresh", AsyncMock())  # its quorum read would end the lag


async def cart_changed_elsewhere(shop: Shop, buyer: Person) -> Cart:
    """Return a cart with two cups, in which the service has seen only one."""
    await shop.stock(await shop.staff(), "cup", 5, price=100)
    path = await create_cart(shop, buyer, cup=1)
    cart = (await read_cart(shop.store, buyer.id, int(path.rpartition("/")[2]))).cart
    cart = replace(cart, version=cart.version + 1, lines=(CartLine("cup", 2),))
    await shop.store.txn(success=cart_operations(cart))
    return cart


async def change_cup_elsewhere(shop: Shop, **fields: object) -> None:
    record = await shop.store.get(item_key("cup"))
    assert record is not None
    await shop.store.put(record.key, encode(replace(decode_item(record.value), **fields)))


async def test_newest_cart_has_the_current_lines_and_prices(shop: Shop) -> None:
    ada = await shop.customer()
    await cart_changed_elsewhere(shop, ada)
    await change_cup_elsewhere(shop, price=300)
    assert (await get_cart(shop, ada, "/v1/carts/newest"))["total"] == 600


async def test_archived_product_cannot_be_added(shop: Shop) -> None:
    ada = await shop.customer()
    cart = await cart_changed_elsewhere(shop, ada)
    await change_cup_elsewhere(shop, is_active=False)
    response = await put_line(shop, ada, f"/v1/carts/{cart.id}", "cup", 3)
    assert (await response.json())["code"] == "product_unavailable"


@pytest.mark.parametrize("total", [100, 200], ids=["comparison fails", "pricing fails"])
async def test_outdated_cart_cannot_be_ordered(shop: Shop, total: int) -> None:
    ada = await shop.customer()
    cart = await cart_changed_elsewhere(shop, ada)
    body = {"cart_id": cart.id, "cart_version": cart.version - 1, "expected_total": total}
    await problem(await shop.orders.post("/v1/orders", json=body, headers=ada.command_headers()), 409, "cart_changed")


async def test_current_cart_can_be_ordered_only_by_its_owner(shop: Shop) -> None:
    ada = await shop.customer()
    bob = await shop.customer()
    cart = await cart_changed_elsewhere(shop, ada)
    body = {"cart_id": cart.id, "cart_version": cart.version}
    await get_cart(shop, ada, "/v1/carts/newest")
    await problem(await shop.orders.post("/v1/orders", json=body, headers=bob.command_headers()), 404, "not_found")


async def test_cart_can_be_ordered_before_the_replica_has_its_version(shop: Shop) -> None:
    ada = await shop.customer()
    cart = await cart_changed_elsewhere(shop, ada)
    body = {"cart_id": cart.id, "cart_version": cart.version, "expected_total": 200}
    assert (await shop.orders.post("/v1/orders", json=body, headers=ada.command_headers())).status == 201
