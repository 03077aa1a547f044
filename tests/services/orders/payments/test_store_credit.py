"""Store credit, with a store for each service."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

import kvstore
from kvstore import Again
from services.contracts.credit import REQUESTS_PATH, CreditOperation, CreditRequest, CreditResult, answer_id
from services.orders.payments.adapters.credit import StoreCredit
from services.orders.payments.contract import CHECKS, Rig
from services.orders.payments.provider import (
    Authorise,
    Capture,
    Declined,
    Lookup,
    ProviderRefused,
    ProviderUnknown,
    Refund,
    Succeeded,
    Void,
)
from services.shared.events.signatures import sign
from services.shared.store.records import encode
from services.tools.audit.run import audit
from tests.services.helpers.paid_shop import PaidShop
from tests.services.helpers.shop import CREDIT_SECRETS, problem
from tests.services.users.test_erasure import erase


@pytest.fixture
async def paid(store: kvstore.Client, second_store: kvstore.Client, tmp_path: Path) -> AsyncIterator[PaidShop]:
    async with PaidShop(store, tmp_path, store_of_users=second_store, with_users=True, with_credit=True) as paid:
        paid.buyer = await paid.shop.register()
        yield paid


async def balance(paid: PaidShop) -> list[tuple[int, int]]:
    answer = await paid.shop.users.get(f"/v1/users/{paid.buyer.id}/credit", headers=paid.staff.at_users)
    return [(one["available"], one["held"]) for one in (await answer.json())["balances"]]


def hold(paid: PaidShop, order: int, amount: int, currency: str = "EUR") -> Authorise:
    return Authorise(key=f"{order}:1:authorise", amount=amount, currency=currency, reference="", user_id=paid.buyer.id)


def grant(amount: int, key: str = "1:1:refund") -> Refund:
    return Refund(key=key, amount=amount, currency="EUR", charge="")


async def violations(paid: PaidShop) -> dict[str, Any]:
    return (await audit(paid.shop.store, paid.books, store_of_users=paid.shop.store_of_users)).counts


async def test_store_credit_keeps_the_contract(paid: PaidShop) -> None:
    credit = paid.open_credit(paid.session)
    await credit.grant(paid.buyer.id, grant(100_000))
    rig = Rig(credit, reopen=paid.open_credit, user_id=paid.buyer.id)
    reasons = [reason for check in CHECKS if (reason := await check(rig))]
    # It has no card, no page and no webhooks, its refunds are final, and the auditor reads its books itself.
    assert len(reasons) == 5, reasons
    assert set(await violations(paid)) == {"charge_unknown", "refund_unknown"}  # the ledger is right, but has no orders


async def test_credit_is_spent_once_and_only_in_its_currency(paid: PaidShop) -> None:
    credit = paid.open_credit(paid.session)
    await asyncio.gather(*(credit.grant(paid.buyer.id, grant(1000)) for _ in range(3)))
    with pytest.raises(ProviderRefused, match="key_reused"):
        await credit.grant(paid.buyer.id, grant(999))
    assert isinstance(await credit.authorise(hold(paid, 9, 1, "USD")), Declined)
    await credit.void(Void(key="8:1:void", charge=""))
    assert isinstance(await credit.authorise(hold(paid, 8, 1)), Declined)
    results = await asyncio.gather(*(credit.authorise(hold(paid, order, 600)) for order in (2, 3, 4)))
    [winner] = [one.charge.id for one in results if isinstance(one, Succeeded)]
    assert await balance(paid) == [(400, 600)]

    await erase(paid.shop, paid.buyer)
    await credit.capture(Capture(key=winner.replace("authorise", "capture"), amount=500, currency="EUR", charge=winner))
    with pytest.raises(ProviderRefused, match="no_account"):
        await credit.grant(paid.buyer.id, grant(1, "1:1:refund-2"))
    assert await balance(paid) == [(500, 0)]


async def test_only_the_two_services_believe_each_other(paid: PaidShop) -> None:
    body = encode(CreditRequest("1:1:refund", CreditOperation.GRANT, 1000, "EUR", paid.buyer.id))
    for headers in ((await paid.shop.admin()).at_users, sign(paid.shop.secrets, "1", body, time.time())):
        await problem(await paid.shop.users.post(REQUESTS_PATH, data=body, headers=headers), 400, "invalid_webhook")
    assert await balance(paid) == []

    async def repeat_an_answer(_: web.Request) -> web.Response:
        done = encode(CreditResult(True, None, None))
        return web.Response(body=done, headers=sign(CREDIT_SECRETS, answer_id("earlier"), done, time.time()))

    app = web.Application()
    app.router.add_post(REQUESTS_PATH, repeat_an_answer)
    async with TestServer(app) as stranger:
        with pytest.raises(ProviderUnknown, match="another request"):
            await StoreCredit(paid.session, str(stranger.make_url("")), CREDIT_SECRETS.copy).find(Lookup("1:1:capture"))


async def test_a_refund_to_credit_pays_the_next_order_although_each_answer_is_lost_once(
    paid: PaidShop, monkeypatch: pytest.MonkeyPatch
) -> None:
    send, seen = StoreCredit._send, set()

    async def lose_the_first(self: StoreCredit, request: CreditRequest, traceparent: str | None) -> CreditResult:
        answer = await send(self, request, traceparent)
        if request.operation and request.key not in seen:
            seen.add(request.key)
            raise Again("provider_unknown", 0.0)
        return answer

    monkeypatch.setattr(StoreCredit, "_send", lose_the_first)
    await paid.shop.stock(paid.staff, "cup", 10, price=1000)
    first = await paid.placed({"cup": 3})
    await paid.paid(first)
    await paid.payment_becomes(first, "captured")
    await paid.did(paid.staff, f"/v1/orders/{first['id']}/refunds", {"reason": "x", "amount": 2500, "to_credit": True})
    await paid.becomes(first, refunded=2500)

    second, third = await paid.placed({"cup": 2}), await paid.placed({"cup": 1})
    by_staff = await paid.say(paid.staff, f"/v1/orders/{second['id']}/payments", {"provider": "store_credit"})
    await problem(by_staff, 403, "forbidden")
    await paid.paid(second, "", provider="store_credit")
    await paid.payment_becomes(second, "captured")
    await paid.paid(third, "", provider="store_credit")
    assert (await paid.payment_becomes(third, "failed"))["failure"] == "insufficient_credit"
    assert await balance(paid) == [(500, 0)]
    for order in (first, second):
        await paid.did(paid.buyer, f"/v1/orders/{order['id']}/cancel", {"reason": "x"})
        await paid.becomes(order, state="cancelled")
        assert not (await paid.get(f"/v1/orders/{order['id']}/details", paid.staff))["attention_codes"]
    assert await balance(paid) == [(2500, 0)]
    assert [charge.refunded for charge in await paid.charges()] == [500]
    assert await violations(paid) == {}

    await paid.stop_workers()
    await paid.shop.store_of_users.delete_prefix(b"users/credit")  # as after a restore of this cluster alone
    assert await violations(paid) == {"charge_missing": 3}
