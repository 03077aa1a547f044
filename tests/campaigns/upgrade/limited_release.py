"""A limited release whose only unit is always held by one customer, while the others wait for the next delivery."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from functools import partial
from typing import Any, Final

import pytest

from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from demo.shoppers.accounts import ADDRESS, Account
from demo.shoppers.client import Refused
from demo.shoppers.simulation import Simulation
from services.contracts.limited_releases import PLACE_UNITS_MAX, PLACES_PATH

BUYERS: Final = 3  # enough to buy one unit for each replaced process without exceeding their limits
_SKU: Final = "sneaker"
_UNIT: Final = {"sku": _SKU, "quantity": 1}


class LimitedSale:
    """Call `start`, then `sell_one` after each step of the upgrade, and finally `sell_out`."""

    def __init__(self, simulation: Simulation) -> None:
        self.is_open = False
        self._simulation = simulation
        self._staff = simulation.staff_account
        self._place_numbers: dict[Account, int] = {}  # in order of arrival
        self._bought: Counter[Account] = Counter()

    async def start(self, buyers: Sequence[Account]) -> None:
        variant = {"sku": _SKU, "price": 1500, "customer_limit": PLACE_UNITS_MAX}
        product = {"name": "Sneaker", "currency": "EUR", "variants": [variant], "is_limited_release": True}
        await self._staff.command("/v1/catalogue/products", body=product)
        await self._staff.add_stock(_SKU, 1)
        for buyer in buyers:
            await self._join(buyer)
        self.is_open = True
        await self.sell_one()

    async def sell_one(self) -> None:
        """Sell the held unit. A new one goes to the first waiting customer, and the buyer rejoins the waitlist."""
        await self._check_places()
        await self._check_limits()
        await self._staff.add_stock(_SKU, 1)
        buyer = await self._buy_held_unit()
        await self._join(buyer)
        await self._check_places()

    async def sell_out(self) -> int:
        """Sell the last unit, check that nobody else gets one, and return the total number sold."""
        await self._buy_held_unit()
        self.is_open = False
        for buyer in self._place_numbers:
            with pytest.raises(Refused):
                await _order(buyer, allowed=("release_waiting", "insufficient_stock"))
        stock = await self._staff.get("/v1/products/{}/stock", _SKU)
        assert (stock["on_hand"], stock["reserved"], stock["allocated"]) == (0, 0, self._bought.total()), stock
        return self._bought.total()

    async def _check_places(self) -> None:
        """Check that everybody has kept their place, and that those who wait cannot order."""
        for position, (buyer, number) in enumerate(self._place_numbers.items()):
            place = await buyer.command(PLACES_PATH, body=_UNIT)
            assert (place["number"], place["status"]) == (number, "waiting" if position else "held"), place
            if position:
                with pytest.raises(Refused):
                    await _order(buyer, allowed=("release_waiting",))

    async def _check_limits(self) -> None:
        """Check that every earlier purchase counts, whichever version sold it."""
        for buyer, units in self._bought.items():
            one_too_many = {"sku": _SKU, "quantity": PLACE_UNITS_MAX - units + 1}
            with pytest.raises(Refused):
                await buyer.command(PLACES_PATH, body=one_too_many, allowed=("release_limit",))

    async def _join(self, buyer: Account) -> None:
        self._place_numbers[buyer] = (await buyer.command(PLACES_PATH, body=_UNIT))["number"]

    async def _buy_held_unit(self) -> Account:
        """Order and pay as the first customer, and return their account."""
        buyer = next(iter(self._place_numbers))
        order_id = (await _order(buyer))["id"]
        del self._place_numbers[buyer]
        self._bought[buyer] += 1
        self._simulation.hide_from_staff(order_id)  # who cancel and restock units at random
        await buyer.pay(order_id)
        await until(partial(buyer.is_paid, order_id), PATIENCE_S, f"the payment of order {order_id}", poll_s=0.2)
        return buyer


async def _order(buyer: Account, allowed: tuple[str, ...] = ()) -> Any:
    return await buyer.place_order({_SKU: 1}, allowed, ship_to=ADDRESS)
