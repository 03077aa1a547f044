"""Tests for erasing an order's personal data, including across restores.

A paid order's proof of delivery is hidden and retained until the claim period ends.
"""

from __future__ import annotations

import json
import uuid
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import kvstore
from services.admin.audit.run import audit
from services.orders.privacy import erasure_reports
from services.shared.store.ids import now_ms, timestamp
from services.shared.store.owners import Service
from services.shared.work import jobs
from tests.services.test_between_services import quick, restored, soon
from tests.support.shop.paid_shop import ADDRESS, PaidShop
from tests.support.shop.psp import API_KEY
from tests.support.shop.shop import PASSWORD, Person, problem, sync_erased_list
from tests.support.stores import embedded_store

__all__ = ["short_intervals"]
DAY_MS = 24 * 3_600_000
CUP = [{"sku": "cup", "quantity": 1}]


async def ordered(paid: PaidShop, **payment: str) -> str:
    """Place a guest order, set `paid.buyer` to the guest, and return the order's URL path."""
    body: dict[str, Any] = {"lines": CUP, "ship_to": ADDRESS, "contact": {"email": "ada@example.com"}}
    body |= {"payment": payment} if payment else {}
    key = {"Idempotency-Key": uuid.uuid4().hex}
    placed = await (await paid.shop.orders.post("/v1/guest-orders?wait=15", json=body, headers=key)).json()
    paid.buyer = Person(placed["order"]["user_id"], "", placed["token"])
    return f"/v1/orders/{placed['order']['id']}"


async def delivered(paid: PaidShop, path: str) -> None:
    await paid.post_ok(paid.staff, f"{path}/shipments", {"lines": CUP, "carrier": "Post", "tracking": "TRACK-1"})
    await paid.post_ok(paid.staff, f"{path}/shipments/1/deliver")


async def is_missing(paid: PaidShop, path: str, who: Person) -> bool:
    return (await paid.shop.orders.get(path, headers=who.headers)).status == 404


async def at_the_bank(paid: PaidShop, action: str, **body: bool) -> None:
    (charge,) = await paid.charges()
    url = paid.psp.make_url(f"/control/charges/{charge.id}/{action}")
    async with paid.session.post(url, json=body, headers={"Authorization": f"Bearer {API_KEY}"}) as response:
        assert response.status == 200


async def is_disputed_now(paid: PaidShop, path: str) -> bool:
    return bool((await paid.get(f"{path}/overview", paid.staff))["disputes"])


async def days_later(paid: PaidShop, path: str, days: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run the order's erasure job with the clock advanced by `days`."""
    for module in ("order.order_store", "payments.payment_jobs"):
        monkeypatch.setattr(f"services.orders.{module}.now_ms", lambda: now_ms() + days * DAY_MS)
    job = jobs.put(Service.ORDERS, "forget-guest", path.rpartition("/")[2])
    await paid.shop.store.txn(success=[job])

    async def is_done() -> bool:
        return await paid.shop.store.get(job.key) is None

    await soon(is_done)


@pytest.mark.parametrize("is_disputed", [False, True])
async def test_the_proof_of_a_delivery_is_hidden_at_once_and_deleted_when_claims_have_ended(
    store: kvstore.Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_disputed: bool
) -> None:
    async with PaidShop(store, tmp_path) as paid:
        await paid.shop.stock(paid.staff, "cup", 5)
        admin, path = await paid.shop.admin(), await ordered(paid, token="tok_ok")
        await delivered(paid, path)
        erased = await paid.post_ok(paid.buyer, f"{path}/erase-contact")
        assert erased["proof_kept_until"] >= timestamp(now_ms() + 179 * DAY_MS)
        lists = ("/v1/staff-orders?q=ada", f"/v1/order-exports?user_id={paid.buyer.id}")
        for shown in (f"{path}/details", f"{path}/overview", f"{path}/events", *lists):
            text = json.dumps(await paid.get(shown, admin))
            assert [word for word in ("ada@", "Street", "TRACK") if word in text] == [], shown
        for who in (await paid.shop.customer(), paid.staff):
            await problem(await paid.shop.orders.get(f"{path}/proof", headers=who.headers), 403, "forbidden")
        await problem(await paid.post(paid.staff, f"{path}/shipments/1/tracking", {}), 409, "customer_erased")
        assert (await audit(store)).violations == []

        await days_later(paid, path, 179, monkeypatch)
        proof = await paid.get(f"{path}/proof", admin)
        assert (proof["contact"]["ship_to"]["line1"], proof["shipments"][0]["tracking"]) == ("1 Street", "TRACK-1")
        assert "read_proof" in json.dumps(await paid.get("/v1/audit", admin))
        if is_disputed:
            await at_the_bank(paid, "chargeback")
            await soon(partial(is_disputed_now, paid, path))
        await days_later(paid, path, 181, monkeypatch)
        assert await is_missing(paid, f"{path}/proof", admin) is not is_disputed
        if is_disputed:
            await at_the_bank(paid, "chargeback/end", won=True)
            await soon(lambda: is_missing(paid, f"{path}/proof", admin))
        assert (await paid.get(path))["proof_kept_until"] is None


async def test_an_order_without_claims_keeps_nothing_that_the_customer_has_sent(paid: PaidShop) -> None:
    path = await ordered(paid, token="tok_call-0171", return_url="https://shop.example/back?call-0171")
    await paid.post_ok(paid.buyer, f"{path}/cancel", {"reason": "no"})
    erased = await paid.post_ok(paid.buyer, f"{path}/erase-contact")
    assert [one.key async for one in paid.shop.store.scan(prefix=b"") if b"call-0171" in one.value] == []
    assert erased["proof_kept_until"] is None


async def test_a_return_url_must_lead_to_the_shop(paid: PaidShop) -> None:
    order = await paid.place_order()
    tricks = ("shop.example.evil.test", "shop.example@evil.test", "evil.test\\@shop.example", "evil.test#@shop.example")
    for host in ("evil.test", "shop.example:8443", "/shop.example", "localhost.evil.test", *tricks):
        how = {"token": "tok_ok", "return_url": f"https://{host}/back"}
        await problem(await paid.post(paid.buyer, f"/v1/orders/{order['id']}/payments", how), 422, "unusable_value")
    await problem(await paid.post(paid.buyer, "/v1/orders", {"lines": CUP, "payment": how}), 422, "unusable_value")
    await paid.pay(order, return_url="https://Shop.example:443?back")


@pytest.mark.parametrize("lost", ["one cluster", "orders", "both clusters"])
async def test_a_restore_brings_back_no_contact_that_a_guest_has_erased(
    second_store: kvstore.Client, tmp_path: Path, lost: str
) -> None:
    """The contact must be erased even though the order is still unshipped in the backup."""
    listed = tmp_path / "erased"
    async with embedded_store(tmp_path / "orders") as store:
        of_users = store if lost == "one cluster" else second_store
        await sync_erased_list(of_users, listed)
        async with PaidShop(store, tmp_path, accounts_store=of_users) as paid:
            await paid.shop.stock(paid.staff, "cup", 5)
            path, guest = await ordered(paid, token="tok_ok"), paid.buyer
        await store.backup(tmp_path / "backup")
        await second_store.backup(tmp_path / "of-users")
        async with PaidShop(store, tmp_path, accounts_store=of_users, with_users=True, erased_list=listed) as paid:
            await delivered(paid, path)
            await paid.post_ok(guest, f"{path}/erase-contact")

    async with (
        embedded_store(await restored(tmp_path / "backup")) as store,
        embedded_store(await restored(tmp_path / "of-users")) as older,
    ):
        of_users = {"one cluster": store, "orders": second_store, "both clusters": older}[lost]
        await sync_erased_list(of_users, listed)
        async with PaidShop(store, tmp_path, accounts_store=of_users, with_users=True) as paid:
            await soon(lambda: is_missing(paid, f"{path}/contact", paid.staff))
            assert (await paid.get(path, paid.staff))["proof_kept_until"]
            assert (await audit(store, users_store=of_users)).violations == []


async def test_an_account_s_orders_are_hidden_at_once_and_added_to_the_list(
    store: kvstore.Client, tmp_path: Path, cheap_hashes: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(erasure_reports, "REPORT_INTERVAL_S", 0.02)
    listed = tmp_path / "erased"
    await sync_erased_list(store, listed)
    async with PaidShop(store, tmp_path, with_users=True, erased_list=listed) as paid:
        await paid.shop.stock(paid.staff, "cup", 5)
        paid.buyer = await paid.shop.register()
        body = {"lines": CUP, "ship_to": ADDRESS, "payment": {"token": "tok_ok"}}
        order_id = (await paid.post_ok(paid.buyer, "/v1/orders?wait=15", body))["id"]
        await delivered(paid, f"/v1/orders/{order_id}")
        await problem(
            await paid.shop.users.post("/v1/erased-contacts", json={"order_ids": [7]}), 400, "invalid_webhook"
        )
        await paid.shop.users.post(
            "/v1/users/me/erasure", json={"password": PASSWORD}, headers=paid.buyer.account_headers
        )
        assert f'{{"erased":{paid.buyer.id}}}' in listed.read_text()

        async def is_listed() -> bool:
            return f'{{"erased_contact":{order_id}}}' in listed.read_text()

        await soon(is_listed)
        assert await is_missing(paid, f"/v1/orders/{order_id}/contact", paid.staff)
        assert (await paid.get(f"/v1/orders/{order_id}/proof", await paid.shop.admin()))["shipments"][0]["carrier"]
