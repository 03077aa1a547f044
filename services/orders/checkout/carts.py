"""Cart storage. Unlike an order, a cart neither reserves stock nor locks in prices.

| key, after `orders/` | holds |
|---|---|
| `cart/{id}` | `Cart` |
| `user-carts/{user}/{inverted id}` | empty: index of a user's carts, newest first |
| `user-active-carts/{user}/{inverted id}` | empty: index of a user's active carts, used to count them |

1. Every update is a compare-and-set on the record's revision, and increments `version`.
2. An ordered cart is read-only, but becomes active again if its order expires or is cancelled. The stored state remains
   `ordered` until the next update, so `read_cart` also reads the order.
3. A cart expires `CART_TTL_S` after its last update, even if it was ordered. Every update rewrites the record and its
   index entries with the same TTL.
4. A cart records each product's name and currency when the product is added. If either changes, the customer must add
   the product again before ordering.

To place an order from a cart, call `read_cart`. In the order's transaction, compare `stored.unchanged` and write
`cart_operations(mark_ordered(stored, order_id))`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Final

import msgspec
from msgspec import Struct

import kvstore
from services.contracts.carts import CartState
from services.contracts.orders import LINES_MAX, SHORT_ORDER_LINES_MAX, LineItem
from services.contracts.states import ABORTED_ORDER_STATES
from services.orders.catalogue.catalogue import product_not_found
from services.orders.checkout.order_size import LINES_BUDGET_BYTES, line_bytes
from services.orders.limited_releases.eligibility import check_started
from services.orders.records.orders import decode_order, order_key
from services.orders.records.products import Item, decode_item, item_key
from services.shared.api.paging import Page, PageQuery, read_page
from services.shared.problems import Problem
from services.shared.store.idempotency import Attempt, IdempotentRequest, Response
from services.shared.store.ids import ID_MAX, IdGenerator, now_ms
from services.shared.store.records import encode, read_values, write

CARTS_MAX: Final = 20  # active carts per user: enough for one per device and a few wish lists
CART_TTL_S: Final = 30 * 24 * 3600.0


class CartLine(LineItem, frozen=True):
    """One product in a cart. `name` is the name that the customer saw, and is empty in guest carts."""

    name: str = ""

    @property
    def size_bytes(self) -> int:
        return line_bytes(self.sku, self.name, self.quantity)


class Cart(Struct, frozen=True, tag_field="v", tag=1):
    """A cart, with one line per product in insertion order.

    All lines share `currency`, which is blank in an empty cart. `order_id` is 0 unless the cart has been ordered.
    """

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
    """A cart and the revision of its record.

    `was_ordered` is true if the cart is active again because its order expired or was cancelled.
    """

    cart: Cart
    revision: int
    was_ordered: bool = False

    @property
    def unchanged(self) -> kvstore.Compare:
        return kvstore.unchanged(cart_key(self.cart.id), self.revision)


decode_cart = msgspec.json.Decoder(Cart).decode


def cart_key(cart_id: int) -> bytes:
    return b"orders/cart/%d" % cart_id


def user_carts_prefix(user_id: int) -> bytes:
    return b"orders/user-carts/%d/" % user_id


def active_carts_prefix(user_id: int) -> bytes:
    return b"orders/user-active-carts/%d/" % user_id


def cart_index_keys(cart: Cart) -> tuple[bytes, bytes]:
    suffix = b"%016d" % (ID_MAX - cart.id)
    return user_carts_prefix(cart.user_id) + suffix, active_carts_prefix(cart.user_id) + suffix


def cart_operations(cart: Cart) -> list[kvstore.Put | kvstore.Delete]:
    """Return the writes that store a cart and its index entries. The caller must compare the cart's revision."""
    user_key, active_key = cart_index_keys(cart)
    lease = kvstore.lease_for(CART_TTL_S)
    return [
        kvstore.Put(cart_key(cart.id), encode(cart), lease=lease),
        kvstore.Put(user_key, b"", lease=lease),
        kvstore.Put(active_key, b"", lease=lease) if cart.state is CartState.ACTIVE else kvstore.Delete(active_key),
    ]


def mark_ordered(stored: StoredCart, order_id: int) -> Cart:
    """Return a copy of the cart in the `ordered` state.

    Reordering does not increment `version`, so the version that the customer saw before the first order stays valid.
    """
    version = stored.cart.version if stored.was_ordered else stored.cart.version + 1
    return msgspec.structs.replace(
        stored.cart, state=CartState.ORDERED, order_id=order_id, version=version, updated_ms=now_ms()
    )


async def read_cart(reader: kvstore.Client | kvstore.Transaction, user_id: int | None, cart_id: int) -> StoredCart:
    """Return one of the user's carts, or any user's if `user_id` is None (for staff). Raises `Problem` `not_found`."""
    record = await reader.get(cart_key(cart_id))
    cart = decode_cart(record.value) if record is not None else None
    # Do not reveal whether the id belongs to another user's cart.
    if record is None or cart is None or user_id not in (None, cart.user_id):
        raise _cart_not_found()
    if cart.state is CartState.ACTIVE:
        return StoredCart(cart, record.mod_revision)
    order = await reader.get(order_key(cart.order_id))
    current = _with_current_state(cart, order)
    return StoredCart(current, record.mod_revision, was_ordered=current is not cart)


def _with_current_state(cart: Cart, order: kvstore.Record | None) -> Cart:
    """Return the cart, reactivated if its order has expired or been cancelled."""
    if order is None or decode_order(order.value).state not in ABORTED_ORDER_STATES:
        return cart
    return msgspec.structs.replace(cart, state=CartState.ACTIVE, order_id=0)


def check_active(cart: Cart) -> None:
    if cart.state is not CartState.ACTIVE:
        detail = f"This cart was checked out as order {cart.order_id}: create a new cart, or cancel that order first"
        raise Problem("cart_ordered", detail)


class Carts:
    def __init__(self, store: kvstore.Client) -> None:
        self._store = store
        self._ids = IdGenerator()

    async def create(self, command: IdempotentRequest, user_id: int, render: Callable[[Cart], bytes]) -> Response:
        """Create an empty cart. `render` builds the response body. Raises `Problem` `too_many_carts`."""
        prefix = active_carts_prefix(user_id)
        end = kvstore.prefix_end(prefix)

        async def prepare(ranges: Sequence[kvstore.RangeResult]) -> Attempt:
            if ranges and ranges[0].count >= CARTS_MAX:
                raise _too_many_carts()
            now = now_ms()
            cart = Cart(self._ids.next(), user_id, CartState.ACTIVE, 1, (), now, now)
            return Attempt(
                Response(201, render(cart), f"/v1/carts/{cart.id}"),
                compare=[
                    kvstore.absent(cart_key(cart.id)),
                    kvstore.Compare(prefix, kvstore.Target.COUNT, kvstore.Relation.LESS, CARTS_MAX, end),
                ],
                success=cart_operations(cart),
                reads=[kvstore.Range(prefix, end, keys_only=True)],
            )

        return await command.run(self._store, prepare)

    async def page(self, user_id: int, query: PageQuery) -> Page[Cart]:
        """Return a page of the user's carts, newest first."""
        prefix = user_carts_prefix(user_id)
        page = await read_page(self._store, prefix, query)
        ids = [ID_MAX - int(record.key[len(prefix) :]) for record in page.data]
        carts = await read_values(self._store, map(cart_key, ids), decode_cart)
        orders = await self._store.get_many([order_key(cart.order_id) for cart in carts])
        return page.with_items(map(_with_current_state, carts, orders))

    async def newest(self, user_id: int) -> StoredCart:
        """Return the user's newest cart. Raises `Problem` `not_found`."""

        async def body(txn: kvstore.Transaction) -> StoredCart:
            records = (await txn.range(prefix=user_carts_prefix(user_id), limit=1)).records
            if not records:
                raise _cart_not_found()
            return await read_cart(txn, user_id, ID_MAX - int(records[0].key.rpartition(b"/")[2]))

        return await self._store.run_transaction(body)  # only a transaction's first read needs a quorum

    async def put_lines(
        self,
        user_id: int,
        cart_id: int,
        quantities: Mapping[str, int],
        check: Callable[[int], None],
        *,
        skip_refused: bool = False,
    ) -> StoredCart:
        """Set quantities by SKU. A quantity of 0 removes the line.

        `check` receives the cart's revision and may raise to reject the update. Raises `Problem`: `not_found`,
        `cart_ordered`, `too_many_carts`, and those of `_build_line` and `_check_size`. With `skip_refused`, lines that
        those two reject are skipped instead.
        """
        skus = [sku for sku, quantity in quantities.items() if quantity]

        async def change(cart: Cart, products: Mapping[str, Item]) -> Cart:
            lines = {line.sku: line for line in cart.lines if quantities.get(line.sku) != 0}
            currency = cart.currency if lines else ""
            size_bytes = sum(line.size_bytes for line in lines.values())
            for sku in skus:
                try:
                    line = _build_line(sku, quantities[sku], products.get(sku), lines, currency)
                    growth_bytes = line.size_bytes - (lines[sku].size_bytes if sku in lines else 0)
                    _check_size(sku, len(lines) + (sku not in lines), size_bytes + growth_bytes)
                except Problem:
                    if not skip_refused:
                        raise
                else:
                    lines[sku] = line
                    size_bytes += growth_bytes
                    currency = products[sku].currency
            if tuple(lines.values()) == cart.lines and currency == cart.currency:
                return cart
            return _next_version(cart, lines=tuple(lines.values()), currency=currency)

        return await self._change(user_id, cart_id, check, change, skus)

    async def delete_line(self, user_id: int, cart_id: int, sku: str, check: Callable[[int], None]) -> StoredCart:
        """Remove a product from the cart. Raises `Problem`: `not_found`, `cart_ordered`, `too_many_carts`."""

        async def change(cart: Cart, _: Mapping[str, Item]) -> Cart:
            lines = tuple(line for line in cart.lines if line.sku != sku)
            if len(lines) == len(cart.lines):
                raise Problem("not_found", f"{sku[:100]} is not in this cart")
            return _next_version(cart, lines=lines, currency=cart.currency if lines else "")

        return await self._change(user_id, cart_id, check, change)

    async def delete(self, user_id: int, cart_id: int, check: Callable[[int], None]) -> None:
        """Delete the cart. `check` works as in `put_lines`. Raises `Problem`: `not_found`, `cart_ordered`."""

        async def body(txn: kvstore.Transaction) -> None:
            stored = await read_cart(txn, user_id, cart_id)
            check(stored.revision)
            check_active(stored.cart)
            for key in (cart_key(cart_id), *cart_index_keys(stored.cart)):
                txn.delete(key)

        await self._store.run_transaction(body)

    async def _change(
        self,
        user_id: int,
        cart_id: int,
        check: Callable[[int], None],
        change: Callable[[Cart, Mapping[str, Item]], Awaitable[Cart]],
        skus: Sequence[str] = (),
    ) -> StoredCart:
        """Update the cart in a transaction.

        `change` receives the cart and the products of `skus`. It returns a new cart, or the same one to skip the write.
        """

        async def read_items() -> list[Item]:
            with self._store.outside():  # a concurrent edit of a product is no different from a later one
                return await read_values(self._store, map(item_key, skus), decode_item)

        async def body(txn: kvstore.Transaction) -> tuple[StoredCart, kvstore.Transaction]:
            stored, items = await asyncio.gather(read_cart(txn, user_id, cart_id), read_items())
            check(stored.revision)
            check_active(stored.cart)
            cart = await change(stored.cart, {item.sku: item for item in items})
            if stored.was_ordered:
                active_carts = await txn.range(prefix=active_carts_prefix(user_id), keys_only=True)
                if active_carts.count >= CARTS_MAX:
                    raise _too_many_carts()
            if cart is not stored.cart:
                write(txn, cart_operations(cart))
            return StoredCart(cart, stored.revision), txn

        stored, txn = await self._store.run_transaction(body)
        return StoredCart(stored.cart, txn.result.revision if txn.result is not None else stored.revision)


def _next_version(cart: Cart, *, lines: tuple[CartLine, ...], currency: str) -> Cart:
    return msgspec.structs.replace(cart, version=cart.version + 1, updated_ms=now_ms(), lines=lines, currency=currency)


def _cart_not_found() -> Problem:
    return Problem("not_found", "The cart does not exist, or you do not have access to it")


def _too_many_carts() -> Problem:
    return Problem("too_many_carts", f"You already have {CARTS_MAX} carts: check out or delete one first")


def _build_line(sku: str, quantity: int, product: Item | None, lines: dict[str, CartLine], currency: str) -> CartLine:
    if product is None:
        raise product_not_found(sku)
    if not product.is_active:
        raise Problem("product_unavailable", f"{sku} is no longer for sale")
    check_started(sku, product.starts_at)
    other_line_count = len(lines) - (sku in lines)
    if other_line_count and product.currency != currency:
        detail = f"The cart is in {currency}, but {sku} is sold in {product.currency}: use a separate cart"
        raise Problem("mixed_currencies", detail)
    return CartLine(sku, quantity, product.name)


def _check_size(sku: str, line_count: int, size_bytes: int) -> None:
    """Raise `Problem` `too_many_lines` if a cart of this size, which includes `sku`, could not be ordered."""
    if line_count > LINES_MAX:
        raise Problem("too_many_lines", f"A cart can contain at most {LINES_MAX} products: add {sku} to another cart")
    if line_count > SHORT_ORDER_LINES_MAX and size_bytes > LINES_BUDGET_BYTES:
        raise Problem("too_many_lines", f"With SKUs and names of this length, the cart is full: add {sku} to another")
