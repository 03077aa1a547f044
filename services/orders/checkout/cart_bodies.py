"""Cart and quote responses, with current prices, stock levels and any problems that would prevent an order.

Quotes are advisory, because placing an order checks prices and stock again. They are read from a replica and may be a
second old. A shortage is confirmed with a quorum read, since the customer may have just released that stock.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Final, NamedTuple

from msgspec.structs import asdict, replace

import kvstore
from kvstore.unstable import max_staleness
from services.contracts.carts import (
    CartBody,
    CartItemBody,
    CartLineBody,
    CartState,
    LineProblem,
    QuoteBody,
    QuoteProblem,
)
from services.orders.catalogue.limits import Limits
from services.orders.checkout.carts import Cart, CartLine
from services.orders.checkout.unpaid_budget import BUDGET_KEY, budget_from_record, reservable_units
from services.orders.prices.calculation import PriceResult
from services.orders.prices.pricing import Pricing, Shopper
from services.orders.records.orders import TOTAL_MAX
from services.orders.records.products import (
    Item,
    Product,
    available_units,
    decode_item,
    decode_product,
    item_key,
    on_hand_key,
    product_key,
    reserved_key,
)
from services.orders.records.stock import alert_if_reserved
from services.orders.records.unpaid_counts import product_count_key
from services.shared.problems import Problem
from services.shared.store.ids import now_ms
from services.shared.store.records import STALENESS_MAX_S, body_of, read_values

_EMPTY_QUOTE: Final = QuoteBody(None, (), 0, False, None, None)
_OFFER_KEYS: Final = (item_key, on_hand_key, reserved_key, product_count_key)
_WITHDRAWN_PRODUCTS_MAX: Final = 10  # read per quote, because a product may be large. Further ones get no name


class Choices(NamedTuple):
    """The customer's checkout choices. The defaults are the shop's country, no coupon and the first shipping option."""

    country: str = ""
    coupon: str = ""
    shipping_method: str = ""


class _Offer(NamedTuple):
    """An item, its units on hand, and how many a transfer can reserve. Both are None if its stock is not tracked."""

    product: Item
    available: int | None = None
    reservable: int | None = None

    def covers(self, quantity: int) -> bool:
        return self.product.is_active and (self.available is None or quantity <= self.available)


def cart_summary(cart: Cart) -> CartItemBody:
    return body_of(CartItemBody, cart, line_count=len(cart.lines))


class Quotes:
    def __init__(self, store: kvstore.Client, pricing: Pricing, limits: Limits) -> None:
        self._store = store
        self._pricing = pricing
        self._limits = limits

    async def quote_cart(self, cart: Cart, choices: Choices, shopper: Shopper) -> CartBody:
        offers = await self._read_offers(cart.lines)
        return cart_body(cart, await self._quote(cart.lines, offers, cart.currency, choices, shopper))

    async def quote_lines(self, lines: Sequence[CartLine], choices: Choices, shopper: Shopper) -> QuoteBody:
        """Return prices and stock levels for lines that are not in a stored cart.

        A product that has never been for sale is reported as unknown, because anonymous clients can request a quote.
        """
        offers = await self._read_offers(lines)
        inactive_items = [offer.product for offer in offers.values() if not offer.product.is_active]
        for sku in await self._secret_skus(inactive_items):
            del offers[sku]
        currency = next((offer.product.currency for offer in offers.values() if offer.product.is_active), "")
        return await self._quote(lines, offers, currency, choices, shopper)

    async def _secret_skus(self, inactive_items: Sequence[Item]) -> list[str]:
        """Return the SKUs that may be drafts, whose names only staff may see."""
        keys = list(dict.fromkeys(product_key(item.product_id) for item in inactive_items))[:_WITHDRAWN_PRODUCTS_MAX]
        products = {product.id: product for product in await read_values(self._store, keys, decode_product)}
        return [item.sku for item in inactive_items if not _was_for_sale(item, products.get(item.product_id))]

    async def _read_offers(self, lines: Sequence[CartLine], *, may_be_stale: bool = True) -> dict[str, _Offer]:
        """Return the offers by SKU, in line order, skipping unknown products. Refreshes the cached price tables."""
        if not lines:
            return {}
        keys = [build_key(line.sku) for line in lines for build_key in _OFFER_KEYS]
        with max_staleness(STALENESS_MAX_S if may_be_stale else 0):
            _, (budget_record, *records) = await self._pricing.read_tables([BUDGET_KEY, *keys])
        budget = budget_from_record(budget_record)
        offers = {}
        for start in range(0, len(records), len(_OFFER_KEYS)):
            record, *counters = records[start : start + len(_OFFER_KEYS)]
            if record is not None:
                item = decode_item(record.value)
                on_hand, reserved, long_reserved = map(available_units, counters)
                reservable = reservable_units(budget, on_hand, reserved, long_reserved)
                offers[item.sku] = _Offer(item, on_hand, reservable) if item.is_counted else _Offer(item)
        if may_be_stale and not all(line.sku in offers and offers[line.sku].covers(line.quantity) for line in lines):
            return await self._read_offers(lines, may_be_stale=False)
        return offers

    async def _quote(
        self,
        cart_lines: Sequence[CartLine],
        offers: Mapping[str, _Offer],
        currency: str,
        choices: Choices,
        shopper: Shopper,
    ) -> QuoteBody:
        tables = self._pricing.tables
        max_quantity = partial(self._limits.max_quantity, is_strict=tables.policy.is_strict)
        lines = {line.sku: _line_body(line, offers.get(line.sku), currency, max_quantity) for line in cart_lines}
        shortages = {
            sku: line.quantity for sku, line in lines.items() if line.problem is LineProblem.INSUFFICIENT_STOCK
        }
        await alert_if_reserved(self._store, shortages)
        # Sort by SKU, as an order does, because line order breaks rounding ties.
        goods = [(offers[sku].product, line.quantity) for sku, line in sorted(lines.items()) if line.total is not None]
        is_too_large = any(line.problem is LineProblem.TOTAL_TOO_LARGE for line in lines.values())
        if is_too_large or not goods:
            return QuoteBody(currency or None, tuple(lines.values()), None if is_too_large else 0, False, None, None)
        priced, problem = await self._price(goods, choices, shopper)
        if problem is QuoteProblem.NO_TAX_RATE:
            for product, _ in goods:
                if tables.charged_rate(choices.country, product.tax_class, now_ms()) is None:
                    lines[product.sku] = replace(lines[product.sku], lacks_tax_rate=True)
        if priced is None or max(priced.total, priced.quote.subtotal) > TOTAL_MAX:
            return QuoteBody(currency, tuple(lines.values()), None, False, None, problem)
        for (product, quantity), line_price in zip(goods, priced.lines, strict=True):  # unit prices differ for exports
            price = line_price.unit_price
            lines[product.sku] = replace(lines[product.sku], unit_price=price, total=price * quantity)
        can_be_ordered = problem is None and all(line.problem is None for line in lines.values())
        quote = QuoteBody(currency, tuple(lines.values()), priced.total, can_be_ordered, priced.quote, problem)
        can_be_reserved = _can_reserve(goods, offers)
        return replace(quote, shipping_options=priced.shipping_options, can_be_reserved=can_be_reserved)

    async def _price(
        self, goods: Sequence[tuple[Item, int]], choices: Choices, shopper: Shopper
    ) -> tuple[PriceResult | None, QuoteProblem | None]:
        """Return the prices and the problem, if any. If the coupon is rejected, price the goods without it."""
        country, code, method_id = choices
        try:
            terms = await self._pricing.terms(code, shopper, may_be_stale=not code)  # tables were just refreshed
            return terms.price(goods, country, now_ms(), method_id, has_account=bool(shopper.user_id)), None
        except Problem as error:
            problem = QuoteProblem(error.code)
        if not problem.startswith("coupon_"):
            return None, problem
        priced, other_problem = await self._price(goods, choices._replace(coupon=""), shopper)
        return priced, other_problem or problem


def cart_body(cart: Cart, quote: QuoteBody = _EMPTY_QUOTE) -> CartBody:
    can_be_ordered = quote.can_be_ordered and cart.state is CartState.ACTIVE
    return body_of(CartBody, cart, **asdict(quote) | {"can_be_ordered": can_be_ordered})


def _can_reserve(goods: Sequence[tuple[Item, int]], offers: Mapping[str, _Offer]) -> bool:
    return all(quantity <= units for item, quantity in goods if (units := offers[item.sku].reservable) is not None)


def _was_for_sale(item: Item, product: Product | None) -> bool:
    """Return whether the variant has a past price, which only a sale records, or was removed from a public product."""
    if product is None:
        return False
    if item.is_removed:
        return product.is_active
    return any(variant.sku == item.sku and variant.history and variant.history.past for variant in product.variants)


def _line_body(
    line: CartLine, offer: _Offer | None, currency: str, quantity_limit: Callable[[int], int]
) -> CartLineBody:
    if offer is None or not offer.product.is_active:  # customers do not see the price of an archived product
        name = line.sku if offer is None else offer.product.name
        return CartLineBody(line.sku, line.quantity, name, None, None, None, 0, LineProblem.PRODUCT_UNAVAILABLE)
    product, available, _ = offer
    total: int | None = line.quantity * product.price
    assert total is not None
    max_quantity = quantity_limit(product.customer_limit)
    problem: LineProblem | None = None
    if product.currency != currency:
        total = None
        problem = LineProblem.MIXED_CURRENCIES
    elif total > TOTAL_MAX:
        total = None
        problem = LineProblem.TOTAL_TOO_LARGE
    elif line.name and line.name != product.name:
        problem = LineProblem.PRODUCT_CHANGED
    elif line.quantity > max_quantity:
        problem = LineProblem.TOO_MANY_PIECES
    elif available is not None and line.quantity > available:
        problem = LineProblem.INSUFFICIENT_STOCK
    return CartLineBody(
        line.sku,
        line.quantity,
        product.name,
        product.price,
        product.currency,
        total,
        available,
        problem,
        product.picture,
        product.product_id,
        product.needs_shipping,
        product.net_quantity,
        max_quantity if problem is LineProblem.TOO_MANY_PIECES else 0,
        product.is_limited_release,
    )
