"""Fills a store with the records of a large shop, through the shop's own functions, and many at a time.

Products are written as an import writes them, with their stock. Orders are written as they stand after their payment or
their delivery, with their addresses and index entries. They have no payments, parcels and history, which no list reads.
So the auditor would not accept this shop.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from functools import cache

from msgspec import Struct

import kvstore
from bench.large_shop import contents
from services.contracts.states import OrderState
from services.orders.catalogue.catalogue import Catalogue
from services.orders.catalogue.inputs import ProductInput
from services.orders.records.orders import Order, OrderLine, StockHeld
from services.orders.rules.draft import creation
from services.orders.staff.index import OrderIndex
from services.shared.store.ids import first_id, now_ms, order_number
from services.shared.store.owners import Service
from services.shared.store.personal_data import SHOP, personal_data

_PRODUCTS_AT_ONCE = 64  # transactions under way. The store commits them together
_BATCHES_AT_ONCE = 4
_BATCH_ORDERS = 150  # with five operations each, in a transaction of at most 1,024
_GOODS_MAX = 5000
_ORDERS_EACH = 4  # of one customer, on average
_HISTORY_MS = 200 * 24 * 3600 * 1000
_NUMBER_SPREAD = 256  # an id has a random part. Without it, all order numbers would end alike

Advance = Callable[[int], None]


class Size(Struct, frozen=True):
    """`to_pack` of the `orders` wait for packing."""

    products: int
    variants: int
    orders: int
    to_pack: int

    @property
    def customers(self) -> int:
        return max(1, self.orders // _ORDERS_EACH)


class Filler:
    """The methods raise `KvError` and `Problem`. `advance` gets the number of things that were just written."""

    def __init__(self, store: kvstore.Client, size: Size) -> None:
        self._store = store
        self._size = size
        self._began_ms = now_ms() - _HISTORY_MS
        self.goods: list[ProductInput] = []  # a sample of the products: those that are ordered and looked for
        self.category_ids: list[int] = []  # of those with products of the sample

    async def products(self, advance: Advance) -> None:
        catalogue = Catalogue(self._store)
        ids = {path: await catalogue.categories.ensure(path, None) for path in contents.CATEGORIES}
        counts = contents.variant_counts(self._size.products, self._size.variants)

        async def write(number: int) -> None:
            given = contents.product_input(number, counts[number], ids)
            stock = {variant.sku: 5 + number % 40 for variant in given.variants if number % 20}
            await catalogue.save(given, None, None, stock=stock, reason="delivery")
            if len(self.goods) < _GOODS_MAX:
                self.goods.append(given)
            advance(counts[number])

        await _each(range(self._size.products), write, _PRODUCTS_AT_ONCE)
        tree = await catalogue.categories.tree()
        self.category_ids = sorted({one.id for given in self.goods for one in tree.path(given.category_ids[0])})

    async def orders(self, advance: Advance) -> None:
        """Write the orders. The products must exist."""
        personal, customer = personal_data(self._store, Service.ORDERS), cache(contents.customer)

        async def write(start: int) -> None:
            numbers = range(start, min(start + _BATCH_ORDERS, self._size.orders))
            operations: list[kvstore.Operation] = []
            for order in map(self.order, numbers):
                operations += creation(order, await personal.encode(customer(order.user_id - 1), SHOP))
            await self._store.txn(success=operations)
            advance(len(numbers))

        await _each(range(0, self._size.orders, _BATCH_ORDERS), write, _BATCHES_AT_ONCE)

    async def index_orders(self, tell: Callable[[], None]) -> None:
        """Do what a running order service does all the time: put new orders into the index for phone calls.
        Call `tell` after each step."""
        index = OrderIndex(self._store)
        while not await index.catch_up():
            tell()

    def order(self, number: int) -> Order:
        """Return an order. The newest ones wait for packing. Its customer has the number `user_id` - 1."""
        size, chance = self._size, random.Random(number)
        created_ms = self._began_ms + _HISTORY_MS * number // size.orders
        order_id = first_id(created_ms) + chance.randrange(_NUMBER_SPREAD)
        sent = int(number < size.orders - size.to_pack)
        chosen = chance.choices(self.goods, k=chance.choice((1, 1, 2, 3)))
        goods = sorted({(one.variants[0].sku, one.name, one.variants[0].price) for one in chosen})
        lines = tuple(OrderLine(sku, name, 1, price, price, sent, sent) for sku, name, price in goods)
        total = sum(line.total for line in lines)
        return Order(
            id=order_id,
            number=order_number(order_id),
            user_id=1 + chance.randrange(size.customers),
            state=OrderState.COMPLETED if sent else OrderState.CONFIRMED,
            currency=contents.CURRENCY,
            lines=lines,
            total=total,
            created_ms=created_ms,
            updated_ms=created_ms,
            stock=StockHeld.ALLOCATED,
            events=1,
            authorised=total,
            captured=total,
        )


async def _each(numbers: range, work: Callable[[int], Awaitable[None]], at_once: int) -> None:
    left = iter(numbers)

    async def take() -> None:
        for number in left:
            await work(number)

    await asyncio.gather(*(take() for _ in range(at_once)))
