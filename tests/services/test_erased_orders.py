"""Tests for erasing an order's personal data, including across restores.

A paid order's proof of delivery is hidden and retained until the claim period ends.
"""

from __future__ import annotations

import json
from functools import partial
from pathlib import Path

import pytest

import kvstore
from services.admin.audit.run import audit
from services.orders.privacy import erasure_reports
from services.shared.store.ids import now_ms, timestamp
from services.shared.store.owners import Service
from services.shared.work import jobs
from tests.services.event_delivery import eventually, short_intervals
from tests.services.orders.ordering import CUP, place_guest_order, ship_and_deliver
from tests.services.orders.payments.transactions import simulate_bank_action
from tests.services.restoring import restore_backup
from tests.support.shop.paid_shop import ADDRESS, PaidShop
from tests.support.shop.shop import PASSWORD, Person, problem, sync_erased_list
from tests.support.stores import embedded_store

__all__ = ["short_intervals"]

pytestmark = pytest.mark.integration

DAY_MS = 24 * 3_600_000


async def is_missing(paid_shop: PaidShop, path: str, caller: Person) -> bool:
    return (await paid_shop.shop.orders.get(path, headers=caller.headers)).status == 404


async def has_dispute(paid_shop: PaidShop, path: str) -> bool:
    return bool((await paid_shop.get(f"{path}/overview", paid_shop.staff))["disputes"])


async def run_erasure_after(paid_shop: PaidShop, path: str, days: int, monkeypatch: pytest.MonkeyPatch) -> None:
    for module in ("order.order_store", "payments.payment_jobs"):
        monkeypatch.setattr(f"services.orders.{module}.now_ms", lambda: now_ms() + days * DAY_MS)
    job = jobs.put(Service.ORDERS, "forget-guest", path.rpartition("/")[2])
    await paid_shop.shop.store.txn(success=[job])

    async def is_done() -> bool:
        return await paid_shop.shop.store.get(job.key) is None

    await eventually(is_done)


@pytest.mark.parametrize("is_disputed", [False, True])
async def test_delivery_proof_is_hidden_then_deleted_after_claim_period(
    store: kvstore.Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_disputed: bool
) -> None:
    async with PaidShop(store, tmp_path) as paid_shop:
        await paid_shop.shop.stock(paid_shop.staff, "cup", 5)
        admin = await paid_shop.shop.admin()
        path = await place_guest_order(paid_shop, token="tok_ok")
        await ship_and_deliver(paid_shop, path)
        erased = await paid_shop.post_ok(paid_shop.buyer, f"{path}/erase-contact")
        assert erased["proof_kept_until"] >= timestamp(now_ms() + 179 * DAY_MS)
        list_urls = ("/v1/staff-orders?q=ada", f"/v1/order-exports?user_id={paid_shop.buyer.id}")
        for url in (f"{path}/details", f"{path}/overview", f"{path}/events", *list_urls):
            text = json.dumps(await paid_shop.get(url, admin))
            assert [word for word in ("ada@", "Street", "TRACK") if word in text] == [], url
        for caller in (await paid_shop.shop.customer(), paid_shop.staff):
            await problem(await paid_shop.shop.orders.get(f"{path}/proof", headers=caller.headers), 403, "forbidden")
        await problem(await paid_shop.post(paid_shop.staff, f"{path}/shipments/1/tracking", {}), 409, "customer_erased")
        assert (await audit(store)).violations == []

        await run_erasure_after(paid_shop, path, 179, monkeypatch)
        proof = await paid_shop.get(f"{path}/proof", admin)
        assert (proof["contact"]["ship_to"]["line1"], proof["shipments"][0]["tracking"]) == ("1 Street", "TRACK-1")
        assert "read_proof" in json.dumps(await paid_shop.get("/v1/audit", admin))
        if is_disputed:
            await simulate_bank_action(paid_shop, "chargeback")
            await eventually(partial(has_dispute, paid_shop, path))
        await run_erasure_after(paid_shop, path, 181, monkeypatch)
        assert await is_missing(paid_shop, f"{path}/proof", admin) is not is_disputed
        if is_disputed:
            await simulate_bank_action(paid_shop, "chargeback/end", won=True)
            await eventually(lambda: is_missing(paid_shop, f"{path}/proof", admin))
        assert (await paid_shop.get(path))["proof_kept_until"] is None


async def test_erased_order_without_claims_keeps_no_customer_input(paid_shop: PaidShop) -> None:
    path = await place_guest_order(paid_shop, token="tok_call-0171", return_url="https://shop.example/back?call-0171")
    await paid_shop.post_ok(paid_shop.buyer, f"{path}/cancel", {"reason": "no"})
    erased = await paid_shop.post_ok(paid_shop.buyer, f"{path}/erase-contact")
    assert [record.key async for record in paid_shop.shop.store.scan(prefix=b"") if b"call-0171" in record.value] == []
    assert erased["proof_kept_until"] is None


async def test_return_url_must_point_to_the_shop(paid_shop: PaidShop) -> None:
    order = await paid_shop.place_order()
    deceptive_hosts = (
        "shop.example.evil.test",
        "shop.example@evil.test",
        "evil.test\\@shop.example",
        "evil.test#@shop.example",
    )
    for host in ("evil.test", "shop.example:8443", "/shop.example", "localhost.evil.test", *deceptive_hosts):
        payment = {"token": "tok_ok", "return_url": f"https://{host}/back"}
        await problem(
            await paid_shop.post(paid_shop.buyer, f"/v1/orders/{order['id']}/payments", payment), 422, "unusable_value"
        )
    await problem(
        await paid_shop.post(paid_shop.buyer, "/v1/orders", {"lines": CUP, "payment": payment}), 422, "unusable_value"
    )
    await paid_shop.pay(order, return_url="https://Shop.example:443?back")


@pytest.mark.parametrize("lost", ["one cluster", "orders", "both clusters"])
async def test_erased_guest_contact_stays_erased_after_restore(
    second_store: kvstore.Client, tmp_path: Path, lost: str
) -> None:
    """The contact must be erased even though the order is still unshipped in the backup."""
    erased_list = tmp_path / "erased"
    async with embedded_store(tmp_path / "orders") as store:
        users_store = store if lost == "one cluster" else second_store
        await sync_erased_list(users_store, erased_list)
        async with PaidShop(store, tmp_path, accounts_store=users_store) as paid_shop:
            await paid_shop.shop.stock(paid_shop.staff, "cup", 5)
            path, guest = await place_guest_order(paid_shop, token="tok_ok"), paid_shop.buyer
        await store.backup(tmp_path / "backup")
        await second_store.backup(tmp_path / "of-users")
        async with PaidShop(
            store, tmp_path, accounts_store=users_store, with_users=True, erased_list=erased_list
        ) as paid_shop:
            await ship_and_deliver(paid_shop, path)
            await paid_shop.post_ok(guest, f"{path}/erase-contact")

    async with (
        embedded_store(await restore_backup(tmp_path / "backup")) as store,
        embedded_store(await restore_backup(tmp_path / "of-users")) as restored_users,
    ):
        users_store = {"one cluster": store, "orders": second_store, "both clusters": restored_users}[lost]
        await sync_erased_list(users_store, erased_list)
        async with PaidShop(store, tmp_path, accounts_store=users_store, with_users=True) as paid_shop:
            await eventually(lambda: is_missing(paid_shop, f"{path}/contact", paid_shop.staff))
            assert (await paid_shop.get(path, paid_shop.staff))["proof_kept_until"]
            assert (await audit(store, users_store=users_store)).violations == []


async def test_account_erasure_hides_its_orders_and_lists_them_as_erased(
    store: kvstore.Client, tmp_path: Path, cheap_hashes: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(erasure_reports, "REPORT_INTERVAL_S", 0.02)
    erased_list = tmp_path / "erased"
    await sync_erased_list(store, erased_list)
    async with PaidShop(store, tmp_path, with_users=True, erased_list=erased_list) as paid_shop:
        await paid_shop.shop.stock(paid_shop.staff, "cup", 5)
        paid_shop.buyer = await paid_shop.shop.register()
        body = {"lines": CUP, "ship_to": ADDRESS, "payment": {"token": "tok_ok"}}
        order_id = (await paid_shop.post_ok(paid_shop.buyer, "/v1/orders?wait=15", body))["id"]
        await ship_and_deliver(paid_shop, f"/v1/orders/{order_id}")
        await problem(
            await paid_shop.shop.users.post("/v1/erased-contacts", json={"order_ids": [7]}), 400, "invalid_webhook"
        )
        await paid_shop.shop.users.post(
            "/v1/users/me/erasure", json={"password": PASSWORD}, headers=paid_shop.buyer.account_headers
        )
        assert f'{{"erased":{paid_shop.buyer.id}}}' in erased_list.read_text()

        async def is_listed() -> bool:
            return f'{{"erased_contact":{order_id}}}' in erased_list.read_text()

        await eventually(is_listed)
        assert await is_missing(paid_shop, f"/v1/orders/{order_id}/contact", paid_shop.staff)
        assert (await paid_shop.get(f"/v1/orders/{order_id}/proof", await paid_shop.shop.admin()))["shipments"][0][
            "carrier"
        ]
