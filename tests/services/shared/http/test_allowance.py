"""Daily storage allowances, which stop a single customer from filling the store."""

from __future__ import annotations

from functools import partial

import msgspec
import pytest

import kvstore
from services.orders.app import Settings
from services.shared.http.limits import Allowance
from services.shared.problems import Problem
from services.shared.store.audit_log import entries_prefix
from services.shared.store.owners import Service
from services.users.authentication.credentials import read_user, write_user
from tests.support.shop.shop import PASSWORD, Shop, problem

HOME_IP = "203.0.113.7"
OFFICE_IP = "203.0.113.8"


def try_take(allowance: Allowance, user_id: int, address: str = "127.0.0.1") -> bool:
    try:
        allowance.take(user_id, address)
    except Problem:
        return False
    return True


def test_allowance_refills_over_a_day() -> None:
    now_s = 0.0
    allowance = Allowance("test", 24, lambda: now_s)
    assert [try_take(allowance, 1) for _ in range(25)] == [True] * 24 + [False]
    assert try_take(allowance, 2)
    now_s = 3600.0
    assert [try_take(allowance, 1) for _ in range(2)] == [True, False]
    allowance.add(1, "127.0.0.1", 512)  # responses are stored twice, so this costs 1 KiB
    now_s = 2 * 3600.0
    assert not try_take(allowance, 1)
    now_s = 3 * 3600.0
    assert try_take(allowance, 1)


def test_float_rounding_does_not_reduce_the_allowance() -> None:
    times_s = [50_000 + tenth / 10 for tenth in range(100)]  # adding a day costs these floats one bit of precision
    assert all(try_take(Allowance("test", 1, partial(float, now_s)), 1) for now_s in times_s)


def test_many_accounts_at_one_address_share_an_allowance() -> None:
    allowance = Allowance("test", 2, lambda: 0.0)
    assert sum(try_take(allowance, user_id, HOME_IP) for user_id in range(100)) == 32
    assert try_take(allowance, 200, OFFICE_IP)
    assert try_take(allowance, 201)  # a local proxy that does not forward the client's address


def test_rejected_requests_do_not_consume_the_shared_allowance() -> None:
    allowance = Allowance("test", 2, lambda: 0.0)
    assert sum(try_take(allowance, 1, HOME_IP) for _ in range(100)) == 2
    assert try_take(allowance, 2, HOME_IP)


async def test_rejected_orders_do_not_fill_the_store(store: kvstore.Client) -> None:
    async with Shop(store, with_users=False, orders_settings=Settings(allowance=Allowance("orders", 5))) as shop:
        ada = await shop.customer()
        staff = await shop.staff()
        for _ in range(5):
            await problem(await shop.order(ada, {"nothing": 1}), 422, "unknown_product")
        limited = await shop.order(ada, {"nothing": 1})
        await problem(limited, 429, "rate_limited")
        assert int(limited.headers["Retry-After"]) > 3600
        assert (await store.range(prefix=b"orders/idem/", count_only=True)).count == 5
        assert (await shop.orders.get("/v1/orders", headers=ada.headers)).status == 200
        await problem(await shop.orders.delete("/v1/carts/7", headers=ada.headers), 404, "not_found")
        await shop.stock(staff, "cup", 20)  # staff have no limit
        for _ in range(5):
            assert (await shop.order(staff, {"cup": 1})).status == 201
        bob = await shop.customer()
        assert (await shop.order(bob, {"cup": 1})).status == 201  # an order costs more than a rejection
        assert [(await shop.order(bob, {"nothing": 1})).status for _ in range(3)] == [422, 422, 429]


async def test_rate_limited_sign_in_does_not_count_as_a_wrong_password(store: kvstore.Client) -> None:
    """Counting it would throttle everyone else at the same address."""
    async with Shop(store, allowance=Allowance("users", 1)) as shop:
        ada = await shop.register()  # this also signs in
        shop.clock.stop()
        body = {"email": ada.email, "password": PASSWORD}
        from_office = {"X-Forwarded-For": OFFICE_IP}
        await problem(await shop.users.post("/v1/sessions", json=body, headers=from_office), 429, "rate_limited")
        levels = {
            record.key.split(b"/")[2]: msgspec.json.decode(record.value)["level"]
            async for record in store.scan(prefix=b"users/throttle/sign-in")
        }
        assert levels == {b"sign-in-address": 0, b"sign-in-account": 0, b"sign-in-account-address": 1}


async def test_blocked_account_cannot_fill_the_audit_log(store: kvstore.Client) -> None:
    async with Shop(store, allowance=Allowance("users", 3)) as shop:
        ada = await shop.register()

        async def block(txn: kvstore.Transaction) -> None:
            user = (await read_user(store, txn, ada.id)).user
            await write_user(store, txn, msgspec.structs.replace(user, is_blocked=True))

        await store.run_transaction(block)
        body = {"email": ada.email, "password": PASSWORD}
        responses = [await shop.users.post("/v1/sessions", json=body) for _ in range(4)]
        assert [response.status for response in responses] == [403, 403, 429, 429]


@pytest.mark.parametrize("endpoint", ["POST /v1/sessions", "GET /v1/users/me/export"])
async def test_active_account_cannot_fill_the_audit_log(store: kvstore.Client, endpoint: str) -> None:
    """Sign-in throttling does not prevent this, because it only counts wrong passwords."""
    async with Shop(store, allowance=Allowance("users", 3)) as shop:
        ada = await shop.register()  # this also signs in
        method, _, path = endpoint.partition(" ")
        body = {"email": ada.email, "password": PASSWORD} if method == "POST" else None
        responses = [await shop.users.request(method, path, json=body, headers=ada.account_headers) for _ in range(4)]
        assert [response.ok for response in responses] == [True, True, False, False]
        await problem(responses[-1], 429, "rate_limited")
        assert (
            await store.range(prefix=entries_prefix(Service.USERS), count_only=True)
        ).count == 4  # including the registration
