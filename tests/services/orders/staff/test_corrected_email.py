"""Correcting a guest's email address revokes all access through the old address."""

from __future__ import annotations

import re
import uuid
from pathlib import Path
from typing import Any

import pytest

import kvstore
from services.admin.audit.run import audit
from services.orders.api.orders import OrderEndpoints
from services.orders.order.contacts import verify_guest
from services.orders.order.order_store import OrderStore
from services.shared.problems import Problem
from tests.services.orders.checkout.shopping import order_as_guest, submit_order
from tests.support.shop.paid_shop import ADDRESS, PaidShop
from tests.support.shop.shop import Outbox, Person, problem

MISTYPED_ORDER: dict[str, Any] = {"payment": {"provider": "bank_transfer"}, "contact": {"email": "typo@example.com"}}
CORRECT_CONTACT = {"email": "right@example.com"}


async def test_the_old_address_loses_all_access(store: kvstore.Client, tmp_path: Path) -> None:
    outbox = Outbox()
    orders = OrderStore(store)
    key = uuid.uuid4().hex
    async with PaidShop(store, tmp_path, all_methods=True, mailer=outbox) as paid_shop:
        await paid_shop.shop.stock(paid_shop.staff, "cup", 10)
        old_guest, path = await order_as_guest(paid_shop, key=key, **MISTYPED_ORDER)
        old_code = {"code": re.findall(r"confirm=(\w+)", (await outbox.next("order-payment-due")).text)[0]}
        await paid_shop.post_ok(old_guest, f"{path}/confirm-email", old_code)
        in_flight = await verify_guest(store, orders.apply, old_guest.token)
        await problem(await paid_shop.post(old_guest, f"{path}/email", CORRECT_CONTACT), 401, "invalid_token")
        async with paid_shop.shop.orders.get(f"{path}/events/stream", headers=old_guest.headers) as stream:
            await paid_shop.post_ok(paid_shop.staff, f"{path}/email", CORRECT_CONTACT)
            assert stream.status == 200
            assert "email_changed" not in await stream.text()
        await problem(await paid_shop.shop.orders.get(path, headers=old_guest.headers), 401, "invalid_token")
        with pytest.raises(Problem, match="order does not exist"):
            await orders.read_for(*in_flight)

        email = await outbox.next("order-payment-due")
        assert email.to == CORRECT_CONTACT["email"]
        token, code = re.findall(r"token=(\S+)&confirm=(\w+)", email.text)[0]
        new_guest = Person(old_guest.id, "", token)
        await problem(await paid_shop.post(new_guest, f"{path}/confirm-email", old_code), 422, "unusable_value")
        await paid_shop.post_ok(new_guest, f"{path}/confirm-email", {"code": code})
        for query, count in (("typo@", 0), ("right@", 1)):
            assert len((await paid_shop.get(f"/v1/staff-orders?q={query}", paid_shop.staff))["data"]) == count

        await paid_shop.post_ok(new_guest, f"{path}/cancel", {})
        replay = await (await submit_order(paid_shop, key=key, **MISTYPED_ORDER)).json()
        assert (replay["token"], replay["order"]["state"]) == (old_guest.token, "pending_payment")
        stored = b"".join([record.value async for record in store.scan(prefix=b"orders/")])
        assert b"correct_email" in stored  # in the audit log
        assert b"right@" not in stored
        assert (await audit(store)).violations == []


async def test_correction_does_not_bypass_a_block_hold_or_erasure(store: kvstore.Client, tmp_path: Path) -> None:
    async with PaidShop(store, tmp_path, with_users=True) as paid_shop:
        await paid_shop.shop.stock(paid_shop.staff, "cup", 10)
        (_, blocked_path), (_, path) = (
            await order_as_guest(paid_shop),
            await order_as_guest(paid_shop, contact=CORRECT_CONTACT),
        )
        await paid_shop.post_ok(await paid_shop.shop.admin(), f"{blocked_path}/block-email")
        await problem(
            await paid_shop.post(paid_shop.staff, f"{blocked_path}/email", CORRECT_CONTACT), 409, "order_state"
        )
        await problem(
            await paid_shop.post(paid_shop.staff, f"{path}/email", {"email": paid_shop.staff.email}), 403, "forbidden"
        )
        await paid_shop.post_ok(paid_shop.staff, f"{path}/hold")
        await paid_shop.post_ok(paid_shop.staff, f"{path}/email", {"email": "Ada+2@example.com"})
        codes = (await paid_shop.get(f"{path}/details", paid_shop.staff))["attention_codes"]
        assert codes == ["held_by_staff", "customer_blocked"]

        buyer, erased_path = await order_as_guest(paid_shop, contact=CORRECT_CONTACT)
        await paid_shop.post_ok(buyer, f"{erased_path}/cancel", {})
        await paid_shop.post_ok(buyer, f"{erased_path}/erase-contact")
        for path in (erased_path, f"/v1/orders/{(await paid_shop.place_order({'cup': 1}))['id']}"):
            await problem(await paid_shop.post(paid_shop.staff, f"{path}/email", CORRECT_CONTACT), 409, "order_state")


async def test_concurrent_address_change_cannot_restore_the_old_email(
    paid_shop: PaidShop, monkeypatch: pytest.MonkeyPatch
) -> None:
    _, path = await order_as_guest(paid_shop)
    read_contact = OrderEndpoints._read_contact

    async def read_then_correct(self: OrderEndpoints, order_id: int) -> object:
        monkeypatch.setattr(OrderEndpoints, "_read_contact", read_contact)
        stale_contact = await read_contact(self, order_id)
        await paid_shop.post_ok(paid_shop.staff, f"{path}/email", CORRECT_CONTACT)
        return stale_contact

    monkeypatch.setattr(OrderEndpoints, "_read_contact", read_then_correct)
    response = await paid_shop.post(paid_shop.staff, f"{path}/ship-to", ADDRESS | {"name": "Engines Ltd"})
    assert (await response.json())["code"] == "contended"
