"""Carts: the products that a customer wants to buy. A cart reserves no stock and fixes no price; an order does both.

| key, after `orders/` | holds |
|---|---|
| `cart/{id}` | `Cart` |
| `user-carts/{user}/{inverted id}` | nothing: the key lists a cart of the user, newest first |
| `user-active-carts/{user}/{inverted id}` | nothing: the same for active carts, so that they can be counted |

Rules
1. A change compares the revision of the record that it read, so no change is lost. Each one raises `version` by one.
2. An ordered cart cannot change while its order lives. If the order expires or is cancelled, the cart is active again.
   Its record still says `ordered` until the next change. So `read_cart` also reads the order.
3. A cart ends `KEPT_S` after its last change, whether it was ordered or not. The record and its two list entries have
   the same TTL, and each change writes all of them again.
4. A line keeps the name that the product had when it was put into the cart. The cart keeps the currency. If the shop
   has changed either of them, the customer must put the product into the cart again before it can be ordered.

To place an order from a cart, call `read_cart`. In the order's transaction compare `stored.unchanged`, and write
`cart_operations(ordered(stored, order_id))`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Final

import msgspec
from msgspec import Struct

import kvstore
from services.contracts.carts import CartState
from services.contracts.orders import LINES_MAX, LineItem
from services.contracts.states import ENDED_EARLY
from services.orders.catalogue.catalogue import product_not_found
from services.orders.records.orders import decode_order, order_key
from services.orders.records.products import Item, decode_item, item_key
from services.shared.api.paging import Page, PageQuery, read_page
from services.shared.problems import Problem
from services.shared.store.idempotency import Attempt, IdempotentRequest, Response
from services.shared.store.ids import ID_MAX, Ids, now_ms
from services.shared.store.records import encode, read_values, write

CARTS_MAX: Final = 20  # active carts of a user: one for each device and a few wish lists
KEPT_S: Final = 30 * 24 * 3600.0


class CartLine(LineItem, frozen=True):
    """One product in a cart. `name` is the name that the customer saw. The cart of a guest does not have it."""

    name: str = ""


class Cart(Struct, frozen=True, tag_field="v", tag=1):
    """A cart. `lines` has one line for each product, in the order in which they were added. `currency` is that of all
    lines, or empty if there are none. `order_id` is 0 if the cart was not ordered."""

    id: int
    user_id: int
    state: CartState
    version: int
    lines: tuple[CartLine, ...]
    created_ms: int
    updated_ms: int
    currency: str = ""
    order_id: int = 0


class StoredCart(Struct, frozen=True):
    """A cart with the revision of its record. `was_ordered` is true if the record names an order that has expired or
    was cancelled. Then `cart` is active again."""

    cart: Cart
    revision: int
    was_ordered: bool = False

    @property
    def unchanged(self) -> kvstore.Compare:
        """A comparison that holds while nobody has changed the cart."""
        return kvstore.unchanged(cart_key(self.cart.id), self.revision)


decode_cart = msgspec.json.Decoder(Cart).decode


def cart_key(cart_id: int) -> bytes:
    return b"orders/cart/%d" % cart_id


def carts_of(user_id: int) -> bytes:
    return b"orders/user-carts/%d/" % user_id


def active_carts_of(user_id: int) -> bytes:
    return b"orders/user-active-carts/%d/" % user_id


def list_keys(cart: Cart) -> tuple[bytes, bytes]:
    """Return the cart's keys in the list of all carts and in the list of active carts."""
    end = b"%016d" % (ID_MAX - cart.id)
    return carts_of(cart.user_id) + end, active_carts_of(cart.user_id) + end


def cart_operations(cart: Cart) -> list[kvstore.Put | kvstore.Delete]:
    """Return the writes of a changed cart and its list entries. The transaction must compare the revision of the cart
    that was read."""
    own, active = list_keys(cart)
    lease = kvstore.lease_for(KEPT_S)
    return [
        kvstore.Put(cart_key(cart.id), encode(cart), lease=lease),
        kvstore.Put(own, b"", lease=lease),
        kvstore.Put(active, b"", lease=lease) if cart.state is CartState.ACTIVE else kvstore.Delete(active),
    ]


def ordered(stored: StoredCart, order_id: int) -> Cart:
    """Return the cart as an order leaves it. Ordering it again does not raise `version`: so the version that the
    customer saw before the first order is still valid."""
    version = stored.cart.version + (not stored.was_ordered)
    return msgspec.structs.replace(
        stored.cart, state=CartState.ORDERED, order_id=order_id, version=version, updated_ms=now_ms()
    )


async def read_cart(reader: kvstore.Client | kvstore.Transaction, user_id: int | None, cart_id: int) -> StoredCart:
    """Return a cart of the user, or any cart if `user_id` is None (for staff). Raises `Problem` `not_found`, also if
    the cart is another user's."""
    record = await reader.get(cart_key(cart_id))
    cart = decode_cart(record.value) if record is not None else None
    # The response must not tell whether another user has a cart with this id.
    if record is None or cart is None or user_id not in (None, cart.user_id):
        raise Problem("not_found", "There is no such cart, or you may not read it")
    if cart.state is CartState.ACTIVE:
        return StoredCart(cart, record.mod_revision)
    order = await reader.get(order_key(cart.order_id))
    now = _as_of(cart, order)
    return StoredCart(now, record.mod_revision, was_ordered=now is not cart)


def _as_of(cart: Cart, order: kvstore.Record | None) -> Cart:
    """Return an ordered cart with its true state: active again if `order`, the record of its order, has ended early."""
    if order is None or decode_order(order.value).state not in ENDED_EARLY:
        return cart
    return msgspec.structs.replace(cart, state=CartState.ACTIVE, order_id=0)


def check_active(cart: Cart) -> None:
    """Raises `Problem` `cart_ordered`."""
    if cart.state is not CartState.ACTIVE:
        detail = f"The cart was ordered as order {cart.order_id}. Create a new cart, or cancel that order first"
        raise Problem("cart_ordered", detail)


class Carts:
    """Reads and changes carts. One per process."""

    def __init__(self, store: kvstore.Client) -> None:
        self._store = store
        self._ids = Ids()

    async def create(self, command: IdempotentRequest, user_id: int, body: Callable[[Cart], bytes]) -> Response:
        """Create an empty cart. `body` makes the body of the response. Raises `Problem` `too_many_carts`."""
        active = active_carts_of(user_id)
        end = kvstore.prefix_end(active)

        async def prepare(found: Sequence[kvstore.RangeResult]) -> Attempt:
            if found and found[0].count >= CARTS_MAX:
                raise _too_many_carts()
            now = now_ms()
            cart = Cart(self._ids.next(), user_id, CartState.ACTIVE, 1, (), now, now)
            return Attempt(
                Response(201, body(cart), f"/v1/carts/{cart.id}"),
                compare=[
                    kvstore.absent(cart_key(cart.id)),
                    kvstore.Compare(active, kvstore.Target.COUNT, kvstore.Relation.LESS, CARTS_MAX, end),
                ],
                success=cart_operations(cart),
                reads=[kvstore.Range(active, end, keys_only=True)],
            )

        return await command.run(self._store, prepare)

    async def page(self, user_id: int, query: PageQuery) -> Page[Cart]:
        """Return a page of the user's carts, the newest first."""
        prefix = carts_of(user_id)
        page = await read_page(self._store, prefix, query)
        ids = [ID_MAX - int(record.key[len(prefix) :]) for record in page.data]
        carts = await read_values(self._store, map(cart_key, ids), decode_cart)
        orders = await self._store.get_many([order_key(cart.order_id) for cart in carts])
        return page.with_items(map(_as_of, carts, orders))

    async def newest_id(self, user_id: int) -> int:
        """Return the id of the cart that the user has created last, or 0, which no cart has."""
        listed = (await self._store.range(prefix=carts_of(user_id), limit=1)).records
        return ID_MAX - int(listed[0].key.rpartition(b"/")[2]) if listed else 0

    async def put_lines(
        self,
        user_id: int,
        cart_id: int,
        quantities: Mapping[str, int],
        check: Callable[[int], None],
        *,
        skip_refused: bool = False,
    ) -> StoredCart:
        """Set the quantities of products in the cart, by SKU. 0 removes a product. `check` is called with the cart's
        revision, and may raise to refuse the change. Raises `Problem`: `not_found` and `cart_ordered` for the cart,
        `too_many_carts`, and those of `_line_for`. With `skip_refused`, such a line is left as it was instead."""
        # The products are not compared. If one changes at this moment, the cart shows that as after any later change.
        wanted = [sku for sku, quantity in quantities.items() if quantity]
        products = {one.sku: one for one in await read_values(self._store, map(item_key, wanted), decode_item)}

        def change(cart: Cart) -> Cart:
            lines = {line.sku: line for line in cart.lines if quantities.get(line.sku) != 0}
            currency = cart.currency if lines else ""
            for sku in wanted:
                try:
                    lines[sku] = _line_for(sku, quantities[sku], products.get(sku), lines, currency)
                except Problem:
                    if not skip_refused:
                        raise
                else:
                    currency = products[sku].currency
            if tuple(lines.values()) == cart.lines and currency == cart.currency:
                return cart
            return _changed(cart, lines=tuple(lines.values()), currency=currency)

        return await self._change(user_id, cart_id, check, change)

    async def delete_line(self, user_id: int, cart_id: int, sku: str, check: Callable[[int], None]) -> StoredCart:
        """Remove a product from the cart. `check` works as in `put_lines`. Raises `Problem`: `not_found` (cart or
        line), `cart_ordered`, `too_many_carts`."""

        def change(cart: Cart) -> Cart:
            lines = tuple(one for one in cart.lines if one.sku != sku)
            if len(lines) == len(cart.lines):
                raise Problem("not_found", f"{sku[:100]} is not in this cart")
            return _changed(cart, lines=lines, currency=cart.currency if lines else "")

        return await self._change(user_id, cart_id, check, change)

    async def delete(self, user_id: int, cart_id: int, check: Callable[[int], None]) -> None:
        """Delete the cart. `check` works as in `put_lines`. Raises `Problem`: `not_found`, `cart_ordered`."""

        async def body(txn: kvstore.Transaction) -> None:
            stored = await read_cart(txn, user_id, cart_id)
            check(stored.revision)
            check_active(stored.cart)
            for key in (cart_key(cart_id), *list_keys(stored.cart)):
                txn.delete(key)

        await self._store.run_transaction(body)

    async def _change(
        self,
        user_id: int,
        cart_id: int,
        check: Callable[[int], None],
        change: Callable[[Cart], Cart],
    ) -> StoredCart:
        """Change the cart in a transaction. `change` returns the changed cart, or the same object for no change."""

        async def body(txn: kvstore.Transaction) -> tuple[StoredCart, kvstore.Transaction]:
            stored = await read_cart(txn, user_id, cart_id)
            check(stored.revision)
            check_active(stored.cart)
            cart = change(stored.cart)
            if stored.was_ordered:
                found = await txn.range(prefix=active_carts_of(user_id), keys_only=True)
                if found.count >= CARTS_MAX:
                    raise _too_many_carts()
            if cart is not stored.cart:
                write(txn, cart_operations(cart))
            return StoredCart(cart, stored.revision), txn

        stored, txn = await self._store.run_transaction(body)
        return StoredCart(stored.cart, txn.result.revision if txn.result is not None else stored.revision)


def _changed(cart: Cart, **fields: object) -> Cart:
    return msgspec.structs.replace(cart, version=cart.version + 1, updated_ms=now_ms(), **fields)


def _too_many_carts() -> Problem:
    return Problem("too_many_carts", f"You have {CARTS_MAX} carts: order or delete one first")


def _line_for(sku: str, quantity: int, product: Item | None, lines: dict[str, CartLine], currency: str) -> CartLine:
    """Return the line of a product for a cart that has these lines and this currency. Raises `Problem`: `not_found`,
    `product_unavailable`, `mixed_currencies`, `too_many_lines`."""
    if product is None:
        raise product_not_found(sku)
    if not product.is_active:
        raise Problem("product_unavailable", f"{sku} is not for sale any more")
    others = len(lines) - (sku in lines)
    if others and product.currency != currency:
        detail = f"The cart is in {currency}, and {sku} is sold in {product.currency}: use another cart for it"
        raise Problem("mixed_currencies", detail)
    if others >= LINES_MAX:
        raise Problem("too_many_lines", f"A cart may have at most {LINES_MAX} products: use another cart for {sku}")
    return CartLine(sku, quantity, product.name)
