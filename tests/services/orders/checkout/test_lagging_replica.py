"""The `local` reads of a purchase never hide what another process has written."""

from __future__ import annotations

from typing import Any
from unittest.mock import AsyncMock, patch

import pytest
from msgspec.structs import replace

import kvstore
from kvstore.client.submitter import Submitter
from kvstore.client.transport.pool import Route
from kvstore.protocol.codec import ReadLevel
from services.orders.checkout.carts import Cart, CartLine, Carts, cart_operations, read_cart
from services.orders.records.products import decode_item, item_key
from services.shared.queue.member import QueueMember
from services.shared.store.records import encode
from tests.services.orders.checkout.shopping import create_cart, get_cart, put_line
from tests.services.orders.without_users import shop
from tests.support.shop.shop import Person, Shop

__all__ = ["shop"]


@pytest.fixture(autouse=True)
def _lagging_replica(monkeypatch: pytest.MonkeyPatch) -> None:
    """Serve `local` reads from the oldest state that the store may return: the last one that the client has seen."""
    read = Submitter.read

    def at_revision(request: Any, revision: int) -> Any:
        if isinstance(request, kvstore.Txn):
            return replace(request, success=tuple(at_revision(part, revision) for part in request.success))
        return replace(request, revision=request.revision or revision)

    async def read_oldest(submitter: Submitter, request: Any, level: int, *arguments: Any) -> object:
        if level != ReadLevel.LOCAL:
            return await read(submitter, request, level, *arguments)
        # Skip the client's bookkeeping, which would learn the store's current revision from the result.
        return await submitter.submit_read(at_revision(request, submitter.revision), level, *arguments[:3]).future

    monkeypatch.setattr(Submitter, "read", read_oldest)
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


async def test_carts_are_changed_and_ordered_without_a_replica(shop: Shop) -> None:
    """A replica may be frozen, which would delay the order, or have diverged, which would change its lines."""
    ada = await shop.customer()
    await cart_changed_elsewhere(shop, ada)
    carts = Carts(shop.orders_store)
    with patch.object(shop.orders_store._submitter, "read", wraps=shop.orders_store._submitter.read) as read:
        newest = await carts.newest(ada.id)
        cart = (await carts.put_lines(ada.id, newest.cart.id, {"cup": 3}, lambda _: None)).cart
        body = {"cart_id": cart.id, "cart_version": cart.version, "expected_total": 300}
        assert (await shop.orders.post("/v1/orders", json=body, headers=ada.command_headers())).status == 201
    assert {call.args[4] for call in read.call_args_list} == {Route.ANY}
