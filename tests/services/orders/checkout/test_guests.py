"""Guest orders, contact details, and the limit on declined cards."""

from __future__ import annotations

import uuid
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from aiohttp import ClientResponse, web

import kvstore
from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from services.admin.audit.run import audit
from services.orders.order import contacts
from services.orders.payments.declines import CardLimit
from services.orders.records.orders import address_key, decode_order, order_key
from services.shared.problems import Problem
from services.shared.store.owners import Service
from services.shared.store.personal_data import personal_data
from tests.services.orders.checkout.shopping import CONTACT, CUPS, HOME_IP, order_as_guest, submit_order
from tests.services.orders.ordering import ship_and_deliver
from tests.support.shop.paid_shop import ADDRESS, PaidShop
from tests.support.shop.shop import Person, problem

OFFICE = {**ADDRESS, "name": "Engines Ltd"}
OTHER_IP = "192.0.2.2"


@pytest.fixture
async def paid_shop(store: kvstore.Client, tmp_path: Path) -> AsyncIterator[PaidShop]:
    async with PaidShop(store, tmp_path, all_methods=True, declined_cards=2) as paid_shop:
        await paid_shop.shop.stock(paid_shop.staff, "cup", 1000)
        yield paid_shop


async def test_guest_token_grants_customer_access_to_one_order_only(
    paid_shop: PaidShop, store: kvstore.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    key = uuid.uuid4().hex
    get = paid_shop.shop.orders.get
    (ada, path), (neighbour, other_path) = await order_as_guest(paid_shop, key=key), await order_as_guest(paid_shop)
    assert await order_as_guest(paid_shop, OTHER_IP, key) == (ada, path)  # a phone retries after switching networks
    assert ada.id == neighbour.id
    await paid_shop.post_ok(ada, f"{path}/payments", {"token": "tok_ok"})
    assert (await paid_shop.get(f"{path}/payments/1?wait=15", ada))["state"] == "captured"
    for suffix in ("", "/contact", "/payments/1", "/overview", "/page"):
        await problem(await get(other_path + suffix, headers=ada.headers), 404, "not_found")
    await problem(await paid_shop.post(ada, f"{other_path}/cancel", {"reason": "not mine"}), 404, "not_found")
    for restricted_path in ("/v1/orders", "/v1/carts", "/v1/order-exports", f"{path}/details"):
        await problem(await get(restricted_path, headers=ada.headers), 401, "invalid_token")
    forged = Person(ada.id, "", ada.token.replace(path.rpartition("/")[2], other_path.rpartition("/")[2]))
    await problem(await get(other_path, headers=forged.headers), 401, "invalid_token")
    await problem(await submit_order(paid_shop, key="1"), 400, "invalid_idempotency_key")
    assert (await audit(store)).violations == []
    await paid_shop.post_ok(paid_shop.staff, f"{other_path}/withdraw-link")
    await problem(await get(other_path, headers=neighbour.headers), 401, "invalid_token")
    order_id = int(other_path.rpartition("/")[2])
    sign = partial(contacts.signed_token, personal_data(store, Service.ORDERS), order_id, ada.id, link_key="")
    version = decode_order((await store.get(order_key(order_id))).value).withdrawn_links
    await paid_shop.get(other_path, Person(ada.id, "", await sign(version)))  # as in a later email
    await problem(await get(other_path, headers=Person(0, "", await sign(version + 1)).headers), 401, "invalid_token")
    monkeypatch.setattr(contacts, "GUEST_TOKEN_TTL_MS", -1000)
    await problem(await get(path, headers=ada.headers), 401, "token_expired")


async def test_contact_is_encrypted_survives_address_change_and_is_erasable(
    paid_shop: PaidShop, store: kvstore.Client
) -> None:
    ada, path = await order_as_guest(paid_shop, bill_to=OFFICE)
    await paid_shop.post_ok(ada, f"{path}/ship-to", {**ADDRESS, "city": "Village"})
    contact = await paid_shop.get(f"{path}/contact", ada)
    assert (await paid_shop.get(f"{path}/page", ada))["contact"] == contact
    # Withheld, because this read is not audited.
    assert (await paid_shop.get(f"{path}/page", paid_shop.staff))["contact"] is None
    assert (contact["email"], contact["language"]) == ("ada@example.com", "zh")
    assert (contact["ship_to"]["city"], contact["bill_to"]["name"]) == ("Village", "Engines Ltd")
    stored = b"".join([record.key + record.value async for record in store.scan(prefix=b"orders/")])
    assert not [text for text in (b"ada@", b"Engines", HOME_IP.encode()) if text in stored]
    await problem(await paid_shop.post(ada, f"{path}/erase-contact"), 409, "order_state")
    await paid_shop.post_ok(ada, f"{path}/cancel", {"reason": "changed my mind"})
    await paid_shop.post_ok(ada, f"{path}/erase-contact")
    assert await store.get(address_key(contact["order_id"])) is None

    account_order = await paid_shop.post_ok(paid_shop.buyer, "/v1/orders", {**CUPS, "contact": CONTACT})
    exported = [export["contact"] for export in (await paid_shop.get("/v1/order-exports"))["data"] if export["contact"]]
    assert [(entry["order_id"], entry["email"], entry["bill_to"]) for entry in exported] == [
        (account_order["id"], "ada@example.com", None)
    ]


async def test_guest_needs_a_plain_email_address_and_cannot_pay_on_delivery(paid_shop: PaidShop) -> None:
    await problem(await submit_order(paid_shop, payment={"provider": "cash_on_delivery"}), 403, "payment_needs_account")
    await problem(await submit_order(paid_shop, contact={"email": "Ada <a@example.com>"}), 422, "invalid_body")
    ada, path = await order_as_guest(paid_shop)
    response = await paid_shop.post(ada, f"{path}/payments", {"provider": "cash_on_delivery"})
    await problem(response, 403, "payment_needs_account")


async def test_pending_card_payments_count_as_declines_until_they_succeed(paid_shop: PaidShop) -> None:
    body = {**CUPS, "payment": {"token": "tok_ok"}}
    await paid_shop.stop_workers()
    first = await paid_shop.post_ok(paid_shop.buyer, "/v1/orders", body)
    second = await paid_shop.post_ok(paid_shop.buyer, "/v1/orders", CUPS)
    await paid_shop.post_ok(paid_shop.buyer, f"/v1/orders/{second['id']}/payments", body["payment"])
    await problem(await paid_shop.post(paid_shop.buyer, "/v1/orders", body), 429, "too_many_declines")
    paid_shop.start_workers(1)
    for order in (first, second):
        await paid_shop.wait_for_order(order, state="confirmed")
    for _ in range(2):
        await paid_shop.post_ok(paid_shop.buyer, "/v1/orders", body)


async def test_declines_are_rate_limited_and_hide_that_a_card_is_stolen(paid_shop: PaidShop) -> None:
    stolen_card = {"token": "tok_stolen_card"}
    for _ in range(2):
        thief, path = await order_as_guest(paid_shop, payment=stolen_card)
        assert (await paid_shop.get(f"{path}/payments/1", thief))["failure"] == "other"
    for suffix in ("/payments", "/overview", "/events"):
        assert "stolen" not in str(await paid_shop.get(path + suffix, thief)), suffix
    await problem(await submit_order(paid_shop, payment={"token": "tok_ok"}), 429, "too_many_declines")
    await problem(await paid_shop.post(thief, f"{path}/payments", {"token": "tok_ok"}), 429, "too_many_declines")
    await paid_shop.post_ok(thief, f"{path}/payments", {"provider": "bank_transfer"})

    async def order_signed_in(person: Person, address: str) -> int:
        headers = {**person.command_headers(), "X-Forwarded-For": address}
        body = {**CUPS, "payment": stolen_card}
        return (await paid_shop.shop.orders.post("/v1/orders?wait=15", json=body, headers=headers)).status

    assert [await order_signed_in(paid_shop.buyer, f"198.51.100.{number}") for number in range(3)] == [201, 201, 429]
    restarted_limiter = CardLimit(paid_shop.shop.store, 2)
    try:
        with pytest.raises(Problem, match="Wait"):
            await restarted_limiter.send(paid_shop.buyer.id, 0, pytest.fail, pytest.fail)
    finally:
        await restarted_limiter.close(web.Application())
    assert [await order_signed_in(await paid_shop.shop.customer(), HOME_IP) for _ in range(9)] == [201] * 8 + [429]


async def test_hosted_payment_page_counts_as_a_decline_even_if_abandoned(paid_shop: PaidShop) -> None:
    page = {"provider": "sandbox_page"}
    ada, path = await order_as_guest(paid_shop, payment=page)
    await paid_shop.post_ok(ada, f"{path}/cancel", {"reason": "no card worked"})

    async def is_cancelled() -> bool:
        return bool((await paid_shop.get(path, ada))["state"] == "cancelled")

    await until(is_cancelled, PATIENCE_S, "a cancelled order")
    await order_as_guest(paid_shop, payment={"token": "tok_declined"})
    await problem(await submit_order(paid_shop, payment=page), 429, "too_many_declines")


@pytest.mark.integration
async def test_open_hosted_pages_of_guests_count_only_against_their_address(paid_shop: PaidShop) -> None:
    page = {"provider": "sandbox_page"}
    for _ in range(4):
        await order_as_guest(paid_shop, payment=page)
        guest, path = await order_as_guest(paid_shop)
        headers = guest.command_headers() | {"X-Forwarded-For": HOME_IP}
        assert (await paid_shop.shop.orders.post(f"{path}/payments", json=page, headers=headers)).status == 201
    await order_as_guest(paid_shop, payment={"token": "tok_ok"})
    assert [(await submit_order(paid_shop, payment=page)).status for _ in range(3)] == [201, 201, 429]

    for status in (201, 201, 429):  # an account keeps its own limit
        headers = paid_shop.buyer.command_headers() | {"X-Forwarded-For": OTHER_IP}
        response = await paid_shop.shop.orders.post("/v1/orders", json={**CUPS, "payment": page}, headers=headers)
        assert response.status == status


async def test_guest_cart_id_must_be_too_long_to_guess(paid_shop: PaidShop) -> None:
    headers = {"Idempotency-Key": uuid.uuid4().hex, "Guest-Cart-Id": "42"}
    response = await paid_shop.shop.orders.post("/v1/guest-orders", json={**CUPS, "contact": CONTACT}, headers=headers)
    await problem(response, 400, "malformed_request")


async def submit_cart(paid_shop: PaidShop, **fields: Any) -> ClientResponse:
    headers = {"Idempotency-Key": uuid.uuid4().hex, "Guest-Cart-Id": "a" * 22}
    body = {**CUPS, "contact": CONTACT, **fields}
    return await paid_shop.shop.orders.post("/v1/guest-orders?wait=15", json=body, headers=headers)


async def test_guest_cart_returns_its_decrypted_order_to_the_same_buyer(paid_shop: PaidShop) -> None:
    first = await (await submit_cart(paid_shop, metadata={"gift": "yes"})).json()
    response = await submit_cart(paid_shop, contact={"email": "Ada@Example.com"})
    second = await response.json()
    assert (response.status, second["token"], second["order"]["metadata"]) == (200, first["token"], {"gift": "yes"})
    await problem(await submit_cart(paid_shop, contact={"email": "invalid"}), 409, "cart_ordered")


async def test_guest_cart_gives_one_more_order_after_its_order_expires(paid_shop: PaidShop) -> None:
    first = await (await submit_cart(paid_shop)).json()
    paid_shop.buyer = Person(first["order"]["user_id"], "", first["token"])
    await paid_shop.expire_payment_deadline(first["order"])
    await paid_shop.wait_for_order(first["order"], state="expired")
    second, third = [await submit_cart(paid_shop) for _ in range(2)]
    assert (second.status, third.status) == (201, 200)
    assert (await third.json())["token"] == (await second.json())["token"] != first["token"]


async def test_guest_cart_neither_reveals_nor_repeats_an_erased_order(paid_shop: PaidShop) -> None:
    first = await (await submit_cart(paid_shop, payment={"token": "tok_ok"})).json()
    path = f"/v1/orders/{first['order']['id']}"
    await ship_and_deliver(paid_shop, path)
    await paid_shop.post_ok(Person(first["order"]["user_id"], "", first["token"]), f"{path}/erase-contact")
    await problem(await submit_cart(paid_shop), 409, "cart_ordered")
