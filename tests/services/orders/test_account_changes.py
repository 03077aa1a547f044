"""How an account's email changes and its erasure affect its orders."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

import kvstore
from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from services.contracts import events
from services.orders.order import account_email
from services.orders.order.contacts import signed_token
from services.shared.store.owners import Service
from services.shared.store.personal_data import personal_data
from services.users.public_events import unsealed
from services.users.records import EVENTS
from tests.services.event_delivery import event_id, post_event
from tests.services.users.accounts import confirm_email, request_email_change
from tests.support.shop.paid_shop import ADDRESS, PaidShop
from tests.support.shop.shop import PASSWORD, Shop

pytestmark = pytest.mark.integration


async def place_order(paid_shop: PaidShop) -> dict[str, Any]:
    body = {"lines": [{"sku": "cup", "quantity": 1}], "ship_to": ADDRESS, "contact": {"email": "A@example.com"}}
    return await paid_shop.post_ok(paid_shop.buyer, "/v1/orders", body)


async def test_repeated_email_change_does_not_undo_a_later_one(
    store: kvstore.Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(account_email, "_ORDERS_PER_RUN", 2)

    async def is_applied() -> bool:
        return not (await store.range(prefix=account_email.EMAIL_CHANGES)).records

    async with PaidShop(store, tmp_path) as paid_shop:
        await paid_shop.shop.stock(paid_shop.staff, "cup", 10)
        orders = [await place_order(paid_shop) for _ in range(3)]
        for number, former, email, expected in ((1, "a", "b", "b"), (2, "b", "a", "a"), (1, "a", "b", "a")):
            data = {
                "user_id": paid_shop.buyer.id,
                "former_email": f"{former}@example.com",
                "email": f"{email}@example.com",
            }
            after = event_id(number - 1) if number > 1 else "0"
            assert (await post_event(paid_shop.shop, number, events.EMAIL_CHANGED, data, after=after)).status == 204
            await until(is_applied, PATIENCE_S, "the change", poll_s=0.02)
            contacts = [await paid_shop.get(f"/v1/orders/{order['id']}/contact") for order in orders]
            assert {contact["email"] for contact in contacts} == {f"{expected}@example.com"}
        await paid_shop.assert_audit_clean()


async def test_erasure_makes_the_addresses_in_the_event_log_unreadable(shop: Shop) -> None:
    person = await shop.register()
    await request_email_change(shop, person, "new@example.com")
    await confirm_email(shop, person, (await shop.outbox.next("email-change")).token)
    (event,) = (await EVENTS.read(shop.store, "", 10, [events.EMAIL_CHANGED])).events
    assert (await unsealed(shop.users_store, event)).data["email"] == "new@example.com"
    await shop.users.post("/v1/users/me/erasure", json={"password": PASSWORD}, headers=person.account_headers)
    data = (await unsealed(shop.users_store, event)).data
    assert (data["former_email"], data["email"]) == ("", "")


async def test_a_link_does_not_open_the_order_of_an_existing_account(store: kvstore.Client, tmp_path: Path) -> None:
    async with PaidShop(store, tmp_path) as paid_shop:
        await paid_shop.shop.stock(paid_shop.staff, "cup", 10)
        order = await place_order(paid_shop)
        token = await signed_token(personal_data(store, Service.ORDERS), order["id"], order["user_id"], 0, "")
        response = await paid_shop.shop.orders.get(
            f"/v1/orders/{order['id']}", headers={"Authorization": f"Bearer {token}"}
        )
        assert (response.status, "sign in" in await response.text()) == (401, True)
