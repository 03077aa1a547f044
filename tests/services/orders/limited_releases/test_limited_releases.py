"""Limited releases through the API: the switch, the limit per customer, and places."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from aiohttp import ClientResponse

import kvstore
from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from services.contracts.limited_releases import PLACE_UNITS_MAX, PlaceStatus
from services.orders.catalogue.import_export.export import export
from services.orders.limited_releases import mailbox_limits, waitlist_rules, waitlists
from services.orders.records import limited_releases
from services.shared.auth.tokens import Role
from tests.services.orders.catalogue.import_export.files import read_products, remark_codes, run_import
from tests.services.restoring import restored_shop
from tests.support.shop.limited_releases import lapse_oldest_place, read_places, release_shoe, shoe
from tests.support.shop.paid_shop import ADDRESS, PaidShop
from tests.support.shop.shop import PASSWORD, Outbox, Person, bearer_header, problem
from tests.support.stores import embedded_store

pytestmark = pytest.mark.integration
SALE: dict[str, Any] = {"lines": [{"sku": "S", "quantity": 1}], "ship_to": ADDRESS}


@pytest.fixture
async def paid_shop(store: kvstore.Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[PaidShop]:
    monkeypatch.setattr(waitlists, "_TICK_S", 0.02)
    async with PaidShop(store, tmp_path, all_methods=True, with_users=True, mailer=Outbox()) as paid_shop:
        yield paid_shop
        await paid_shop.assert_audit_clean()


async def customers(paid_shop: PaidShop, count: int) -> list[Person]:
    return [await paid_shop.shop.customer() for _ in range(count)]


async def ask(paid_shop: PaidShop, person: Person, sku: str = "S", quantity: int = 1) -> str:
    body = await (await paid_shop.post(person, "/v1/places", {"sku": sku, "quantity": quantity})).json()
    return str(body.get("code") or f"{body['status']} {body['quantity']}")


async def order(paid_shop: PaidShop, person: Person, sku: str = "S", quantity: int = 1, key: str | None = None) -> str:
    return str((await (await paid_shop.shop.order(person, {sku: quantity}, key)).json()).get("code", "placed"))


async def update(paid_shop: PaidShop, body: dict[str, Any]) -> ClientResponse:
    path = f"/v1/catalogue/products/{await paid_shop.shop.product_id('S')}"
    return await paid_shop.shop.orders.put(path, json=body, headers=paid_shop.staff.headers)


async def wait_for_places(store: kvstore.Client, *statuses: str) -> None:
    async def matches() -> bool:
        return tuple(place.status for place in await read_places(store)) == statuses

    await until(matches, PATIENCE_S, f"the places {statuses}")


async def test_updates_and_imports_preserve_the_switch(paid_shop: PaidShop, store: kvstore.Client) -> None:
    await release_shoe(paid_shop, 1)
    exported = b"".join([chunk async for chunk in export(store, str)])
    assert (await (await update(paid_shop, shoe(2))).json())["is_limited_release"]
    for change in ({"customer_limit": 0}, {"customer_limit": 2}, {"is_counted": False}):
        body = shoe()
        body["variants"][0] |= change
        await problem(await update(paid_shop, body), 409, "invalid_release")
    for file, expected in (
        (b"Handle,Title,Variant SKU,Variant Price\nshoe,Shoe,S,12\n", True),
        (b"Handle,Title,Variant SKU,Limited Release\nshoe,Shoe,S,\n", True),
        (b"Handle,Title,Variant SKU,Limited Release\nshoe,Shoe,S,false\n", False),
        (exported, False),  # its cell was not edited
        (b"Handle,Title,Variant SKU,Limited Release\nshoe,Shoe,S,true\n", True),
    ):
        await run_import(store, file)
        assert (await read_products(store))["shoe"].is_limited_release is expected


async def test_export_from_before_a_release_does_not_end_it(paid_shop: PaidShop, store: kvstore.Client) -> None:
    starts_at = "2100-07-01T08:00:00.000Z"
    await release_shoe(paid_shop, 1, is_limited=False)
    exported = b"".join([chunk async for chunk in export(store, str)])
    assert (await update(paid_shop, shoe(is_limited_release=True, starts_at=starts_at))).ok
    assert not remark_codes(await run_import(store, exported))
    product = (await read_products(store))["shoe"]
    assert (product.is_limited_release, product.starts_at) == (True, starts_at)


async def test_buyers_need_a_verified_account_and_pay_online(paid_shop: PaidShop, store: kvstore.Client) -> None:
    await release_shoe(paid_shop, 5, limit=2)
    buyer = paid_shop.buyer
    as_guest = await paid_shop.post(buyer, "/v1/guest-orders", SALE | {"contact": {"email": "ada@example.com"}})
    await problem(as_guest, 403, "release_needs_account")
    unverified = await paid_shop.shop.customer(is_verified=False)
    assert await ask(paid_shop, unverified) == await order(paid_shop, unverified) == "release_needs_verified_email"
    await problem(await paid_shop.shop.order(buyer, {"S": 1, "M": 1}), 409, "too_many_releases")
    unpaid = await paid_shop.place_order({"S": 1})
    assert unpaid["has_limited_release"]
    for payment in ({"provider": "bank_transfer"}, {"provider": "cash_on_delivery"}):
        for path, body in (("", SALE | {"payment": payment}), (f"/{unpaid['id']}/payments", payment)):
            await problem(await paid_shop.post(buyer, f"/v1/orders{path}", body), 409, "release_needs_online_payment")
    assert not await read_places(store)


async def test_concurrent_orders_and_variants_share_the_limit(paid_shop: PaidShop) -> None:
    await release_shoe(paid_shop, 50, limit=3)
    await paid_shop.place_paid_order({"S": 1})
    results = await asyncio.gather(*(order(paid_shop, paid_shop.buyer, sku) for sku in "SM" * 6))
    results += [await order(paid_shop, paid_shop.buyer) for _ in range(3)]  # in case they all contended
    assert (results.count("placed"), results[-1]) == (2, "release_limit")


async def with_email(paid_shop: PaidShop, person: Person, email: str, *, is_verified: bool = True) -> Person:
    key = await paid_shop.shop.signing_key()
    return replace(person, token=key.sign(person.id, Role.CUSTOMER, email=email, is_email_verified=is_verified))


async def aliases(paid_shop: PaidShop) -> list[Person]:
    emails = ("ann@gmail.com", "ann+1@gmail.com", "A.nn@googlemail.com")
    return [await with_email(paid_shop, await paid_shop.shop.customer(), email) for email in emails]


async def test_mailbox_counts_the_live_orders_of_its_aliases(paid_shop: PaidShop, store: kvstore.Client) -> None:
    await release_shoe(paid_shop, 9, limit=2)
    first, second, third = await aliases(paid_shop)
    cancelled = await paid_shop.post_ok(first, "/v1/orders", SALE | {"contact": {"email": "other@example.com"}})
    assert await order(paid_shop, second, quantity=2) == "release_limit"
    late = await paid_shop.post_ok(second, "/v1/orders", SALE | {"payment": {"provider": "sandbox_qr"}})
    assert await ask(paid_shop, third, "M") == await order(paid_shop, first) == "release_limit"
    await paid_shop.post_ok(first, f"/v1/orders/{cancelled['id']}/cancel", {})
    paid_shop.buyer = second
    await paid_shop.wait_for_payment(late, "requires_action")
    [charge] = await paid_shop.charges()
    await paid_shop.expire_payment_deadline(late)
    await paid_shop.wait_for_order(late, state="expired")
    assert await order(paid_shop, third, "M", 2) == "placed"
    await paid_shop.control_sandbox(f"charges/{charge.id}/pay-late")
    await paid_shop.wait_for_order(late, state="expired", refunded=late["total"])
    assert await order(paid_shop, first) == "release_limit"
    [record] = (await store.range(prefix=limited_releases.MAILBOXES)).records
    assert record.lease
    assert len(limited_releases.decode_mailbox(record.value).order_ids) == 1


async def test_mailbox_has_one_place_at_a_time(
    paid_shop: PaidShop, store: kvstore.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    await release_shoe(paid_shop, 9)
    people = await aliases(paid_shop) * 2
    results = await asyncio.gather(*(ask(paid_shop, person) for person in people))
    assert Counter(results) == {"held 1": 2, "release_other_account": 4}
    other = people[results.index("release_other_account")]
    monkeypatch.setattr(mailbox_limits, "_CLAIM_MS", 0)
    assert await order(paid_shop, other, "M", key="same") == "release_other_account"
    await lapse_oldest_place(store)
    assert await order(paid_shop, other, "M", key="same") == "placed"


async def test_mailbox_limits_concurrent_orders(paid_shop: PaidShop, store: kvstore.Client) -> None:
    await release_shoe(paid_shop, 9)
    people = await aliases(paid_shop)
    for person in people:  # 3.3.0 gave out places without claiming the mailbox
        assert await ask(paid_shop, person) == "held 1"
        await store.delete_prefix(b"orders/limited/mailbox/")
    results = await asyncio.gather(*(order(paid_shop, person) for person in people))
    assert Counter(results) == {"placed": 1, "release_limit": 2}


async def test_mailbox_limit_withstands_stale_tokens_and_email_changes(paid_shop: PaidShop) -> None:
    await release_shoe(paid_shop, 9)
    first, second, _ = await aliases(paid_shop)
    stale = await with_email(paid_shop, first, "invented@example.com", is_verified=False)
    assert await ask(paid_shop, first) == "held 1"
    assert [await order(paid_shop, person) for person in (stale, first)] == ["release_needs_verified_email", "placed"]
    moved = await with_email(paid_shop, first, "new@example.com")
    assert await order(paid_shop, moved) == await order(paid_shop, second) == "release_limit"


async def test_mailbox_limit_outlasts_an_erasure(paid_shop: PaidShop, store: kvstore.Client) -> None:
    await release_shoe(paid_shop, 9, limit=2)
    shop = paid_shop.shop
    ada = await shop.register()
    paid_shop.buyer = await with_email(paid_shop, ada, ada.email)
    await paid_shop.place_paid_order({"S": 1})
    assert await ask(paid_shop, paid_shop.buyer) == "held 1"
    assert (await shop.users.post("/v1/users/me/erasure", json={"password": PASSWORD}, headers=ada.account_headers)).ok
    await wait_for_places(store)
    returned = await with_email(paid_shop, await shop.customer(), ada.email)
    assert await order(paid_shop, returned, quantity=2) == "release_limit"


@pytest.mark.slow
async def test_mailbox_limit_outlasts_a_restore(paid_shop: PaidShop, store: kvstore.Client, tmp_path: Path) -> None:
    await release_shoe(paid_shop, 9)
    assert await order(paid_shop, (await aliases(paid_shop))[0]) == "placed"
    backup = tmp_path / "restored" / "backup"
    backup.parent.mkdir()
    await store.backup(backup)
    async with restored_shop(backup, Outbox()) as restored:
        assert await order(restored, (await aliases(restored))[1]) == "release_limit"


async def test_limit_applies_to_a_place_that_predates_it(paid_shop: PaidShop) -> None:
    await release_shoe(paid_shop, 5, limit=2)
    await paid_shop.place_paid_order({"S": 1})
    assert await ask(paid_shop, paid_shop.buyer) == "held 1"
    assert (await update(paid_shop, shoe(1))).ok
    assert await order(paid_shop, paid_shop.buyer) == "release_limit"


async def test_orders_give_back_only_what_they_counted(paid_shop: PaidShop) -> None:
    await release_shoe(paid_shop, 50, limit=2, is_limited=False)
    buyer, staff = paid_shop.buyer, paid_shop.staff
    uncounted = await paid_shop.place_order({"S": 2})
    assert (await update(paid_shop, shoe(2, is_limited_release=True))).ok
    counted = await paid_shop.place_paid_order({"S": 2})
    await paid_shop.post_ok(buyer, f"/v1/orders/{uncounted['id']}/cancel", {})
    assert await order(paid_shop, buyer) == "release_limit"
    await paid_shop.post_ok(staff, f"/v1/orders/{counted['id']}/cancel-lines", {"lines": SALE["lines"], "reason": "x"})
    assert [await order(paid_shop, buyer) for _ in range(2)] == ["placed", "release_limit"]
    assert (await update(paid_shop, shoe(2, is_limited_release=False))).ok
    await paid_shop.post_ok(staff, f"/v1/orders/{counted['id']}/cancel", {"reason": "x"})
    await paid_shop.wait_for_order(counted, state="cancelled")
    assert (await update(paid_shop, shoe(2, is_limited_release=True))).ok
    assert [await order(paid_shop, buyer) for _ in range(2)] == ["placed", "release_limit"]


async def test_late_payment_cannot_exceed_the_limit(paid_shop: PaidShop) -> None:
    await release_shoe(paid_shop, 5)
    late = await paid_shop.post_ok(paid_shop.buyer, "/v1/orders", SALE | {"payment": {"provider": "sandbox_qr"}})
    await paid_shop.wait_for_payment(late, "requires_action")
    [charge] = await paid_shop.charges()
    await paid_shop.expire_payment_deadline(late)
    await paid_shop.wait_for_order(late, state="expired")
    await paid_shop.place_paid_order({"M": 1})
    await paid_shop.control_sandbox(f"charges/{charge.id}/pay-late")
    await paid_shop.wait_for_order(late, state="expired", refunded=late["total"])
    assert await order(paid_shop, paid_shop.buyer) == "release_limit"


@pytest.mark.parametrize("command", ["accept-late", "mark-paid"])
async def test_transfer_from_before_the_switch_takes_no_held_unit(paid_shop: PaidShop, command: str) -> None:
    await release_shoe(paid_shop, 6, limit=6, is_limited=False)
    sale = SALE | {"lines": [{"sku": "S", "quantity": 6}], "payment": {"provider": "bank_transfer"}}
    late = await paid_shop.post_ok(paid_shop.buyer, "/v1/orders", sale)
    assert late["is_unreserved"]
    await paid_shop.wait_for_payment(late, "requires_action")
    if command == "accept-late":
        await paid_shop.expire_payment_deadline(late)
        await paid_shop.wait_for_order(late, state="expired")
    assert (await update(paid_shop, shoe(is_limited_release=True))).ok
    assert await ask(paid_shop, await paid_shop.shop.customer()) == "held 1"
    path = f"/v1/orders/{late['id']}/payments/1/{command}"
    receipt = {"amount": late["total"], "reference": "x"}
    await problem(await paid_shop.post(paid_shop.staff, path, receipt), 409, "insufficient_stock")
    await lapse_oldest_place(paid_shop.shop.store)
    await paid_shop.post_ok(paid_shop.staff, path, receipt)


async def test_nobody_overtakes(paid_shop: PaidShop, store: kvstore.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(waitlist_rules, "_WAITERS_MIN", 0)
    await release_shoe(paid_shop, 1)
    slow, absent, patient, bot = await customers(paid_shop, 4)
    assert [await ask(paid_shop, person) for person in (slow, absent)] == ["held 1", "waiting 1"]
    assert await order(paid_shop, patient, key="same") == "release_waiting"
    assert await order(paid_shop, bot) == "release_full"
    await lapse_oldest_place(store)
    await wait_for_places(store, "called", "waiting")
    assert await order(paid_shop, bot) == await order(paid_shop, slow) == "release_full"
    await lapse_oldest_place(store)
    assert await order(paid_shop, bot) == "release_waiting"
    assert await order(paid_shop, patient, key="same") == "placed"
    assert await order(paid_shop, slow) == "insufficient_stock"


async def test_stock_that_returns_during_a_request_is_not_reported_as_a_full_waitlist(
    paid_shop: PaidShop, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def read_before_restock(*arguments: Any) -> Any:
        result = await limited_releases.read_demand(*arguments)
        await paid_shop.post_ok(paid_shop.staff, "/v1/products/S/stock", {"delta": 1, "reason": "received"})
        return result

    await release_shoe(paid_shop, 1, limit=2)
    with monkeypatch.context() as patch:
        patch.setattr(waitlists, "read_demand", read_before_restock)
        assert await ask(paid_shop, paid_shop.buyer, quantity=2) == "insufficient_stock"
    assert await ask(paid_shop, paid_shop.buyer, quantity=2) == "held 2"


async def test_unit_of_an_expired_order_goes_to_the_waitlist(paid_shop: PaidShop, store: kvstore.Client) -> None:
    await release_shoe(paid_shop, 2, limit=2)
    other, waiter = await customers(paid_shop, 2)
    assert await ask(paid_shop, paid_shop.buyer) == await ask(paid_shop, other) == "held 1"
    assert await ask(paid_shop, waiter, quantity=2) == "waiting 2"
    assert await order(paid_shop, other) == "placed"
    await paid_shop.expire_payment_deadline(await paid_shop.place_order({"S": 1}))
    await wait_for_places(store, "called")
    assert [await order(paid_shop, waiter, quantity=units) for units in (2, 1)] == ["place_too_small", "placed"]


async def test_account_has_one_place_which_is_not_extended(paid_shop: PaidShop, store: kvstore.Client) -> None:
    await release_shoe(paid_shop, 3, limit=3)
    ada, ben = await customers(paid_shop, 2)
    assert [await ask(paid_shop, ada, quantity=units) for units in (1, 2)] == ["held 1", "held 2"]
    assert await ask(paid_shop, ben, quantity=2) == "waiting 2"
    before = (await store.range(prefix=limited_releases.PLACES)).records
    assert {await ask(paid_shop, ada, quantity=units) for units in (1, 2, 3)} == {"held 2"}
    assert (await store.range(prefix=limited_releases.PLACES)).records == before
    assert await ask(paid_shop, ada, "M") == "held 1"
    assert await ask(paid_shop, ben, quantity=2) == "held 2"
    assert (await store.range(prefix=limited_releases.HELD)).count == 3


async def test_place_lapses_and_a_free_unit_can_still_be_bought(
    paid_shop: PaidShop, store: kvstore.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    await release_shoe(paid_shop, 1)
    with monkeypatch.context() as patch:
        patch.setattr(limited_releases, "_GRACE_S", 1 - limited_releases.PLACE_TTL_S[PlaceStatus.HELD])
        assert await ask(paid_shop, paid_shop.buyer) == "held 1"
    await wait_for_places(store)
    assert await order(paid_shop, paid_shop.buyer) == "placed"


async def test_retry_takes_no_second_place(paid_shop: PaidShop, store: kvstore.Client) -> None:
    await release_shoe(paid_shop, 5, limit=2)
    assert [await order(paid_shop, paid_shop.buyer, key="same") for _ in range(2)] == ["placed"] * 2
    assert (await paid_shop.shop.on_hand("S"), await read_places(store)) == (4, [])


@pytest.mark.parametrize("quantity", [1, PLACE_UNITS_MAX])
async def test_two_processes_grant_each_unit_once(paid_shop: PaidShop, store: kvstore.Client, quantity: int) -> None:
    await release_shoe(paid_shop, 1000, limit=quantity)
    processes = [waitlists.Waitlists(store) for _ in range(2)]
    winners = 1000 // quantity
    requests = (
        processes[user % 2].ask(limited_releases.Place(user, 1, "S", quantity)) for user in range(winners + 200)
    )
    granted = await asyncio.gather(*requests)
    stored = await read_places(store)
    assert Counter(granted) == Counter(stored)
    assert [place.status.value for place in stored] == ["held"] * winners + ["waiting"] * 200
    assert [place.position for place in stored[winners:]] == list(range(1, 201))


async def test_largest_round_fits_a_transaction(paid_shop: PaidShop, store: kvstore.Client) -> None:
    size = waitlists._ROUND_SIZE
    await release_shoe(paid_shop, 2 * size * PLACE_UNITS_MAX, limit=PLACE_UNITS_MAX)
    process = waitlists.Waitlists(store)

    async def ask_for(sku: str) -> list[limited_releases.Place]:
        return await asyncio.gather(
            *(process.ask(limited_releases.Place(user, 1, sku, PLACE_UNITS_MAX)) for user in range(size))
        )

    await ask_for("M")
    waiters = (limited_releases.Place(user, 1, "S", PLACE_UNITS_MAX, number=user) for user in range(1000, 1000 + size))
    await store.txn(success=[write for waiter in waiters for write in limited_releases.place_writes(None, waiter)])
    assert all(place.status is PlaceStatus.HELD for place in await ask_for("S"))


async def test_places_share_no_units_after_a_sku_has_moved(paid_shop: PaidShop, store: kvstore.Client) -> None:
    await release_shoe(paid_shop, 2)
    process = waitlists.Waitlists(store)
    for product_id, sku in ((1, "S"), (2, "S"), (1, "M")):
        await process.ask(limited_releases.Place(paid_shop.buyer.id, product_id, sku, 1))
    assert [await ask(paid_shop, person) for person in await customers(paid_shop, 2)] == ["held 1", "waiting 1"]


async def test_guest_link_takes_no_place(paid_shop: PaidShop) -> None:
    await release_shoe(paid_shop, 2, is_limited=False)
    guest = await paid_shop.post_ok(paid_shop.buyer, "/v1/guest-orders", SALE | {"contact": {"email": "a@example.com"}})
    assert (await update(paid_shop, shoe(is_limited_release=True))).ok
    assert await ask(paid_shop, replace(paid_shop.buyer, token=guest["token"])) == "invalid_token"


async def test_erasure_frees_the_place(paid_shop: PaidShop, store: kvstore.Client) -> None:
    await release_shoe(paid_shop, 2, limit=2)
    shop = paid_shop.shop
    ada = await shop.register()
    await shop.confirm_account(ada.id)
    ada = await shop.sign_in(ada.email)
    assert (await order(paid_shop, ada), await ask(paid_shop, ada)) == ("placed", "held 1")
    assert (await paid_shop.get("/v1/order-exports", ada))["data"][0]["order"]["has_limited_release"]
    assert (await shop.users.post("/v1/users/me/erasure", json={"password": PASSWORD}, headers=ada.account_headers)).ok
    await wait_for_places(store)
    assert await order(paid_shop, paid_shop.buyer) == "placed"


async def test_restore_keeps_counts_and_places(tmp_path: Path, cheap_hashes: None) -> None:
    async with embedded_store(tmp_path / "store") as store, PaidShop(store, tmp_path, all_methods=True) as paid_shop:
        await release_shoe(paid_shop, 2)
        winner, holder, waiter = await customers(paid_shop, 3)
        assert await order(paid_shop, winner) == "placed"
        assert [await ask(paid_shop, person) for person in (holder, waiter)] == ["held 1", "waiting 1"]
        await store.backup(tmp_path / "backup")
    async with restored_shop(tmp_path / "backup") as paid_shop:
        store = paid_shop.shop.store
        key = await paid_shop.shop.signing_key()  # a restore ends all sessions
        winner, waiter = (
            replace(person, token=bearer_header(key, sub=str(person.id), role="customer").removeprefix("Bearer "))
            for person in (winner, waiter)
        )
        assert all(record.lease for record in (await store.range(prefix=limited_releases.HELD)).records)
        assert await order(paid_shop, winner) == "release_limit"
        assert await order(paid_shop, waiter) == "release_waiting"
        await lapse_oldest_place(store)
        assert await order(paid_shop, waiter) == "placed"
        await paid_shop.assert_audit_clean()
