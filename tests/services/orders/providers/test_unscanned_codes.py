"""The advice in docs/shop/payments.md for providers that have no record of a payment until its code is scanned."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

import pytest
from msgspec.structs import replace

import kvstore
from services.contracts.orders import PaymentFlow
from services.orders.providers import contract_tests
from services.orders.providers.provider import (
    Ability,
    Authorise,
    Capture,
    Charge,
    Lookup,
    Method,
    Refund,
    RequiresAction,
    Result,
    Succeeded,
    Void,
    Webhook,
    payment_key,
    plain_key,
)
from tests.services.orders.ordering import start_payment
from tests.support.shop.paid_shop import PaidShop


class UnscannedWallet:
    """An adapter whose provider responds to every lookup and void with "not found"."""

    method = Method(name="wallet", title="Wallet", flow=PaymentFlow.QR, abilities=frozenset({Ability.CAPTURE_AT_ONCE}))

    async def authorise(self, request: Authorise, *, traceparent: str | None = None) -> Result:
        return RequiresAction(plain_key(request.key), qr="https://wallet.example/1")

    async def find(self, lookup: Lookup, *, traceparent: str | None = None) -> Result | None:
        is_authorisation = lookup.key == payment_key(lookup.key)
        return RequiresAction(lookup.charge) if is_authorisation and lookup.charge else None

    async def void(self, request: Void, *, traceparent: str | None = None) -> Result:
        return Succeeded(Charge(request.charge, "", 0, 0, 0, is_voided=True))

    async def capture(self, request: Capture, *, traceparent: str | None = None) -> Result:
        raise NotImplementedError

    async def refund(self, request: Refund, *, traceparent: str | None = None) -> Result:
        raise NotImplementedError

    async def verify(self, headers: Mapping[str, str], body: bytes, now_s: float) -> Webhook:
        raise NotImplementedError


async def test_abandoned_order_expires(store: kvstore.Client, tmp_path: Path) -> None:
    async with PaidShop(store, tmp_path, extra_providers=[lambda _: UnscannedWallet()]) as paid_shop:
        await paid_shop.shop.stock(paid_shop.staff, "cup", 10)
        order, _ = await start_payment(paid_shop, "wallet")
        await paid_shop.expire_payment_deadline(order)
        await paid_shop.wait_for_order(order, state="expired")
        await paid_shop.wait_for_payment(order, "voided")
        assert await paid_shop.stock_levels("cup") == (10, 0, 0)


async def test_contract_skips_a_void_that_leaves_no_record() -> None:
    rig = contract_tests.Rig(UnscannedWallet())
    assert "Check manually" in str(await contract_tests.payment_awaiting_the_customer_can_be_voided(rig))


async def test_contract_rejects_a_void_that_leaves_a_card_payment_open() -> None:
    provider = UnscannedWallet()
    provider.method = replace(provider.method, flow=PaymentFlow.TOKEN)
    with pytest.raises(contract_tests.ContractBroken, match="no funds to be held"):
        await contract_tests.payment_awaiting_the_customer_can_be_voided(contract_tests.Rig(provider))
