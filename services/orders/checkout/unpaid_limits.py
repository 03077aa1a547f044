"""The limits for unpaid orders: no customer can keep the stock from all others without paying.

An order reserves stock before it is paid. So one customer could reserve everything. Whether an order is checked depends
on the stock:

**Ample stock.** The unpaid orders of all customers together hold no more of the product than is left on hand. Then
everybody may order as much as they like. The transaction that places the order proves this without another read: it
succeeds only if at least `stock_margin` pieces stay on hand, and at most `stock_margin` are reserved. `stock_margin` is
half of the sum of both numbers, as this process saw them last. It is 0 if the numbers are not known, or if the product
is scarce.

**Scarce.** Otherwise the customer's orders of the last day are read. (If customers have longer than a day to pay, as by
bank transfer, it is that time.) The unpaid ones among them may hold `unpaid_pieces` of the product, and there may be
`unpaid_orders` of them. Orders that expired or were cancelled without a payment also count, and so does cash on
delivery. So nobody can reserve the goods again and again. The transaction compares the number of the customer's orders,
so two orders at the same time cannot pass together.

**A first order.** In a sale most customers order only once. So the first small order of a customer is placed without
reading others: its transaction compares that there are none. That takes only one round trip.

**Guests** count by their network address. Their number of unpaid orders is limited also if the stock is ample. Each
order holds a use of its coupon and sends a mail, and it costs a stranger nothing.

A product whose stock is not counted is always ample.

A product may have its own limit (`customer_limit`), for one order and for all unpaid orders together. It always
applies, also to orders that cost nothing and so stay unpaid. Without such a limit, free products are not limited.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Final, NamedTuple

import msgspec
from cachetools import FIFOCache

import kvstore
from services.contracts.orders import is_guest
from services.contracts.states import ENDED_EARLY, OrderState
from services.orders.catalogue.catalogue import Catalogue, StoredItem
from services.orders.catalogue.limits import Limits
from services.orders.order.records import Order, OrderLine, StockHeld, decode_order, inverted, order_key, user_orders_of
from services.orders.payments.methods import PaymentMethods
from services.shared.problems import Problem
from services.shared.store.records import read_values

_DAY_MS: Final = 24 * 3600 * 1000
_SCANNED_MAX: Final = 100  # orders of a day; a customer with more has paid most of them
_KNOWN_MAX: Final = 10_000  # customers, some 1 MB; an order of a forgotten customer takes one more round trip
_NOT_PAID: Final = frozenset({OrderState.PENDING_PAYMENT, OrderState.CANCELLING, *ENDED_EARLY})


class _ScarceLine(NamedTuple):
    """An order's line of a scarce product. `free` is the number of pieces that would be allowed without a check,
    because as many would be left for others."""

    line: OrderLine
    customer_limit: int
    free: int


class UnpaidLimits:
    """Checks the limits for unpaid orders. One per process."""

    def __init__(self, store: kvstore.Client, catalogue: Catalogue, limits: Limits, methods: PaymentMethods) -> None:
        self._methods = methods
        self._store = store
        self._catalogue = catalogue
        self._limits = limits
        # Customers who have ordered something scarce here.
        self._known: FIFOCache[int, None] = FIFOCache(_KNOWN_MAX)

    def first_order(self, order: Order, products: Sequence[StoredItem]) -> list[kvstore.Compare]:
        """Return comparisons that hold if this is the customer's first order, so that others need not be read. Return
        none if the customer has ordered here before, or if the order has too many pieces."""
        if order.user_id in self._known:
            return []
        for stored, line in zip(products, order.lines, strict=True):
            # The product's own limit for an order was checked with its price.
            if not (stored.stock_margin or stored.item.customer_limit) and line.quantity > self._limits.unpaid_pieces:
                return []
        self._known[order.user_id] = None
        own, end = _recent(order, self._methods.longest_pay_within_ms)
        return [kvstore.Compare(own, kvstore.Target.COUNT, kvstore.Relation.EQUAL, 0, end)]

    def learn(self, products: Sequence[StoredItem], results: Sequence[kvstore.OperationResult]) -> None:
        """Update `stock_margin` of a placed order's counted products. `results` begins with two results for each:
        the stock on hand and the reserved stock. A scarce product is ample again only if there is twice as much on hand
        as reserved. So this does not change with each order."""
        for stored, on_hand, reserved in zip(products, results[::2], results[1::2], strict=False):
            assert isinstance(on_hand, kvstore.AddResult)
            assert isinstance(reserved, kvstore.AddResult)
            if not (stored.stock_margin or stored.item.customer_limit) and on_hand.value > 2 * reserved.value:
                self._catalogue.learn_stock_margin(stored.item.sku, (on_hand.value + reserved.value) // 2)

    async def allow(
        self, order: Order, products: Sequence[StoredItem]
    ) -> tuple[list[StoredItem], list[kvstore.Compare]]:
        """Check an order of products that may be scarce. Return the products with their present `stock_margin`, and
        comparisons for the order's transaction. Raises `Problem` `unpaid_limit`."""
        own, end = _recent(order, self._methods.longest_pay_within_ms)
        unknown = [at for at, stored in enumerate(products) if not stored.stock_margin]
        keys = [key for at in unknown for key in (products[at].on_hand_key, products[at].reserved_key)]
        result = await self._store.txn(
            success=[kvstore.Range(own, end, limit=_SCANNED_MAX, keys_only=True), *map(kvstore.Range, keys)]
        )
        recent, *numbers = (found for found in result.ranges)
        levels = [int(found.records[0].value) if found.records else 0 for found in numbers]
        looked_at = list(products)
        scarce: list[_ScarceLine] = []
        for at, on_hand, reserved in zip(unknown, levels[::2], levels[1::2], strict=True):
            stored, line = products[at], order.lines[at]
            if not line.is_counted:  # only its own limit applies
                scarce.append(_ScarceLine(line, stored.item.customer_limit, 0))
                continue
            leaves_enough = reserved + line.quantity <= on_hand - line.quantity
            customer_limit = stored.item.customer_limit
            stock_margin = (on_hand + reserved) // 2 if leaves_enough and not customer_limit else 0
            looked_at[at] = msgspec.structs.replace(stored, stock_margin=stock_margin)
            self._catalogue.learn_stock_margin(stored.item.sku, stock_margin)
            is_limited = customer_limit or (order.total and not leaves_enough)
            if is_limited and line.quantity <= on_hand:  # if there is too little stock, the store refuses the order
                scarce.append(_ScarceLine(line, customer_limit, max(0, (on_hand - reserved) // 2)))
        if not scarce and not is_guest(order.user_id):
            return looked_at, []
        await self._check(order, scarce, [int(record.key.rpartition(b"/")[2]) for record in recent.records])
        if recent.more:
            end = recent.records[-1].key + b"\0"
        count = len(recent.records)
        return looked_at, [kvstore.Compare(own, kvstore.Target.COUNT, kvstore.Relation.EQUAL, count, end)]

    async def _check(self, new: Order, scarce: list[_ScarceLine], recent: list[int]) -> None:
        """Check the limits. `recent` are the ids of the customer's recent orders. Raises `Problem` `unpaid_limit`."""
        orders = await read_values(self._store, map(order_key, recent), decode_order)
        unpaid = [
            one
            for one in orders
            if not one.captured and (one.state in _NOT_PAID or one.is_due_on_delivery or not one.total)
        ]
        # An order that has ended counts for a day or the usual time to pay, also if a transfer may take longer.
        since_ms = new.created_ms - max(_DAY_MS, new.expires_ms - new.created_ms)
        unpaid = [one for one in unpaid if one.created_ms >= since_ms or one.stock is not StockHeld.NONE]
        if is_guest(new.user_id) and len(unpaid) >= self._limits.unpaid_orders:
            detail = f"Guests at your network address have {len(unpaid)} recent unpaid orders"
            raise Problem("unpaid_limit", f"{detail}: pay the open ones, or sign in")
        count = sum(one.total > 0 for one in unpaid)
        if count >= self._limits.unpaid_orders:
            detail = f"You have {count} recent unpaid orders, and {scarce[0].line.sku} is scarce"
            raise Problem("unpaid_limit", f"{detail}: pay the open ones, or try again tomorrow")
        holding: Counter[str] = Counter()
        for order in unpaid:
            if order.stock is not StockHeld.NONE:
                holding.update({line.sku: line.quantity for line in order.lines})
        for line, customer_limit, free in scarce:
            held = holding[line.sku]
            limit = customer_limit or self._limits.unpaid_pieces
            if held + line.quantity > limit:
                left = max(0, limit - held, 0 if customer_limit else free)
                detail = f"Unpaid orders may have at most {limit} pieces of {line.sku}, and yours have {held}"
                raise Problem("unpaid_limit", f"{detail}: {f'order at most {left}' if left else 'pay for those first'}")


def _recent(order: Order, pay_within_ms: int) -> tuple[bytes, bytes]:
    """Return the range of the customer's recent orders in the index: its start and its end."""
    own = user_orders_of(order.user_id)
    since_ms = order.created_ms - max(_DAY_MS, order.expires_ms - order.created_ms, pay_within_ms)
    return own, own + inverted(max(0, since_ms)) + b"0"  # after all ids of that millisecond
