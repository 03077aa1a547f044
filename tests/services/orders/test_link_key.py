"""An intruder has an old copy of the store and its master key, and can therefore sign with every key in that copy."""

from __future__ import annotations

import re
import time
import uuid
from collections.abc import AsyncIterator
from pathlib import Path
from unittest.mock import AsyncMock, patch

import pytest

import kvstore
from services.admin.audit.run import audit
from services.orders.emails import sending
from services.orders.order import contacts
from services.orders.records.orders import decode_order, order_key
from services.orders.records.restores import read_restore
from services.shared.auth.tokens import TOKEN_TTL_S
from services.shared.store.ids import now_ms
from services.shared.store.owners import Service
from services.shared.store.personal_data import personal_data
from tests.services.orders.checkout.shopping import order_as_guest, submit_order
from tests.services.orders.ordering import SALE
from tests.services.restoring import confirm_restore, restored_shop
from tests.support.shop.paid_shop import ADDRESS, PaidShop
from tests.support.shop.shop import Outbox, Person, problem
from tests.support.stores import embedded_store

pytestmark = pytest.mark.integration

ELSEWHERE = ADDRESS | {"line1": "2 Other Street"}


@pytest.fixture
def outbox() -> Outbox:
    return Outbox()


@pytest.fixture
async def paid_shop(store: kvstore.Client, tmp_path: Path, outbox: Outbox) -> AsyncIterator[PaidShop]:
    async with PaidShop(store, tmp_path, all_methods=True, mailer=outbox) as paid_shop:
        await paid_shop.shop.stock(paid_shop.staff, "cup", 100)
        yield paid_shop


def id_in(path: str) -> int:
    return int(path.rpartition("/")[2])


async def forge_link(paid_shop: PaidShop, guest: Person, path: str, version: int) -> Person:
    """Sign a link as 3.5.0 does, which needs only the keys that never change."""
    payload = f"guest-{id_in(path)}-{guest.id}-{version}"
    signature = await personal_data(paid_shop.shop.store, Service.ORDERS).pseudonym(f"order link {payload}")
    return Person(guest.id, "", f"{payload}-{signature}")


async def assert_rejected(paid_shop: PaidShop, guest: Person, path: str) -> None:
    await problem(await paid_shop.shop.orders.get(path, headers=guest.headers), 401, "invalid_token")


async def emailed_link(outbox: Outbox, guest: Person) -> Person:
    return Person(guest.id, "", re.findall(r"token=([\w-]+)", (await outbox.next("order-new-link")).text)[0])


async def test_links_keep_their_form_and_survive_master_key_rotation(paid_shop: PaidShop) -> None:
    guest, path = await order_as_guest(paid_shop)
    assert guest == await forge_link(paid_shop, guest, path, 0)
    await personal_data(paid_shop.shop.store, Service.ORDERS).rewrap()
    await paid_shop.get(path, guest)


async def test_link_with_a_higher_version_is_rejected(paid_shop: PaidShop) -> None:
    guest, path = await order_as_guest(paid_shop)
    await paid_shop.post_ok(paid_shop.staff, f"{path}/withdraw-link")
    await assert_rejected(paid_shop, await forge_link(paid_shop, guest, path, 10**15), path)


async def test_new_key_rejects_all_earlier_keys_and_guests_get_new_links(paid_shop: PaidShop, outbox: Outbox) -> None:
    store = paid_shop.shop.store
    original, path = await order_as_guest(paid_shop)
    guest = original
    for _ in range(2):
        stolen_key = (await read_restore(store)).link_key
        await contacts.replace_link_key(store)
        await assert_rejected(paid_shop, guest, path)
        guest = await emailed_link(outbox, guest)
        await paid_shop.get(path, guest)
        version = (await read_restore(store)).link_key_ms
        codec = personal_data(store, Service.ORDERS)
        forged = await contacts.signed_token(codec, id_in(path), guest.id, version, stolen_key)
        await assert_rejected(paid_shop, Person(guest.id, "", forged), path)
        await assert_rejected(paid_shop, original, path)
        await paid_shop.get(path, guest)  # a forgery does not revoke the guest's link
    assert (await audit(store)).violations == []


async def test_old_key_neither_opens_nor_revokes_a_later_order(
    paid_shop: PaidShop, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(contacts, "_KEY_CHANGE_MS", 0)
    await contacts.replace_link_key(paid_shop.shop.store)
    guest, path = await order_as_guest(paid_shop)
    await assert_rejected(paid_shop, await forge_link(paid_shop, guest, path, 0), path)
    await paid_shop.get(path, guest)


async def test_order_placed_during_the_replacement_gets_a_new_link(paid_shop: PaidShop, outbox: Outbox) -> None:
    started_ms = now_ms()
    guest, path = await order_as_guest(paid_shop)
    with patch.object(contacts, "now_ms", lambda: started_ms):
        await contacts.replace_link_key(paid_shop.shop.store)
    await assert_rejected(paid_shop, guest, path)
    await paid_shop.get(path, await emailed_link(outbox, guest))


async def test_no_order_is_placed_if_the_key_cannot_be_read(paid_shop: PaidShop) -> None:
    with patch("services.orders.api.orders.read_seen_restore", AsyncMock(side_effect=kvstore.Unavailable("down"))):
        assert (await submit_order(paid_shop)).status == 503
    assert (await paid_shop.get("/v1/orders", paid_shop.staff))["data"] == []


async def test_guest_is_verified_only_for_a_limited_time(paid_shop: PaidShop) -> None:
    guest, _ = await order_as_guest(paid_shop)
    caller, _ = await contacts.verify_guest(paid_shop.shop.store, AsyncMock(), guest.token)
    assert caller.valid_until_s <= time.time() + TOKEN_TTL_S  # which ends their streams


async def test_replayed_request_gets_no_link_under_the_new_key(paid_shop: PaidShop) -> None:
    key = uuid.uuid4().hex
    first = await (await submit_order(paid_shop, key=key, **SALE)).json()
    path = f"/v1/orders/{first['order']['id']}"
    await contacts.replace_link_key(paid_shop.shop.store)
    await paid_shop.post_ok(paid_shop.staff, f"{path}/shipments", {})
    await paid_shop.post_ok(paid_shop.staff, f"{path}/metadata", {"metadata": {"note": "written later"}})
    replay = await (await submit_order(paid_shop, key=key, **SALE)).json()
    assert replay["order"]["state"] == "pending_payment"
    assert "written later" not in str(replay)
    await assert_rejected(paid_shop, Person(0, "", replay["token"]), path)


async def test_old_key_cannot_confirm_an_email_address(paid_shop: PaidShop, outbox: Outbox) -> None:
    store = paid_shop.shop.store
    await contacts.replace_link_key(store)
    guest, path = await order_as_guest(paid_shop, payment={"provider": "bank_transfer"})
    forged = await personal_data(store, Service.ORDERS).pseudonym(f"order confirmation {id_in(path)}")
    await problem(await paid_shop.post(guest, f"{path}/confirm-email", {"code": forged}), 422, "unusable_value")
    code = re.findall(r"confirm=(\w+)", (await outbox.next("order-payment-due")).text)[0]
    await paid_shop.post_ok(guest, f"{path}/confirm-email", {"code": code})
    assert decode_order((await store.get(order_key(id_in(path)))).value).is_proved


@pytest.fixture
async def backed_up_order(tmp_path: Path, cheap_hashes: None) -> tuple[Person, str]:
    async with (
        embedded_store(tmp_path / "store") as store,
        PaidShop(store, tmp_path, all_methods=True, mailer=Outbox()) as paid_shop,
    ):
        await paid_shop.shop.stock(paid_shop.staff, "cup", 100)
        order = await order_as_guest(paid_shop, **SALE)
        await store.backup(tmp_path / "backup")
        return order


async def test_restore_does_not_bring_back_a_stolen_key(
    backed_up_order: tuple[Person, str], tmp_path: Path, outbox: Outbox, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sending, "RESTORE_RETRY_DELAY_MS", 100)
    guest, path = backed_up_order
    async with restored_shop(tmp_path / "backup", outbox) as paid_shop:
        version = (await read_restore(paid_shop.shop.store)).link_key_ms
        await assert_rejected(paid_shop, await forge_link(paid_shop, guest, path, version), path)
        await contacts.replace_link_key(paid_shop.shop.store)  # while the email with the new link awaits the review
        await confirm_restore(paid_shop, await paid_shop.shop.admin())
        await paid_shop.get(path, await emailed_link(outbox, guest))


async def test_only_staff_change_an_address_during_the_review(
    backed_up_order: tuple[Person, str], tmp_path: Path
) -> None:
    guest, path = backed_up_order
    async with restored_shop(tmp_path / "backup") as paid_shop:
        restore = await read_restore(paid_shop.shop.store)
        codec = personal_data(paid_shop.shop.store, Service.ORDERS)
        token = await contacts.signed_token(codec, id_in(path), guest.id, restore.link_key_ms, restore.link_key)
        response = await paid_shop.post(Person(guest.id, "", token), f"{path}/ship-to", ELSEWHERE)
        await problem(response, 409, "order_in_doubt")
        await paid_shop.post_ok(await paid_shop.shop.admin(), f"{path}/ship-to", ELSEWHERE)
