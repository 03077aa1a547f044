"""Store credit, with each service using a separate cluster."""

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
from services.admin.audit.run import audit
from services.admin.reconcile_credit import reconcile_credit
from services.contracts.credit import (
    DAILY_GRANT_LIMIT,
    REQUESTS_PATH,
    CreditOperation,
    CreditRequest,
    CreditResult,
    response_id,
)
from services.orders.providers.contract_tests import CHECKS, Rig
from services.orders.providers.credit import StoreCredit
from services.orders.providers.provider import (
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
from services.shared.problems import Problem
from services.shared.serving.app import METRICS
from services.shared.store.ids import now_ms
from services.shared.store.records import encode
from services.users.credit import CreditLedger, LedgerClosed
from tests.services.auditing import violations
from tests.services.orders.payments.transactions import buy, refund
from tests.services.restoring import restore_backup
from tests.services.users.erasure import erase
from tests.support.shop.paid_shop import PaidShop
from tests.support.shop.shop import CREDIT_SECRETS, problem
from tests.support.stores import embedded_store

pytestmark = pytest.mark.integration


@pytest.fixture
async def paid_shop(store: kvstore.Client, second_store: kvstore.Client, tmp_path: Path) -> AsyncIterator[PaidShop]:
    async with PaidShop(store, tmp_path, accounts_store=second_store, with_users=True, with_credit=True) as paid_shop:
        paid_shop.buyer = await paid_shop.shop.register()
        yield paid_shop


async def balance(paid_shop: PaidShop) -> list[tuple[int, int]]:
    response = await paid_shop.shop.users.get(
        f"/v1/users/{paid_shop.buyer.id}/credit", headers=paid_shop.staff.account_headers
    )
    return [(entry["available"], entry["held"]) for entry in (await response.json())["balances"]]


def hold_request(paid_shop: PaidShop, order: int, amount: int, currency: str = "EUR") -> Authorise:
    return Authorise(
        key=f"{order}:1:authorise", amount=amount, currency=currency, reference="", user_id=paid_shop.buyer.id
    )


def grant_request(amount: int, key: str = "1:1:refund") -> Refund:
    return Refund(key=key, amount=amount, currency="EUR", charge="")


async def reconcile(orders_store: kvstore.Client, users_store: kvstore.Client, *, apply: bool = True) -> list[str]:
    return [line async for line in reconcile_credit(orders_store, users_store, apply=apply)]


async def test_store_credit_satisfies_the_provider_contract(paid_shop: PaidShop) -> None:
    credit = paid_shop.open_credit(paid_shop.session)
    await credit.grant(paid_shop.buyer.id, grant_request(100_000))
    rig = Rig(credit, reopen=paid_shop.open_credit, user_id=paid_shop.buyer.id)
    skip_reasons = [reason for check in CHECKS if (reason := await check(rig))]
    # Store credit has no cards, payment page or webhooks, its refunds are final, and the auditor reads its ledger
    # directly.
    assert len(skip_reasons) == 5, skip_reasons
    # The ledger entries have no matching orders.
    assert set(await violations(paid_shop)) == {"charge_unknown", "refund_unknown"}


async def test_credit_is_spent_once_and_only_in_its_currency(paid_shop: PaidShop) -> None:
    credit = paid_shop.open_credit(paid_shop.session)
    await asyncio.gather(*(credit.grant(paid_shop.buyer.id, grant_request(1000)) for _ in range(3)))
    with pytest.raises(ProviderRefused, match="key_reused"):
        await credit.grant(paid_shop.buyer.id, grant_request(999))
    assert isinstance(await credit.authorise(hold_request(paid_shop, 9, 1, "USD")), Declined)
    await credit.void(Void(key="8:1:void", charge=""))
    assert isinstance(await credit.authorise(hold_request(paid_shop, 8, 1)), Declined)
    results = await asyncio.gather(*(credit.authorise(hold_request(paid_shop, order, 600)) for order in (2, 3, 4)))
    [winner] = [result.charge.id for result in results if isinstance(result, Succeeded)]
    assert await balance(paid_shop) == [(400, 600)]

    await erase(paid_shop.shop, paid_shop.buyer)
    await credit.capture(Capture(key=winner.replace("authorise", "capture"), amount=500, currency="EUR", charge=winner))
    with pytest.raises(ProviderRefused, match="no_account"):
        await credit.grant(paid_shop.buyer.id, grant_request(1, "1:1:refund-2"))
    assert await balance(paid_shop) == [(500, 0)]


async def test_credit_requests_and_responses_are_authenticated(paid_shop: PaidShop) -> None:
    body = encode(CreditRequest("1:1:refund", CreditOperation.GRANT, 1000, "EUR", paid_shop.buyer.id))
    for headers in (
        (await paid_shop.shop.admin()).account_headers,
        sign(paid_shop.shop.secrets, "1", body, time.time()),
    ):
        await problem(
            await paid_shop.shop.users.post(REQUESTS_PATH, data=body, headers=headers), 400, "invalid_webhook"
        )
    assert await balance(paid_shop) == []

    async def replay_response(_: web.Request) -> web.Response:
        result = encode(CreditResult(True, None, None))
        return web.Response(body=result, headers=sign(CREDIT_SECRETS, response_id("earlier"), result, time.time()))

    app = web.Application()
    app.router.add_post(REQUESTS_PATH, replay_response)
    async with TestServer(app) as attacker:
        with pytest.raises(ProviderUnknown, match="another request"):
            await StoreCredit(paid_shop.session, str(attacker.make_url("")), CREDIT_SECRETS.copy).find(
                Lookup("1:1:capture")
            )


async def test_refund_to_credit_pays_for_next_order_despite_lost_responses(
    paid_shop: PaidShop, monkeypatch: pytest.MonkeyPatch
) -> None:
    send = StoreCredit._send
    seen = set()

    async def drop_first_response(self: StoreCredit, request: CreditRequest, traceparent: str | None) -> CreditResult:
        response = await send(self, request, traceparent)
        if request.operation and request.key not in seen:
            seen.add(request.key)
            raise Again("provider_unknown", 0.0)
        return response

    monkeypatch.setattr(StoreCredit, "_send", drop_first_response)
    await paid_shop.shop.stock(paid_shop.staff, "cup", 10, price=1000)
    first = await buy(paid_shop, 3)
    await paid_shop.post_ok(
        paid_shop.staff, f"/v1/orders/{first['id']}/refunds", {"reason": "x", "amount": 2500, "to_credit": True}
    )
    await paid_shop.wait_for_order(first, refunded=2500)

    second = await paid_shop.place_order({"cup": 2})
    third = await paid_shop.place_order({"cup": 1})
    staff_response = await paid_shop.post(
        paid_shop.staff, f"/v1/orders/{second['id']}/payments", {"provider": "store_credit"}
    )
    await problem(staff_response, 403, "forbidden")
    await paid_shop.pay(second, "", provider="store_credit")
    await paid_shop.wait_for_payment(second, "captured")
    await paid_shop.pay(third, "", provider="store_credit")
    assert (await paid_shop.wait_for_payment(third, "failed"))["failure"] == "insufficient_credit"
    assert await balance(paid_shop) == [(500, 0)]
    for order in (first, second):
        await paid_shop.post_ok(paid_shop.buyer, f"/v1/orders/{order['id']}/cancel", {"reason": "x"})
        await paid_shop.wait_for_order(order, state="cancelled")
        assert not await paid_shop.attention_codes(order)
    assert await balance(paid_shop) == [(2500, 0)]
    assert [charge.refunded for charge in await paid_shop.charges()] == [500]
    assert await violations(paid_shop) == {}

    await paid_shop.stop_workers()
    await paid_shop.shop.accounts_store.delete_prefix(b"users/credit")  # as if only this cluster had been restored
    assert await violations(paid_shop) == {"charge_missing": 3}
    assert len(await reconcile(paid_shop.shop.store, paid_shop.shop.accounts_store, apply=False)) == 1
    assert await balance(paid_shop) == []
    await reconcile(paid_shop.shop.store, paid_shop.shop.accounts_store)
    assert (await balance(paid_shop), await violations(paid_shop)) == ([(2500, 0)], {})


async def test_refund_over_daily_credit_limit_fails_but_remains_owed(paid_shop: PaidShop) -> None:
    await paid_shop.open_credit(paid_shop.session).grant(paid_shop.buyer.id, grant_request(DAILY_GRANT_LIMIT - 999))
    await paid_shop.shop.stock(paid_shop.staff, "cup", 10, price=1000)
    order = await buy(paid_shop, 1)
    await refund(paid_shop, order, 1000, to_credit=True)
    assert await paid_shop.attention_codes(order) == ["refund_failed"]
    metrics = paid_shop.shop.users.app[METRICS].registry
    assert metrics.get_sample_value("store_credit_stopped_total", {"reason": "daily_limit"}) == 1
    await paid_shop.post_ok(paid_shop.staff, f"/v1/orders/{order['id']}/grants/1/pay", {"via": "provider"})
    await paid_shop.wait_for_order(order, refunded=1000)

    next_day_ledger = CreditLedger(paid_shop.shop.accounts_store, lambda: now_ms() + 24 * 3_600_000)
    assert (
        await next_day_ledger.execute(
            CreditRequest("2:1:refund", CreditOperation.GRANT, 1000, "EUR", paid_shop.buyer.id)
        )
    ).is_done
    with pytest.raises(Problem, match="Invalid key or amount"):
        await next_day_ledger.execute(
            CreditRequest("3:1:refund", CreditOperation.CORRECTION, 1000, "EUR", paid_shop.buyer.id)
        )


async def test_credit_is_reconciled_after_either_store_is_restored(paid_shop: PaidShop, tmp_path: Path) -> None:
    orders_store = paid_shop.shop.store
    users_store = paid_shop.shop.accounts_store
    user_id = paid_shop.buyer.id

    async def reconciled_balance(orders_store: kvstore.Client, users_store: kvstore.Client) -> tuple[int, int]:
        assert (await audit(orders_store, users_store=users_store)).counts
        await reconcile(orders_store, users_store)
        assert not await reconcile(orders_store, users_store)
        assert (await audit(orders_store, users_store=users_store)).counts == {}
        [entry] = (await CreditLedger(users_store, now_ms).balances(user_id)).balances
        return entry.available, entry.held

    await paid_shop.shop.stock(paid_shop.staff, "cup", 20, price=1000)
    card_order = await buy(paid_shop, 9)
    await refund(paid_shop, card_order, 3000, to_credit=True)
    credit_order = await buy(paid_shop, 1, "store_credit")
    await orders_store.backup(tmp_path / "orders")
    await users_store.backup(tmp_path / "users")
    await refund(paid_shop, credit_order, 300)
    await refund(paid_shop, card_order, 1000, to_credit=True)
    await buy(paid_shop, 3, "store_credit")
    await paid_shop.stop_workers()

    async with embedded_store(await restore_backup(tmp_path / "users")) as old_users:
        ledger = CreditLedger(old_users, now_ms)
        spend = CreditRequest("1:1:authorise", CreditOperation.HOLD, 301, "EUR", user_id)
        with pytest.raises(LedgerClosed):
            await ledger.execute(spend)
        assert await reconciled_balance(orders_store, old_users) == (300, 0)
        assert (await ledger.execute(spend)).refusal == "not_enough"
    async with embedded_store(await restore_backup(tmp_path / "orders")) as old_orders:
        assert await reconciled_balance(old_orders, users_store) == (2000, 0)
    # Reconciling with the current orders reverts the corrections made from the stale backup.
    assert await reconciled_balance(orders_store, users_store) == (300, 0)


async def test_revoking_credit_already_spent_leaves_a_negative_balance(paid_shop: PaidShop) -> None:
    # Not backed by any order.
    await paid_shop.open_credit(paid_shop.session).grant(paid_shop.buyer.id, grant_request(1500))
    await paid_shop.shop.stock(paid_shop.staff, "cup", 10, price=1000)
    order = await buy(paid_shop, 1, "store_credit")
    await reconcile(paid_shop.shop.store, paid_shop.shop.accounts_store)
    assert (await balance(paid_shop), await violations(paid_shop)) == ([(-1000, 0)], {})
    entries = await (
        await paid_shop.shop.users.get("/v1/users/me/credit-entries", headers=paid_shop.buyer.account_headers)
    ).json()
    assert [entries["data"][0][name] for name in ("operation", "order_id", "amount")] == ["correction", 1, -1500]
    await paid_shop.post_ok(paid_shop.buyer, f"/v1/orders/{order['id']}/cancel", {"reason": "x"})
    await paid_shop.wait_for_order(order, state="cancelled")
    assert await balance(paid_shop) == [(0, 0)]


async def test_refund_to_credit_is_rejected_if_credit_is_disabled(store: kvstore.Client, tmp_path: Path) -> None:
    async with PaidShop(store, tmp_path) as paid_shop:
        await paid_shop.shop.stock(paid_shop.staff, "cup", 2)
        path = f"/v1/orders/{(await paid_shop.place_paid_order())['id']}"
        staff = paid_shop.staff
        await paid_shop.post_ok(staff, f"{path}/shipments", {})
        await paid_shop.post_ok(staff, f"{path}/returns", {"lines": [{"sku": "cup", "quantity": 1}], "reason": "x"})
        await paid_shop.post_ok(staff, f"{path}/returns/1/approve", {"note": "x"})
        commands: dict[str, dict[str, Any]] = {
            "refunds": {"reason": "x", "amount": 1, "to_credit": True},
            "grants/1/pay": {"via": "store_credit"},
            "returns/1/receive": {"to_credit": True},
        }
        for command, body in commands.items():
            await problem(await paid_shop.post(staff, f"{path}/{command}", body), 422, "payment_method_unavailable")
        # The option has no effect if nothing is refunded.
        await paid_shop.post_ok(staff, f"{path}/returns/1/receive", {"to_credit": True, "refund_amount": 0})
        await paid_shop.assert_audit_clean()
