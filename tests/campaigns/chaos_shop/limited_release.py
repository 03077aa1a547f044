"""Customers who try to exceed the limit of a limited release, with concurrent orders for several variants.

Each pays for one order, and cancels the others or lets them expire, so that their counter keeps changing. The auditor
checks the counters. These orders have their own ledger, because they must not count towards the shoppers' minimums.
"""

from __future__ import annotations

import asyncio
import itertools
import secrets
from collections.abc import Iterator, Sequence
from contextlib import suppress
from random import Random
from typing import Final

import msgspec

import kvstore
from bench.rig.cluster import Cluster
from demo.sandbox.adapter import QR_CODE
from demo.shoppers.accounts import ADDRESS, VALID_CARD, Account
from demo.shoppers.client import Refused, RetryTimeout, UnexpectedResponse
from demo.shoppers.ledger import Ledger
from demo.shoppers.simulation import Simulation
from services.contracts.limited_releases import PLACES_PATH
from services.users.authentication.credentials import read_user, write_user
from tests.campaigns.runner import run_concurrently

_FIRST_ACCOUNT_NUMBER: Final = 10_000  # the numbers determine the IP addresses, which the shoppers must not share
_LIMIT: Final = 3
_SCARCE_SKU: Final = "limited-s"
_STOCK: Final = {_SCARCE_SKU: _LIMIT, "limited-m": 100, "limited-l": 100}
_REJECTIONS: Final = ("release_limit", "release_waiting", "insufficient_stock")

# What follows an order, as (path, body). None leaves it to expire.
_FollowUp = tuple[str, dict[str, str]] | None
_PAY: Final = "/v1/orders/{}/payments", VALID_CARD
_ABANDON_PAYMENT: Final = "/v1/orders/{}/payments", {"provider": QR_CODE.name}  # `LateEvents` may pay it after expiry
_CANCEL: Final = "/v1/orders/{}/cancel", {"reason": "changed my mind"}


class ReleaseBuyers:
    """Open and verify the `accounts`, then call `start_release`, `run` and `read_back`."""

    def __init__(self, simulation: Simulation) -> None:
        options = simulation.options
        self._simulation = simulation
        self._ledger = Ledger(simulation.tally)
        self._rng = Random(f"{options.seed} limited release")
        count = max(2, options.accounts // 5)
        self.accounts = [
            simulation.create_account(number, f"collector{number}@example.com", secrets.token_urlsafe(18))
            for number in range(_FIRST_ACCOUNT_NUMBER, _FIRST_ACCOUNT_NUMBER + count)
        ]

    async def start_release(self) -> None:
        """Create the product. The first account abandons a place for a whole variant, so that the others must wait."""
        staff = self._simulation.staff_account
        variants = [{"sku": sku, "options": [sku], "price": 1500, "customer_limit": _LIMIT} for sku in _STOCK]
        product = {"name": "Sneaker", "currency": "EUR", "options": ["Size"], "variants": variants}
        await staff.command("/v1/catalogue/products", body=product | {"is_limited_release": True})
        for sku, units in _STOCK.items():
            await staff.add_stock(sku, units)
        await self.accounts[0].request("POST", PLACES_PATH, body={"sku": _SCARCE_SKU, "quantity": _LIMIT})

    async def run(self) -> None:
        await run_concurrently(*map(self._order_repeatedly, self.accounts[1:]))

    async def read_back(self) -> None:
        await self._ledger.read_back(self.accounts)

    async def _order_repeatedly(self, account: Account) -> None:
        follow_ups = itertools.chain([_PAY], itertools.cycle([_CANCEL, _ABANDON_PAYMENT, _CANCEL, None]))
        while self._simulation.is_open:
            skus = self._rng.choices(list(_STOCK), k=_LIMIT + 1)
            await run_concurrently(*(self._order(account, sku, follow_ups) for sku in skus))
            await asyncio.sleep(self._rng.uniform(0.0, 2 * self._simulation.options.think_s))

    async def _order(self, account: Account, sku: str, follow_ups: Iterator[_FollowUp]) -> None:
        # A rejection is not recorded, because an earlier attempt whose response was lost may still place the order.
        placement = self._ledger.record_request(account, {sku: 1})
        with suppress(Refused, RetryTimeout, UnexpectedResponse):  # already recorded in the tally
            order = await account.place_order({sku: 1}, _REJECTIONS, ship_to=ADDRESS)
            self._ledger.record_order(placement, order)
            if follow_up := next(follow_ups):
                path, fields = follow_up
                await account.command(path, order["id"], body=fields, allowed=("order_state",))


async def verify_emails(cluster: Cluster, accounts: Sequence[Account]) -> None:
    """Mark these accounts' email addresses as verified, which cash on delivery and limited releases require."""

    async def verify(txn: kvstore.Transaction) -> None:
        for account in accounts:
            user = (await read_user(store, txn, account.user_id)).user
            await write_user(store, txn, msgspec.structs.replace(user, is_password_from_email_owner=True))

    async with cluster.client() as store:
        await store.run_transaction(verify)
    for account in accounts:
        await account.sign_in()  # only a new token carries the verified flag
