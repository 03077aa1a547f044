"""Checkout passes, which give priority to carts that have already been through the queue.

A pass is stored in the encrypted cookie. It covers the products that were in the cart and in stock just after
admission. An order for anything else must queue again, as must a second order, which `ticket_claim` in
`orders/api/queue.py` detects.
"""

from __future__ import annotations

import hashlib
import time
from collections.abc import Iterable, Mapping
from typing import Final

from msgspec import Struct

from services.contracts.carts import CartBody, QuoteBody
from services.shared.queue.messages import PASS_TTL_S

_UNPRICED_PASS_TTL_S: Final = 20  # enough to follow the redirect to the cart


class CheckoutPass(Struct, array_like=True):
    """Proof of admission. Times are Unix timestamps, and `arrived_s` doubles as the pass's id.

    `goods` is the `fingerprint` of the SKUs, or None until the cart is known. `cart` is the id and version of the
    signed-in user's cart that contains them.
    """

    arrived_s: float
    admitted_s: float
    goods: int | None = None
    cart: str = ""
    is_priced: bool = False

    @property
    def is_valid(self) -> bool:
        return time.time() - self.admitted_s < (PASS_TTL_S if self.is_priced else _UNPRICED_PASS_TTL_S)

    def record_priced_cart(self, cart: CartBody | QuoteBody) -> None:
        goods = fingerprint(line.sku for line in cart.lines)
        if not self.is_priced and self.is_valid and self.goods in (None, goods):
            self.goods = fingerprint(line.sku for line in cart.lines if line.product_id and line.available != 0)
            self.is_priced = True
        if self.goods == goods and isinstance(cart, CartBody):
            self.cart = f"{cart.id}:{cart.version}"

    def record_place(self, cart: CartBody | QuoteBody) -> None:
        """Renew the pass and cover the limited item even without stock, or its place could lapse in the queue."""
        self.admitted_s = time.time()
        if self.goods == fingerprint(line.sku for line in cart.lines if not line.is_limited_release):
            self.goods = fingerprint(line.sku for line in cart.lines)

    def record_addition(self, after: Iterable[str]) -> None:
        if self.goods is None:  # an older pass must not grow, because a cart can be filled without queueing
            self.goods = fingerprint(after)

    def record_removal(self, before: Iterable[str], after: Iterable[str]) -> None:
        if self.goods == fingerprint(before):
            self.goods = fingerprint(after)

    def is_for_only(self, *skus: str) -> bool:
        return self.is_priced and self.goods == fingerprint(skus)

    def covers(self, form: Mapping[str, str]) -> bool:
        """Return whether the checkout form orders exactly the admitted products."""
        if skus := [name.removeprefix("pieces:") for name in form if name.startswith("pieces:")]:
            return self.is_priced and "cart_id" not in form and self.goods == fingerprint(skus)
        return self.cart == f"{form.get('cart_id')}:{form.get('cart_version')}"


def fingerprint(skus: Iterable[str]) -> int:
    return int.from_bytes(hashlib.blake2b(repr(sorted(skus)).encode(), digest_size=8).digest())
